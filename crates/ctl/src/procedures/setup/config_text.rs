//! Writes a host's configuration file, and changes it without touching the operator's edits. This module does no I/O.

use primacy_config::{Map, yaml};
use serde_json::{Value, json};

use super::files::contacts;
use super::invitation::Invitation;

const BOOTSTRAP_HEADING: &str =
    "\n# `primacy init` removes the rest of this file when the cluster exists.\n";

pub(super) fn text(tree: &Map, bootstrap: Option<Value>) -> String {
    let bootstrap = bootstrap.map(|it| {
        format!(
            "{BOOTSTRAP_HEADING}{}",
            yaml::to_file(&json!({"bootstrap": it}))
        )
    });
    format!(
        "# You may edit this file. `primacy edit-config` changes the settings of the whole cluster.\n{}{}",
        block(tree, ""),
        bootstrap.unwrap_or_default()
    )
}

/// Keeps each list on one line, so that [`with_contacts`] can replace it.
fn block(tree: &Map, indent: &str) -> String {
    let line = |(key, value): (&String, &Value)| match value {
        Value::Object(below) => format!("{indent}{key}:\n{}", block(below, &format!("{indent}  "))),
        value => format!("{indent}{key}: {value}\n"),
    };
    tree.iter().map(line).collect()
}

pub(super) fn without_bootstrap(text: &str) -> &str {
    text.split_once(BOOTSTRAP_HEADING).map_or(text, |it| it.0)
}

/// Replaces the list of other hosts, and keeps the operator's edits.
pub(super) fn with_contacts(text: &str, invitation: &Invitation) -> String {
    let (key, value) = contacts(invitation);
    let is_list =
        |line: &str| line.starts_with(&format!("  {key}: [")) && line.trim_end().ends_with(']');
    text.split_inclusive('\n')
        .map(|it| {
            if is_list(it) {
                format!("  {key}: {value}\n")
            } else {
                it.into()
            }
        })
        .collect()
}
