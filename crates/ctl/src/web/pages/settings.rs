//! The settings of a cluster, and their editor.

use maud::{Markup, html};
use primacy_client::secrets::{masked, masked_map};
use primacy_config::Map;
use primacy_config::settings::explain;
use primacy_model::{Cluster, readable_size};
use serde_json::Value;

use super::frame;
use super::parts::{banner, jobs, prose};
use crate::web::App;
use crate::web::address::{Address, ClusterId};
use crate::web::summary::Health;
use crate::web::watched::Picture;

pub(in crate::web) const NO_SETTINGS: &str = "The store has no settings for this cluster.";
const PARAMETERS: &str = "postgresql.parameters.";

pub(super) fn content(app: &App, picture: &Picture, _: &Address) -> Markup {
    let cluster = picture.overview.cluster.as_ref();
    let Some((cluster, config)) = cluster.and_then(|it| Some((it, it.config.as_ref()?))) else {
        return html! { section.card { p.empty { @if cluster.is_some() { (NO_SETTINGS) } @else { "The settings could not be read." } } } };
    };
    let mut all = leaves("", &masked_map(&config.value));
    all.sort_by(|a, b| a.0.cmp(&b.0));
    let (parameters, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|it| it.0.starts_with(PARAMETERS));
    html! {
        (jobs(app, picture))
        (pending_restarts(app, &picture.id, cluster))
        @for (title, settings) in [("Cluster", others), ("PostgreSQL parameters", parameters)] {
            @if !settings.is_empty() {
                section.card.old[picture.overview.store_silent_since.is_some()] data-key=(title) {
                    h2 { (title) }
                    table.settings {
                        thead { tr { th { "Setting" } th { "Value" } th { "Description" } } }
                        tbody { @for (key, value) in &settings { (row(key, value)) } }
                    }
                }
            }
        }
    }
}

/// Returns the values that are no mappings, by their dotted keys.
pub(in crate::web) fn leaves(prefix: &str, map: &Map) -> Vec<(String, Value)> {
    let below = |(key, value): (&String, &Value)| match value {
        Value::Object(map) if !map.is_empty() => leaves(&format!("{prefix}{key}."), map),
        _ => vec![(format!("{prefix}{key}"), value.clone())],
    };
    map.iter().flat_map(below).collect()
}

fn text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Adds the unit to a plain number. `kind` is the setting's type, as the reference names it.
fn with_unit(value: &Value, kind: &str) -> String {
    let text = text(value);
    match (kind.trim().split([',', ' ']).next(), text.parse::<f64>()) {
        (Some("seconds" | "duration"), Ok(0.0..)) => format!("{text} s"),
        (Some("bytes"), Ok(bytes @ 1024.0..)) => {
            format!("{text} bytes ({})", readable_size(bytes as u64))
        }
        (Some("bytes"), Ok(0.0..)) => format!("{text} bytes"),
        _ => text,
    }
}

fn row(key: &str, value: &Value) -> Markup {
    // The explanation has the key, the description, and a table. For an entry of a mapping, it is that of the mapping.
    let explanation = explain(key).unwrap_or_default();
    let mut paragraphs = explanation.split("\n\n");
    let description = paragraphs
        .next()
        .filter(|it| *it == key)
        .and_then(|_| paragraphs.next());
    let table = paragraphs.next().unwrap_or_default();
    let [kind, default] =
        ["Type ", "Default "].map(|title| table.lines().find_map(|it| it.strip_prefix(title)));
    html! {
        tr {
            th scope="row" { code { (key.strip_prefix(PARAMETERS).unwrap_or(key)) } }
            td.value {
                @for item in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) { p { (with_unit(item, kind.unwrap_or_default())) } }
            }
            td.muted {
                @if let Some(description) = description {
                    (prose(description))
                    @if let Some(default) = default { " Default: " (prose(default.trim())) "." }
                }
            }
        }
    }
}

fn pending_restarts(app: &App, id: &ClusterId, cluster: &Cluster) -> Markup {
    let members = cluster.members.iter();
    let pending = Vec::from_iter(
        members.filter_map(|it| Some((&it.name, &it.data.pending_restart.as_ref()?.reasons))),
    );
    let shown = |name: &str, value: &str| text(&masked(name, &value.into()));
    html! {
        @if !pending.is_empty() {
            section.card data-key="pending" {
                h2 { "Pending restarts " span.count { (pending.len()) } }
                ul.rows {
                    @for (member, reasons) in pending {
                        li {
                            strong { (member) }
                            div { @for (name, (old, new)) in reasons { p { code { (name) } " " (shown(name, old)) " → " (shown(name, new)) } } }
                            @if app.allows_changes {
                                p.aside {
                                    a.button href=(id.url_with("confirm", &[("operation", &"restart"), ("member", member)]))
                                        aria-label={ "Restart: " (member) } data-key=(member) { "Restart" }
                                }
                            }
                        }
                    }
                }
                p.muted { code { "primacy restart CLUSTER --rolling --pending" } " applies them, one member at a time." }
            }
        }
    }
}

pub(in crate::web) fn editor(
    app: &App,
    id: &ClusterId,
    text: &str,
    version: u64,
    mistake: Option<&str>,
) -> Markup {
    let body = html! {
        form.card.dialog method="post" action=(id.url("edit")) {
            h1 { label for="settings" { "Edit the settings of " (id.name) } }
            @if let Some(mistake) = mistake { (banner(Health::Critical, prose(mistake))) }
            p.muted { "A value that may contain a password is hidden. It stays as it is unless you replace it." }
            input type="hidden" name="version" value=(version);
            textarea id="settings" name="settings" rows="24" spellcheck="false" autofocus { (text) }
            div.buttons {
                button.primary { "Review the change" }
                a.button href=(id.url("settings")) { "Cancel" }
            }
        }
    };
    frame(app, "Edit", Some(id), body)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_have_their_units() {
        for (key, value, expected) in [
            ("ttl", json!(30), "30 s"),
            ("primary_silence_timeout", json!(0.5), "0.5 s"),
            (
                "maximum_lag_on_failover",
                json!(1_048_576),
                "1048576 bytes (1 MB)",
            ),
            ("member_slots_ttl", json!("30min"), "30min"),
            ("synchronous_node_count", json!(2), "2"),
        ] {
            let html = row(key, &value).into_string();
            assert!(html.contains(&format!("<p>{expected}</p>")), "{html}");
        }
    }
}
