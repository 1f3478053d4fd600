//! Hides passwords in settings and tags from the browser, and keeps them through an edit.
//!
//! A password can be anywhere in a command or a connection string. So the whole value is hidden if it may contain one.

use primacy_config::Map;
use serde_json::Value;

const MASK: &str = "(hidden";
/// A shorter value, such as `on`, would be found within the words of any message.
const MIN_LENGTH: usize = 4;
/// Parts of the names of settings, variables, and options whose values are secret.
const WORDS: [&str; 6] = ["pass", "pwd", "secret", "token", "key", "credential"];
/// Endings of names that contain such a word, and whose values are no secret.
const PUBLIC_ENDINGS: [&str; 5] = ["file", "encryption", "pgpass", "_dir", "_length"];

/// Returns the value of the key `name` as the browser may see it.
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
        _ if is_secret_name(name) || value.as_str().is_some_and(may_contain_secret) => {
            format!("{MASK})").into()
        }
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

pub fn may_contain_secret(text: &str) -> bool {
    let text = text.to_lowercase().replace(" =", "=");
    let words: Vec<&str> = text.split_whitespace().collect();
    let has_login = |word: &str| {
        let user = word.rsplit("://").next().and_then(|it| it.rsplit_once('@'));
        user.is_some_and(|it| it.0.contains(':'))
    };
    let is_suspect = |word: &&str| {
        let mut names = word
            .split_inclusive(['=', ':'])
            .filter_map(|it| it.strip_suffix(['=', ':']));
        names.any(is_secret_name)
            || (word.starts_with('-') && is_secret_name(word))
            || has_login(word)
            || ["sshpass", "authorization:", "sig="]
                .iter()
                .any(|it| word.contains(it))
    };
    let is_user_option =
        |pair: &[&str]| ["-u", "--user"].contains(&pair[0]) && pair[1].contains(':');
    words.iter().any(is_suspect) || words.windows(2).any(is_user_option)
}

/// Returns the patch that makes the edit of the masked settings to the stored ones. Fails if a mask was moved or changed.
pub fn patch(stored: &Map, edited: &Map) -> Result<Map, String> {
    let removed = stored.keys().filter(|name| !edited.contains_key(*name));
    let mut changes: Map = removed.map(|name| (name.clone(), Value::Null)).collect();
    for (name, new) in edited {
        let old = stored.get(name).unwrap_or(&Value::Null);
        let shown = masked(name, old);
        let change = match (old, new) {
            _ if shown == *new => continue,
            (Value::Object(old), Value::Object(new)) => {
                changes.insert(name.clone(), patch(old, new)?.into());
                continue;
            }
            (Value::Array(old), Value::Array(new)) => {
                let shown = shown.as_array().into_iter().flatten();
                let restored = |item: &Value| match shown.clone().position(|it| it == item) {
                    Some(index) => old[index].clone(),
                    None => item.clone(),
                };
                new.iter().map(restored).collect()
            }
            _ => new.clone(),
        };
        if change.to_string().contains(MASK) {
            return Err(format!(
                "The new value of {name} contains the mark of a hidden value. Leave the mark as it was, or type the whole value."
            ));
        }
        changes.insert(name.clone(), change);
    }
    Ok(changes)
}

/// Removes the hidden values of `stored` from the output of a command.
pub fn scrub(text: &mut String, name: &str, stored: &Value) {
    match stored {
        Value::Object(map) => map.iter().for_each(|(name, it)| scrub(text, name, it)),
        Value::Array(items) => items.iter().for_each(|it| scrub(text, name, it)),
        Value::String(secret) if secret.len() >= MIN_LENGTH && masked(name, stored) != *stored => {
            *text = text.replace(secret, &format!("{MASK})"));
        }
        _ => {}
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
            ("archive_command", json!("rsync %p me@a:wal/%f"), false),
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
}
