use itertools::Itertools;
use primacy_model::ToolOptions;
use serde_json::Value;

use crate::relative_path::resolve;
use crate::scalar::{python_repr, python_str, truthy};

/// Reads the options of a tool. `tool` is the key of the section: `initdb`, `basebackup`, or `rewind`.
pub(crate) fn parse(tool: &str, value: Option<&Value>) -> ToolOptions {
    let options = match value.filter(|value| truthy(value)) {
        None => Vec::new(),
        Some(Value::Object(options)) => options
            .iter()
            .filter(|(name, value)| !name.is_empty() && truthy(value))
            .map(|(name, value)| argument(tool, name, Some(&python_str(value))))
            .collect(),
        Some(Value::Array(items)) => items.iter().map(|it| item(tool, it)).collect(),
        Some(_) => vec![Err(format!("{tool} options must be a list or a mapping"))],
    };
    let (arguments, problems) = options.into_iter().partition_result();
    ToolOptions {
        arguments,
        problems,
    }
}

fn item(tool: &str, item: &Value) -> Result<String, String> {
    if let Value::String(name) = item {
        return argument(tool, name, None);
    }
    if let Value::Object(pair) = item
        && let (1, Some((name, value @ (Value::String(_) | Value::Number(_))))) =
            (pair.len(), pair.iter().next())
    {
        return argument(tool, name, Some(&python_str(value)));
    }
    Err(format!(
        "{tool} option {} cannot be used: write it as text, or as one key with a text or a number as its value",
        python_repr(item)
    ))
}

fn argument(tool: &str, name: &str, value: Option<&str>) -> Result<String, String> {
    match value {
        _ if forbidden(tool).contains(&name) => {
            Err(format!("{name} option for {tool} is not allowed"))
        }
        // initdb and pg_basebackup accept only an absolute path.
        Some(value) if name == "waldir" && !value.is_empty() => {
            Ok(format!("--{name}={}", resolve(unquoted(value)).display()))
        }
        Some(value) => Ok(format!("--{name}={}", unquoted(value))),
        None => Ok(format!("--{name}")),
    }
}

/// Returns the options that only the agent may set.
fn forbidden(tool: &str) -> &'static [&'static str] {
    match tool {
        "initdb" => &["pgdata", "nosync", "pwfile", "sync-only", "version"],
        "basebackup" => &[
            "pgdata",
            "format",
            "wal-method",
            "xlog-method",
            "gzip",
            "version",
            "dbname",
            "host",
            "port",
            "username",
            "password",
        ],
        "rewind" => &[
            "target-pgdata",
            "source-pgdata",
            "source-server",
            "write-recovery-conf",
            "dry-run",
            "restore-target-wal",
            "config-file",
            "no-ensure-shutdown",
            "version",
            "help",
        ],
        _ => &[],
    }
}

/// The text of one quoted word: `"a b"` gives `a b`.
fn unquoted(text: &str) -> String {
    match shell_words::split(text).as_deref() {
        Ok([word]) => word.clone(),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_the_agent_sets_itself_is_refused() {
        let compared = |tool: &str, names: &[&str]| {
            for name in names {
                for value in [
                    json!([name]),
                    json!([{ *name: "x" }]),
                    json!({ *name: "x" }),
                ] {
                    let parsed = parse(tool, Some(&value));
                    assert!(parsed.arguments.is_empty(), "{value}");
                    let expected = format!("{name} option for {tool} is not allowed");
                    assert_eq!(parsed.problems, [expected]);
                }
            }
            let other = parse(tool, Some(&json!(["no-clean"])));
            assert!(other.problems.is_empty() && other.arguments.len() == 1);
        };
        compared(
            "initdb",
            &["pgdata", "nosync", "pwfile", "sync-only", "version"],
        );
        compared(
            "basebackup",
            &[
                "pgdata",
                "format",
                "wal-method",
                "xlog-method",
                "gzip",
                "version",
                "dbname",
                "host",
                "port",
                "username",
                "password",
            ],
        );
        compared(
            "rewind",
            &[
                "target-pgdata",
                "source-pgdata",
                "source-server",
                "write-recovery-conf",
                "dry-run",
                "restore-target-wal",
                "config-file",
                "no-ensure-shutdown",
                "version",
                "help",
            ],
        );
    }

    #[test]
    fn options_are_a_list_or_a_mapping() {
        for (tool, value, arguments, problems) in [
            (
                "initdb",
                json!([{"encoding": "UTF8"}, "data-checksums"]),
                vec!["--encoding=UTF8", "--data-checksums"],
                0,
            ),
            (
                "initdb",
                json!({"encoding": "UTF8", "x": "", "wal-segsize": 16}),
                vec!["--encoding=UTF8", "--wal-segsize=16"],
                0,
            ),
            (
                "initdb",
                json!(["pgdata", {"pwfile": "x"}, {"a": true}, {"a": "1", "b": "2"}, 5]),
                vec![],
                5,
            ),
            (
                "basebackup",
                json!([{"label": "'a b'"}, {"waldir": "\"/x y\""}]),
                vec!["--label=a b", "--waldir=/x y"],
                0,
            ),
            (
                "initdb",
                json!([{"wal-segsize": 32}]),
                vec!["--wal-segsize=32"],
                0,
            ),
            (
                "basebackup",
                json!([{"status-interval": 0}]),
                vec!["--status-interval=0"],
                0,
            ),
            ("rewind", json!("x"), vec![], 1),
            ("rewind", json!(null), vec![], 0),
        ] {
            let parsed = parse(tool, Some(&value));
            let written: Vec<_> = parsed.arguments;
            assert_eq!(written, arguments, "{value}");
            assert_eq!(parsed.problems.len(), problems, "{:?}", parsed.problems);
        }
    }
}
