//! Renders the table of settings for the manual and for `primacy explain`.

use itertools::Itertools;

use super::{
    Default, Entry, GROUPS, Group, Kind, Layer, Origin, Setting, TakesEffect, all, summary,
};

/// The lines of the page that are not generated.
const HEAD: &str = include_str!("head.md");

/// Returns the page `docs/reference/settings.md`.
pub fn reference() -> String {
    let mut page = HEAD.to_owned();
    for group in GROUPS {
        page.push_str(&format!("\n## {}\n\n{}\n\n", group.title, place(group)));
        page.push_str(
            "| Setting | Type | Default | Takes effect | Description |\n|---|---|---|---|---|\n",
        );
        let described = group.settings.iter().filter(|setting| !is_old(setting));
        for setting in described {
            page.push_str(&row(group, setting));
        }
    }
    page
}

/// Where the settings of a group belong.
fn place(group: &Group) -> String {
    let mut place = format!("Set these in {}", layer_name(group.layer));
    if group.sections.len() > 1 {
        let mut sections = group
            .sections
            .iter()
            .map(|(section, _)| format!("`{section}`"));
        place.push_str(". They are available in each of the sections ");
        place.push_str(&sections.join(", "));
    }
    match group.origin {
        Origin::Patroni => place + ".",
        Origin::Primacy => place + ". Patroni does not have these settings, and ignores them.",
    }
}

fn layer_name(layer: Layer) -> &'static str {
    match layer {
        Layer::Member => "the local configuration file",
        Layer::Cluster => "the dynamic configuration",
        Layer::Both => "the local configuration file or the dynamic configuration",
    }
}

fn row(group: &Group, setting: &Setting) -> String {
    let entries = entries_of(group, setting);
    let variables = entries.iter().filter_map(|entry| entry.variable.as_deref());
    let variables: String = variables
        .map(|variable| format!("<br>`PATRONI_{variable}`"))
        .collect();
    let mut old_names: Vec<&str> = entries.iter().flat_map(|entry| old_names(entry)).collect();
    old_names.dedup();
    let old_names = match old_names.as_slice() {
        [] => String::new(),
        [name] => format!(" Its old name is `{name}`."),
        names => format!(" Its old names are `{}`.", names.join("` and `")),
    };
    let key = match entries.as_slice() {
        [only] => only.key.clone(),
        _ => setting.name.to_owned(),
    };
    format!(
        "| `{key}`{variables} | {} | {} | {} | {}{old_names} |\n",
        setting.kind,
        default(setting),
        takes_effect(group.layer, setting),
        setting.description,
    )
}

fn is_old(setting: &Setting) -> bool {
    matches!(setting.kind, Kind::OldName(_))
}

fn entries_of(group: &Group, setting: &Setting) -> Vec<&'static Entry> {
    all()
        .filter(|entry| std::ptr::eq(entry.group, group) && std::ptr::eq(entry.setting, setting))
        .collect()
}

fn old_names(entry: &Entry) -> Vec<&'static str> {
    let key = &entry.key;
    let is_old_name =
        |other: &&Entry| matches!(other.setting.kind, Kind::OldName(new) if new == key);
    all()
        .filter(is_old_name)
        .filter(|other| other.section == entry.section)
        .map(|other| other.setting.name)
        .collect()
}

fn default(setting: &Setting) -> String {
    match setting.default {
        Default::Required => "required".to_owned(),
        Default::OneOf => "one is required".to_owned(),
        Default::Unset => String::new(),
        Default::Is(text) => format!("`{}`", text.trim_matches('\'')),
        Default::Like(text) => text.to_owned(),
    }
}

fn takes_effect(layer: Layer, setting: &Setting) -> String {
    match (setting.takes_effect, layer) {
        (TakesEffect::Live, Layer::Member) => "reload".to_owned(),
        (TakesEffect::Live, _) => "at once".to_owned(),
        (TakesEffect::PostgresqlRestart, _) => "PostgreSQL restart".to_owned(),
        (TakesEffect::AgentRestart, _) => "agent restart".to_owned(),
        (TakesEffect::RouterRestart, _) => "router restart".to_owned(),
        (TakesEffect::ConsoleRestart, _) => "console restart".to_owned(),
        (TakesEffect::Never(reason), _) => format!("never: {reason}"),
    }
}

/// Explains a setting, given by its key, its environment variable, or the end of its key. A section explains its settings.
/// Returns `None` if there is no such setting.
pub fn explain(name: &str) -> Option<String> {
    let name = name.trim();
    let name = name.strip_prefix("bootstrap.dcs.").unwrap_or(name);
    if let Some(found) = all().find(|entry| is_called(entry, name)) {
        return Some(match found.setting.kind {
            Kind::OldName(new) => {
                format!("`{name}` is an old name of `{new}`.\n\n{}", explain(new)?)
            }
            _ => whole_row(found, name),
        });
    }
    let of_section: Vec<&Entry> = all().filter(|entry| is_below(entry, name)).collect();
    if !of_section.is_empty() {
        return Some(list(&format!("Settings of `{name}`:"), &of_section));
    }
    let ending = format!(".{name}");
    let similar: Vec<&Entry> = all().filter(|entry| entry.key.ends_with(&ending)).collect();
    match similar.as_slice() {
        [] => of_mapping(name),
        [one] => Some(whole_row(one, &one.key)),
        several => Some(list(
            &format!("Several settings are called `{name}`:"),
            several,
        )),
    }
}

/// Whether this is the setting's key, or its environment variable.
fn is_called(entry: &Entry, name: &str) -> bool {
    let key = &entry.key;
    let parts = || key.split('.').zip(name.split('.'));
    let is_key = key.split('.').count() == name.split('.').count()
        && parts()
            .all(|(part, given)| part == given || part.chars().all(|c| c.is_ascii_uppercase()));
    let variable = name.strip_prefix("PATRONI_");
    is_key || (variable.is_some() && entry.variable.as_deref() == variable)
}

fn is_below(entry: &Entry, section: &str) -> bool {
    let key = &entry.key;
    let below = key.strip_prefix(section);
    !is_old(entry.setting) && below.is_some_and(|below| below.starts_with('.'))
}

/// An entry of a setting that is a mapping, such as `postgresql.parameters.work_mem`.
fn of_mapping(name: &str) -> Option<String> {
    let (mapping, _) = name.rsplit_once('.')?;
    let found = all().find(|entry| is_called(entry, mapping))?;
    matches!(found.setting.kind.value(), Kind::Map).then(|| whole_row(found, &found.key))
}

fn whole_row(entry: &Entry, name: &str) -> String {
    let Entry { group, setting, .. } = entry;
    let mut rows = vec![
        ("Type", setting.kind.to_string()),
        ("Default", default(setting)),
        ("Takes effect", takes_effect(group.layer, setting)),
        ("Set it in", layer_name(group.layer).to_owned()),
    ];
    if let Some(variable) = entry.variable.as_deref() {
        rows.push(("Environment", format!("PATRONI_{variable}")));
    }
    if group.origin == Origin::Primacy {
        rows.push(("Origin", "Primacy; Patroni ignores it".to_owned()));
    }
    let rows: String = rows
        .iter()
        .filter(|(_, text)| !text.is_empty())
        .map(|(title, text)| format!("{title:<13} {text}\n"))
        .collect();
    let is_variable = name.starts_with("PATRONI_");
    let key = if is_variable { &entry.key } else { name };
    format!("{key}\n\n{}\n\n{rows}", setting.description)
}

fn list(title: &str, entries: &[&Entry]) -> String {
    let width = entries
        .iter()
        .map(|entry| entry.key.len())
        .max()
        .unwrap_or(0);
    let lines = entries.iter().map(|entry| {
        let key = &entry.key;
        let summary = summary(key).unwrap_or_default();
        format!("  {key:<width$}  {summary}\n")
    });
    format!("{title}\n\n{}", lines.collect::<String>())
}
