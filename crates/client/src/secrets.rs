//! Hides passwords in settings and tags from the console's browser and from callers of the REST API without credentials, and keeps them
//! through an edit.
//!
//! A password can be anywhere in a command or a connection string. So the whole value is hidden if it may contain one.

use itertools::Itertools;
use primacy_config::Map;
use serde_json::Value;

const MASK: &str = "(hidden";
/// A shorter value, such as `on`, would be found within the words of any message.
const MIN_LENGTH: usize = 4;
/// Parts of the names of settings, variables, and options whose values are secret.
const WORDS: [&str; 6] = ["pass", "pwd", "secret", "token", "key", "credential"];
/// Endings of names that contain such a word, and whose values are no secret.
const PUBLIC_ENDINGS: [&str; 6] = ["file", "encryption", "pgpass", "sslkey", "_dir", "_length"];
/// The settings that contain a command, apart from the callbacks and the names that end in `command`.
const COMMANDS: [&str; 3] = ["pre_promote", "before_stop", "after_upgrade"];
/// The shortest part of a hidden value that is also hidden on its own. Shorter parts are mostly ordinary words.
const MIN_PART_LENGTH: usize = 6;
/// The start of the error of a configured shell command. The command's output follows, and may contain anything.
const SHELL_FAILURE: &str = "sh failed (";

/// Returns the value of the key `name` without its secrets.
pub fn masked(name: &str, value: &Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(masked_map(map)),
        Value::Array(items) => {
            let item = |(number, item): (usize, &Value)| match masked(name, item) == *item {
                true => item.clone(),
                false => format!("{MASK} item {number})").into(),
            };
            (1..).zip(items).map(item).collect()
        }
        Value::Null | Value::Bool(_) => value.clone(),
        Value::String(text) if may_contain_secret(text) || has_unknown_arguments(name, text) => {
            format!("{MASK})").into()
        }
        _ if is_secret_name(name) => format!("{MASK})").into(),
        _ => value.clone(),
    }
}

pub fn masked_map(map: &Map) -> Map {
    let entries = map.iter();
    entries
        .map(|(name, value)| (name.clone(), masked(name, value)))
        .collect()
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_lowercase();
    WORDS.iter().any(|it| name.contains(it)) && !PUBLIC_ENDINGS.iter().any(|it| name.ends_with(it))
}

/// Returns whether the setting is a command with arguments. Any of them can be a secret, such as the address of a webhook. A single call
/// of pgBackRest has none, because that program accepts its keys only from files and from the environment.
fn has_unknown_arguments(name: &str, text: &str) -> bool {
    let is_command =
        name.ends_with("command") || name.starts_with("on_") || COMMANDS.contains(&name);
    let Some((program, arguments)) = text.trim().split_once(char::is_whitespace) else {
        return false;
    };
    let is_pgbackrest = program.rsplit('/').next() == Some("pgbackrest")
        && !arguments.contains([';', '&', '|', '$', '`', '<', '\n']);
    is_command && !is_pgbackrest
}

/// Returns whether the word has a login, or a secret name before one of the `separators`.
fn is_suspect(word: &str, separators: &[char]) -> bool {
    let user = word.rsplit("://").next().and_then(|it| it.rsplit_once('@'));
    let mut names = word
        .split_inclusive(separators)
        .filter_map(|it| it.strip_suffix(separators));
    let word = word.to_lowercase();
    names.any(is_secret_name)
        || user.is_some_and(|it| it.0.contains(':'))
        || ["sshpass", "authorization:", "sig="]
            .iter()
            .any(|it| word.contains(it))
}

pub fn may_contain_secret(text: &str) -> bool {
    let text = text.to_lowercase().replace(" =", "=");
    let words: Vec<&str> = text.split_whitespace().collect();
    let has_secret = |word: &&str| {
        is_suspect(word, &['=', ':']) || (word.starts_with('-') && is_secret_name(word))
    };
    let is_user_option =
        |pair: &[&str]| ["-u", "--user"].contains(&pair[0]) && pair[1].contains(':');
    words.iter().any(has_secret) || words.windows(2).any(is_user_option)
}

/// Returns the edited settings with the stored value in place of each mask, so that no mask is ever stored.
///
/// # Errors
/// A mask was moved or changed, or hides nothing in `stored`.
pub fn unmasked_map(stored: &Map, edited: &Map) -> Result<Map, String> {
    let entry = |(name, new): (&String, &Value)| {
        let old = stored.get(name).unwrap_or(&Value::Null);
        Ok((name.clone(), unmasked(name, old, new)?))
    };
    edited.iter().map(entry).collect()
}

fn unmasked(name: &str, old: &Value, new: &Value) -> Result<Value, String> {
    let shown = masked(name, old);
    match new {
        Value::Object(new) => {
            unmasked_map(old.as_object().unwrap_or(&Map::new()), new).map(Value::Object)
        }
        Value::Array(new) => {
            let shown = shown.as_array().into_iter().flatten();
            let item = |item: &Value| match shown.clone().position(|it| it == item) {
                Some(index) => Ok(old[index].clone()),
                None => unmasked(name, &Value::Null, item),
            };
            new.iter().map(item).collect()
        }
        _ if shown == *new => Ok(old.clone()),
        Value::String(text) if text.contains(MASK) && new != old => Err(format!(
            "The new value of {name} contains the mark of a hidden value. Leave the mark as it was, or type the whole value."
        )),
        _ => Ok(new.clone()),
    }
}

/// Returns the patch that makes the edit of the masked settings to the stored ones.
///
/// # Errors
/// As [`unmasked_map`].
pub fn patch(stored: &Map, edited: &Map) -> Result<Map, String> {
    Ok(difference(stored, &unmasked_map(stored, edited)?))
}

fn difference(old: &Map, new: &Map) -> Map {
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    let mut changes: Map = removed.map(|name| (name.clone(), Value::Null)).collect();
    for (name, new) in new {
        match (old.get(name).unwrap_or(&Value::Null), new) {
            (old, _) if old == new => None,
            (Value::Object(old), Value::Object(new)) => {
                changes.insert(name.clone(), difference(old, new).into())
            }
            _ => changes.insert(name.clone(), new.clone()),
        };
    }
    changes
}

fn hidden_texts<'a>(name: &str, value: &'a Value) -> Vec<&'a str> {
    match value {
        Value::Object(map) => (map.iter())
            .flat_map(|(name, it)| hidden_texts(name, it))
            .collect(),
        Value::Array(items) => items.iter().flat_map(|it| hidden_texts(name, it)).collect(),
        Value::String(text) if text.len() >= MIN_LENGTH && masked(name, value) != *value => {
            vec![text]
        }
        _ => Vec::new(),
    }
}

/// Removes the hidden values of `stored` from the output of a command.
pub fn scrub(text: &mut String, name: &str, stored: &Value) {
    for secret in hidden_texts(name, stored) {
        *text = text.replace(secret, &format!("{MASK})"));
    }
}

/// The hidden values of some settings and their parts, the longest first. A message may quote only a part, or a command whose
/// placeholders are filled in.
pub struct KnownSecrets(Vec<String>);

impl KnownSecrets {
    pub fn of<'a>(settings: impl IntoIterator<Item = (&'a String, &'a Value)>) -> Self {
        let texts = (settings.into_iter()).flat_map(|(name, it)| hidden_texts(name, it));
        let with_parts = texts.flat_map(|text| {
            let parts = text.split(|it: char| it.is_whitespace() || "'\"=:@/?&;%".contains(it));
            parts.filter(|it| it.len() >= MIN_PART_LENGTH).chain([text])
        });
        let sorted = with_parts.sorted_by_key(|it| std::cmp::Reverse(it.len()));
        KnownSecrets(sorted.map(str::to_owned).collect())
    }

    /// Returns a message without these secrets. It may also quote a former setting, so it ends where a secret seems to begin.
    pub fn redacted(&self, message: &str) -> String {
        let mut text = message.to_owned();
        let output = text.find(SHELL_FAILURE).and_then(|start| {
            let status = text[start..].find("): ")?;
            Some(start + status + "): ".len())
        });
        // In a message, a colon follows ordinary words and host names.
        let words = text.split_inclusive(char::is_whitespace);
        let harmless = words.take_while(|it| !is_suspect(it, &['=']));
        let end = (harmless.map(str::len).sum::<usize>()).min(output.unwrap_or(usize::MAX));
        if end < text.len() {
            text.replace_range(end.., &format!("{MASK})"));
        }
        for secret in &self.0 {
            text = text.replace(secret, &format!("{MASK})"));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_that_may_contain_a_password_are_hidden() {
        for (name, value, is_hidden) in [
            ("password", json!(1234), true),
            ("primary_conninfo", json!("host=a sslkey=/etc/a.pem"), false),
            ("app.jwt_secret", json!("x"), true),
            ("AWS_SECRET_ACCESS_KEY", json!("x"), true),
            ("primary_conninfo", json!("host=a password = 'x y'"), true),
            ("archive_command", json!("PGPASSWORD=x push %p"), true),
            (
                "archive_command",
                json!("push --repo1-s3-key-secret x %p"),
                true,
            ),
            (
                "archive_command",
                json!("curl -u me:x -T %p ftp://a/"),
                true,
            ),
            ("archive_command", json!("sshpass -p x scp %p a:"), true),
            ("restore_command", json!("get https://me:x@a/%f"), true),
            (
                "restore_command",
                json!("get https://a/%f?a=b&token=x"),
                true,
            ),
            (
                "pg_hba",
                json!("host all all all ldap ldapbindpasswd=x"),
                true,
            ),
            ("pg_hba", json!("host all all all password"), false),
            ("password_encryption", json!("scram-sha-256"), false),
            ("ssl_key_file", json!("/etc/key.pem"), false),
            (
                "archive_command",
                json!("pgbackrest --stanza=a archive-push %p"),
                false,
            ),
            ("archive_command", json!("/bin/true"), false),
            ("archive_command", json!("push Tulip4711 %p"), true),
            ("archive_command", json!("pgbackrest %p && ping x"), true),
            ("command", json!("curl -d @- https://chat/hooks/T1"), true),
            ("on_start", json!("/etc/vip Tulip4711"), true),
            ("search_path", json!("a, b"), false),
        ] {
            assert_eq!(masked(name, &value) != value, is_hidden, "{name}: {value}");
        }
    }

    #[test]
    fn an_edit_keeps_what_was_hidden() {
        let stored = json!({"ttl": 30, "x": 1, "pg": {"password": "p", "pg_hba": ["a passwd=1", "b", "c passwd=2"]}});
        let patch = |edited: Value| {
            patch(stored.as_object().unwrap(), edited.as_object().unwrap()).map(Value::from)
        };
        assert_eq!(patch(masked("", &stored)), Ok(json!({})));
        assert_eq!(
            patch(
                json!({"ttl": 40, "pg": {"password": "(hidden)", "pg_hba": ["(hidden item 3)", "d"]}})
            ),
            Ok(json!({"x": null, "ttl": 40, "pg": {"pg_hba": ["c passwd=2", "d"]}}))
        );
        for moved in [
            json!({"y": "(hidden)"}),
            json!({"pg": {"password": "(hidden) x"}}),
        ] {
            assert!(patch(moved).is_err());
        }
        let mut text = "the line c passwd=2 is wrong".to_owned();
        scrub(&mut text, "", &stored);
        assert_eq!(text, "the line (hidden) is wrong");
    }

    #[test]
    fn messages_lose_known_secrets_and_what_looks_like_one() {
        let settings = json!({"archive_command": "push Tulip4711 %p", "ttl": 30});
        let known = KnownSecrets::of(settings.as_object().unwrap());
        for (message, expected) in [
            (
                "it ran push Tulip4711 pg_wal/1",
                "it ran push (hidden) pg_wal/1",
            ),
            ("formerly host=a password='x y'", "formerly host=a (hidden)"),
            ("get https://me:x@a/1 fails", "get (hidden)"),
            (
                "sh failed (exit status: 1): anything",
                "sh failed (exit status: 1): (hidden)",
            ),
        ] {
            assert_eq!(known.redacted(message), expected);
        }
        let harmless = "keycloak:8008 has the leader key: run `primacy join --rekey`";
        assert_eq!(known.redacted(harmless), harmless);
    }
}
