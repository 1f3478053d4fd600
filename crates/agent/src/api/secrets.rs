//! Removes secrets from the responses that a protected API gives without credentials.
//!
//! Every JSON document passes here, so a new route or field needs no code of its own. Programs rely on the names, addresses, and states in
//! a document, so only settings, tags, and messages change.

use std::cell::LazyCell;

use primacy_client::secrets::{KnownSecrets, masked};
use primacy_model::json_line;
use serde_json::Value;

use super::Api;
use super::answer::{Answer, JSON};
use super::route::Route;

impl Api {
    pub(super) fn without_secrets(&self, route: Route, mut answer: Answer) -> Answer {
        if let Answer::Text {
            text,
            content_type: JSON,
            ..
        } = &mut answer
            && !matches!(route, Route::Description | Route::History)
            && let Ok(document) = serde_json::from_slice::<Value>(text)
        {
            let known = LazyCell::new(|| self.known_secrets());
            let shown = match route {
                Route::Config => masked("", &document),
                _ => public("", &document, &|it| known.redacted(it)),
            };
            if shown != document {
                *text = json_line(&shown).into();
            }
        }
        answer
    }

    /// Returns the secrets of the settings that messages can quote. The passwords of the roles are not among them: no message has them,
    /// and a mask in place of an ordinary word would reveal a weak one.
    fn known_secrets(&self) -> KnownSecrets {
        let published = self.published();
        let dynamic = published.view.iter().flat_map(|it| &it.config);
        let effective = self.configuration.as_ref().map(|it| it.borrow().clone());
        let own = (effective.iter())
            .filter_map(|it| it.tree.get("postgresql")?.as_object())
            .flatten()
            .filter(|(name, _)| *name != "authentication");
        KnownSecrets::of(dynamic.flat_map(|it| &it.value).chain(own))
    }
}

/// Returns the field `name` of a document without secrets.
fn public(name: &str, value: &Value, redact: &dyn Fn(&str) -> String) -> Value {
    let each = |field: &dyn Fn(&str, &Value) -> Value, of: &Value| -> Value {
        let fields = of.as_object().into_iter().flatten();
        (fields.map(|(name, it)| (name.clone(), field(name, it)))).collect()
    };
    match value {
        _ if name == "tags" => masked("", value),
        // Each parameter has its old and its new value.
        Value::Object(_) if name == "pending_restart_reason" => each(
            &|parameter, change| each(&|_, it| masked(parameter, it), change),
            value,
        ),
        Value::Object(_) => each(&|name, it| public(name, it, redact), value),
        Value::Array(items) => items.iter().map(|it| public(name, it, redact)).collect(),
        Value::String(text) if text.contains(' ') && !name.ends_with("state") => {
            redact(text).into()
        }
        _ => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_messages_tags_and_parameters_change() {
        let member = |text, secret| {
            json!({"members": [{
                "api_url": "https://keycloak:8008/patroni",
                "state": "in archive recovery",
                "tags": {"nosync": true, "token": secret},
                "pending_restart_reason": {
                    "app.secret": {"old_value": secret, "new_value": secret},
                    "max_connections": {"old_value": "100", "new_value": "200"},
                },
                "problems": [{"id": "archive.failing", "text": text}],
            }]})
        };
        assert_eq!(
            public("", &member("a message", "x"), &|_| "redacted".into()),
            member("redacted", "(hidden)")
        );
    }
}
