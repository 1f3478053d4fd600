use serde_json::Value;

use crate::{Map, Secret, Warning};

/// The `notify` section. Patroni ignores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notify {
    /// A line for the shell. It may contain the token of a webhook.
    pub command: Secret,
    pub format: NotifyFormat,
}

/// `notify.format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifyFormat {
    Text,
    Json,
}

impl Notify {
    /// Warns about a mistake instead of failing, because files of earlier releases may use this key for something else. No warning quotes a
    /// value, which could be the command.
    pub(crate) fn parse(root: &Map, warnings: &mut Vec<Warning>) -> Option<Notify> {
        let section = root.get("notify").filter(|it| crate::scalar::truthy(it))?;
        let mut warn = |text: &str| warnings.push(Warning(text.to_owned()));
        let Some(command) = section["command"].as_str() else {
            warn("notify has no effect: it needs the key command, with a shell command as text");
            return None;
        };
        let format = match &section["format"] {
            Value::Null => NotifyFormat::Text,
            word if word == "text" => NotifyFormat::Text,
            word if word == "json" => NotifyFormat::Json,
            _ => {
                warn("notify.format has no effect: it must be text or json");
                NotifyFormat::Text
            }
        };
        (!command.trim().is_empty()).then(|| Notify {
            command: Secret::new(command),
            format,
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Effective, TimingLimits};

    fn build(own: Value, dynamic: Value) -> Effective {
        let local = json!({
            "name": "pg1",
            "scope": "shop",
            "notify": own,
            "etcd3": {"host": "127.0.0.1:2379"},
            "restapi": {"listen": "127.0.0.1:8008"},
            "postgresql": {
                "listen": "127.0.0.1:5432",
                "data_dir": "/data",
                "authentication": {"replication": {"username": "replicator"}},
            },
        });
        let dynamic = Map::from_iter([("notify".to_owned(), dynamic)]);
        Effective::build(&local, &dynamic, TimingLimits::PATRONI).unwrap()
    }

    #[test]
    fn only_the_local_command_counts_and_nothing_quotes_it() {
        use NotifyFormat::{Json, Text};
        let (none, command) = (Value::Null, json!({"command": "send TOKEN"}));
        for (own, dynamic, format, warnings) in [
            (&none, &none, None, 0),
            (&json!({"command": ""}), &none, None, 0),
            (&command, &none, Some(Text), 0),
            (
                &json!({"command": "send TOKEN", "format": "json"}),
                &none,
                Some(Json),
                0,
            ),
            (
                &json!({"command": "send", "format": "TOKEN"}),
                &none,
                Some(Text),
                1,
            ),
            (&json!("send TOKEN"), &none, None, 1),
            (&json!({"command": ["send", "TOKEN"]}), &none, None, 1),
            (&none, &command, None, 1),
        ] {
            let effective = build(own.clone(), dynamic.clone());
            let shown = format!("{:?} {:?}", effective.local, effective.warnings);
            assert!(!shown.contains("TOKEN"), "{shown}");
            assert_eq!(effective.local.notify.map(|it| it.format), format, "{own}");
            let found = effective.warnings.iter();
            let found = found.filter(|it| it.0.contains("notify"));
            assert_eq!(found.count(), warnings, "{shown}");
        }
    }
}
