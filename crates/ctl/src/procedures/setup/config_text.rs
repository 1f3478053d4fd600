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

/// Applies the differences between two generated trees. Also returns the settings that the operator has changed, which stay, with their
/// new usual values.
pub(super) fn updated(text: &str, former: &Map, wanted: &Map) -> (String, Vec<(String, Value)>) {
    let (former, wanted) = (json!(former), json!(wanted));
    let lines = settings(text);
    let is_present = |path: &str| {
        lines
            .iter()
            .any(|it| it.setting.as_ref().is_some_and(|it| it.0 == path))
    };
    let additions = |path: &str| {
        let entries = wanted
            .pointer(path)
            .and_then(Value::as_object)
            .into_iter()
            .flatten();
        let is_new = |key: &String| {
            let path = format!("{path}/{key}");
            former.pointer(&path).is_none() && !is_present(&path)
        };
        let new = entries
            .filter(|(key, _)| is_new(key))
            .map(|(key, value)| (key.clone(), value.clone()));
        block(&new.collect(), &"  ".repeat(path.matches('/').count()))
    };
    let (mut result, mut kept, mut top) = (String::new(), Vec::new(), Some(""));
    for Line { text, setting } in &lines {
        let Some((path, value)) = setting else {
            result += text;
            continue;
        };
        result.extend(top.take().map(additions));
        let (old, new) = (
            former.pointer(path),
            wanted.pointer(path).filter(|it| !it.is_object()),
        );
        let is_written =
            |it: &Value| serde_json::from_str::<Value>(value).is_ok_and(|written| written == *it);
        match new.filter(|new| old != Some(new) && !is_written(new)) {
            Some(new) if old.is_some_and(is_written) => {
                let key = text.split_once(':').map_or(*text, |it| it.0);
                result += &format!("{key}: {new}\n");
            }
            other => {
                kept.extend(other.map(|new| (path[1..].replace('/', "."), new.clone())));
                result += text;
            }
        }
        if value.is_empty() {
            result += &additions(path);
        }
    }
    (result, kept)
}

struct Line<'a> {
    text: &'a str,
    /// The key as a JSON pointer, and the value.
    setting: Option<(String, &'a str)>,
}

fn settings(text: &str) -> Vec<Line<'_>> {
    let mut sections: Vec<(usize, &str)> = Vec::new();
    let line = |text| {
        let content = str::trim_start(text);
        let entry = content
            .split_once(':')
            .filter(|_| !content.starts_with(['#', '-']));
        let setting = entry.map(|(key, value)| {
            let indent = text.len() - content.len();
            sections.retain(|it| it.0 < indent);
            sections.push((indent, key));
            (
                sections.iter().flat_map(|it| ["/", it.1]).collect(),
                value.trim(),
            )
        });
        Line { text, setting }
    };
    text.split_inclusive('\n').map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_update_keeps_the_edits_and_can_be_repeated() {
        let tree = |value: Value| value.as_object().cloned().unwrap();
        let former = tree(
            json!({"name": "pg1", "api": {"listen": "a:1", "cert": "old"}, "db": {"listen": "a:2"}}),
        );
        let wanted = tree(json!({
            "name": "pg1", "site": "x", "api": {"listen": "b:1", "cert": "new"}, "db": {"listen": "b:2", "rewind": {"user": "r"}},
        }));
        let edited =
            text(&former, None).replace("\"a:2\"", "'*:2'") + "tags:\n  listen: \"a:1\" # mine\n";
        let (result, kept) = updated(&edited, &former, &wanted);
        assert_eq!(
            result.split_once('\n').unwrap().1,
            "site: \"x\"\nname: \"pg1\"\napi:\n  listen: \"b:1\"\n  cert: \"new\"\n\
             db:\n  rewind:\n    user: \"r\"\n  listen: '*:2'\ntags:\n  listen: \"a:1\" # mine\n"
        );
        assert_eq!(kept, [("db.listen".to_owned(), json!("b:2"))]);
        assert_eq!(updated(&result, &former, &wanted).0, result);
    }
}
