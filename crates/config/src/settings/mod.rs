//! The table of all settings. The parser, the checks, the warnings, the environment variables, the reference, and
//! `primacy explain` read it, so a new setting is one row.

mod kind;
mod page;
mod similar;
mod table;

use std::collections::HashMap;
use std::sync::{LazyLock, OnceLock};

use serde_json::Value;

use self::table::GROUPS;
use crate::tree::empty;
use crate::{Map, yaml};

pub(crate) use kind::Kind;
pub use page::{explain, reference};
pub use similar::{nearest, resembling};

/// Settings that stand together in the reference.
struct Group {
    title: &'static str,
    layer: Layer,
    origin: Origin,
    /// The sections that have these settings, each with the prefix of its environment variables.
    sections: &'static [(&'static str, &'static str)],
    settings: &'static [Setting],
}

/// The layer in which a setting applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Layer {
    /// The configuration file of a member, and its environment.
    Member,
    /// The configuration of the whole cluster, in the store.
    Cluster,
    /// Both. The member's own value wins.
    Both,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Patroni,
    Primacy,
}

pub(crate) struct Setting {
    /// Key below the section. A part in capitals stands for a name that the operator chooses.
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) default: Default,
    pub(crate) takes_effect: TakesEffect,
    pub(crate) variable: Variable,
    description: &'static str,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Default {
    /// The setting has no default and must be set.
    Required,
    /// At least one of the section's settings with this default is necessary.
    OneOf,
    /// The setting is optional and has no default.
    Unset,
    /// This value, written as YAML. The parser uses it.
    Is(&'static str),
    /// A default that the parser computes. The text describes it.
    Like(&'static str),
}

/// When a change takes effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TakesEffect {
    /// When the agent reads it: a cluster-wide setting at once, a file after a reload.
    Live,
    PostgresqlRestart,
    AgentRestart,
    RouterRestart,
    ConsoleRestart,
    /// The setting has no effect, for this reason.
    Never(&'static str),
}

/// Whether an environment variable overrides the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variable {
    None,
    Env,
    /// The value stays text, whatever the type of the setting.
    EnvAsText,
}

/// A setting in one of its sections.
pub(crate) struct Entry {
    group: &'static Group,
    pub(crate) section: &'static str,
    pub(crate) setting: &'static Setting,
    /// The whole key, such as `restapi.listen`.
    pub(crate) key: String,
    /// The name of the environment variable without `PATRONI_`, such as `RESTAPI_LISTEN`.
    pub(crate) variable: Option<String>,
}

impl Entry {
    fn new(
        group: &'static Group,
        setting: &'static Setting,
        section: &'static str,
        prefix: &str,
    ) -> Entry {
        let last = setting.name.rsplit('.').next().unwrap_or_default();
        let variable = format!("{prefix}{}", last.to_ascii_uppercase());
        Entry {
            group,
            section,
            setting,
            key: match section {
                "" => setting.name.to_owned(),
                section => format!("{section}.{}", setting.name),
            },
            variable: (setting.variable != Variable::None).then_some(variable),
        }
    }

    /// The value in a configuration tree.
    pub(crate) fn value_in<'t>(&self, tree: &'t Map) -> Option<&'t Value> {
        let mut parts = self.key.split('.');
        let first = tree.get(parts.next()?)?;
        parts.try_fold(first, |value, part| value.get(part))
    }
}

/// Sets the value with this key in a configuration tree, or removes it.
pub(crate) fn put(tree: &mut Map, key: &str, value: Option<Value>) {
    let (sections, name) = key.rsplit_once('.').unwrap_or(("", key));
    let mut map = tree;
    for section in sections.split('.').filter(|section| !section.is_empty()) {
        let entry = map.entry(section).or_insert_with(|| Map::new().into());
        match entry {
            Value::Object(inner) => map = inner,
            _ => return,
        }
    }
    match value {
        Some(value) => map.insert(name.to_owned(), value),
        None => map.shift_remove(name),
    };
}

/// Returns every setting in each of its sections, in the order of the table.
pub(crate) fn all() -> impl Iterator<Item = &'static Entry> {
    static ENTRIES: LazyLock<Vec<Entry>> = LazyLock::new(|| {
        let mut entries = Vec::new();
        for group in GROUPS {
            for (section, prefix) in group.sections {
                let settings = group.settings.iter();
                entries.extend(settings.map(|setting| Entry::new(group, setting, section, prefix)));
            }
        }
        entries
    });
    ENTRIES.iter()
}

/// Returns the keys directly below a section, and where they count. A subsection counts where any of its settings does.
pub(crate) fn keys_of(section: &str) -> Vec<(&'static str, Layer)> {
    let mut keys: Vec<(&'static str, Layer)> = Vec::new();
    for entry in all() {
        let below = match section {
            "" => Some(entry.key.as_str()),
            section => entry
                .key
                .strip_prefix(section)
                .and_then(|it| it.strip_prefix('.')),
        };
        let Some(key) = below.and_then(|below| below.split('.').next()) else {
            continue;
        };
        let layer = entry.group.layer;
        match keys.iter_mut().find(|(known, _)| *known == key) {
            Some((_, known)) if *known != layer => *known = Layer::Both,
            Some(_) => {}
            None => keys.push((key, layer)),
        }
    }
    keys
}

/// Returns the settings of a section that count in this layer, by their names below it, in the order of the table.
pub(crate) fn of_section(section: &str, layer: Layer) -> Vec<(&'static str, &'static Setting)> {
    let below = |entry: &'static Entry| match section {
        "" => (entry.section.is_empty() && !entry.key.contains('.')).then_some(entry.key.as_str()),
        section => entry.key.strip_prefix(section)?.strip_prefix('.'),
    };
    all()
        .filter(|entry| entry.group.layer == layer)
        .filter_map(|entry| Some((below(entry)?, entry.setting)))
        .collect()
}

/// Returns the keys of all settings whose names are fixed.
pub fn keys() -> impl Iterator<Item = &'static str> {
    let keys = all().map(|entry| entry.key.as_str());
    keys.filter(|key| !key.contains("METHOD"))
}

/// Whether there is such a key directly below a section.
pub(crate) fn has(section: &str, key: &str) -> bool {
    keys_of(section).iter().any(|(known, _)| *known == key)
}

/// Returns the setting with this key.
pub(crate) fn find(key: &str) -> Option<&'static Setting> {
    all()
        .find(|entry| entry.key == key)
        .map(|entry| entry.setting)
}

/// Returns the default value of a setting that the code reads by this key. `None` means that it has no fixed one.
///
/// # Panics
/// The table has no such setting. Every test of the defaults therefore finds a misspelled key.
pub(crate) fn default_of_known(key: &str) -> Option<&'static Value> {
    let default = default_of(key);
    assert!(
        default.is_some() || find(key).is_some(),
        "{key} is not in the table of settings"
    );
    default
}

/// Returns the key of a setting, and then its old names.
pub(crate) fn spellings(key: &'static str) -> impl Iterator<Item = &'static str> {
    let old = all().filter(move |it| matches!(it.setting.kind, Kind::OldName(new) if new == key));
    std::iter::once(key).chain(old.map(|it| it.key.as_str()))
}

/// Returns the first sentence about a setting.
pub(crate) fn summary(key: &str) -> Option<&'static str> {
    let description = find(key)?.description;
    let sentence = description.split_inclusive(". ").next()?.trim_end();
    (!sentence.is_empty()).then_some(sentence)
}

/// Returns the default values of the settings directly below a section. They are parsed on first use, since a command needs few of them.
pub(crate) fn defaults_of(section: &str) -> &'static Map {
    static SECTIONS: LazyLock<HashMap<&str, Defaults>> = LazyLock::new(|| {
        let mut sections: HashMap<&str, Defaults> = HashMap::new();
        for entry in all() {
            if let Default::Is(text) = entry.setting.default {
                let (section, name) = entry.key.rsplit_once('.').unwrap_or(("", &entry.key));
                sections
                    .entry(section)
                    .or_default()
                    .texts
                    .push((name, text));
            }
        }
        sections
    });
    SECTIONS.get(section).map_or(empty(), Defaults::values)
}

/// The default values of one section.
#[derive(Default)]
struct Defaults {
    /// Each setting's name and its value as YAML.
    texts: Vec<(&'static str, &'static str)>,
    values: OnceLock<Map>,
}

impl Defaults {
    fn values(&self) -> &Map {
        let parse =
            |&(name, text): &(&str, &str)| Some((name.into(), yaml::parse("default", text).ok()?));
        self.values
            .get_or_init(|| self.texts.iter().filter_map(parse).collect())
    }
}

/// Returns the default value of a setting, if it has a fixed one.
pub(crate) fn default_of(key: &str) -> Option<&'static Value> {
    let (section, name) = key.rsplit_once('.').unwrap_or(("", key));
    defaults_of(section).get(name)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_key_and_variable_is_unique() {
        let mut keys = HashSet::new();
        let mut variables = HashSet::new();
        for entry in all() {
            assert!(keys.insert(&entry.key), "{}", entry.key);
            if let Some(variable) = &entry.variable {
                assert!(variables.insert(variable), "{variable}");
            }
        }
    }

    #[test]
    #[should_panic(expected = "synchronus_mode is not in the table")]
    fn the_code_cannot_read_a_misspelled_setting() {
        default_of_known("synchronus_mode");
    }

    #[test]
    fn every_default_is_yaml_and_every_old_name_leads_to_a_setting() {
        let keys: HashSet<&str> = all().map(|entry| entry.key.as_str()).collect();
        for entry in all() {
            if let Default::Is(text) = entry.setting.default {
                assert!(default_of(&entry.key).is_some(), "{}: {text}", entry.key);
            }
            if let Kind::OldName(new) = entry.setting.kind {
                assert!(keys.contains(new), "{new}");
            }
        }
    }
}
