//! Transactions of `/v1/txn` and their results. All operations of a transaction are applied at the same index, or none is.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use primacy_model::{Session, Version};
use serde_json::{Value, json};

use super::api::CHECK_TOKEN;
use super::relative;
use crate::{Change, Entry, Outcome};

/// What must hold for a transaction.
pub(super) enum Guard {
    Nothing,
    /// The key does not exist.
    Absent(String),
    /// The key has this version.
    Version(String, Version),
    /// The key is attached to this session.
    Session(String, Session),
}

/// Operations in their order. The checks come first.
pub(super) struct Transaction {
    operations: Vec<Value>,
    checks: u64,
}

/// Why a transaction was not applied, if it was not because of its checks.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The session is gone.
    NoSession(String),
    /// The lock delay of the key's previous session has not passed.
    Locked(String),
    Other(String),
}

impl Transaction {
    pub(super) fn guarded(guard: &Guard) -> Self {
        Self::guarded_by_all(std::slice::from_ref(guard))
    }

    pub(super) fn guarded_by_all(guards: &[Guard]) -> Self {
        let check = |guard: &Guard| match guard {
            Guard::Nothing => None,
            Guard::Absent(key) => {
                Some(json!({"KV": {"Verb": "check-not-exists", "Key": relative(key)}}))
            }
            Guard::Version(key, Version(index)) => {
                Some(json!({"KV": {"Verb": "check-index", "Key": relative(key), "Index": index}}))
            }
            Guard::Session(key, Session(id)) => {
                Some(json!({"KV": {"Verb": "check-session", "Key": relative(key), "Session": id}}))
            }
        };
        let operations: Vec<Value> = guards.iter().filter_map(check).collect();
        Transaction {
            checks: operations.len() as u64,
            operations,
        }
    }

    /// Deletes everything whose key begins with `prefix`.
    pub(super) fn deletion_of_all(prefix: &str) -> Self {
        Transaction {
            operations: vec![json!({"KV": {"Verb": "delete-tree", "Key": relative(prefix)}})],
            checks: 0,
        }
    }

    pub(super) fn add(&mut self, key: &str, change: &Change) {
        let key = relative(key);
        // An existing key would keep its session, and an unchanged value would keep its index.
        self.operations
            .push(json!({"KV": {"Verb": "delete", "Key": key}}));
        let Change::Put { value, lease } = change else {
            return;
        };
        let value = STANDARD.encode(value);
        self.operations.push(match lease {
            None => json!({"KV": {"Verb": "set", "Key": key, "Value": value}}),
            Some(Session(id)) => {
                json!({"KV": {"Verb": "lock", "Key": key, "Value": value, "Session": id}})
            }
        });
    }

    pub(super) fn body(&self) -> Value {
        Value::Array(self.operations.clone())
    }

    /// Reads the response to this transaction.
    pub(super) fn outcome(&self, response: &Value) -> Result<Outcome, Refusal> {
        if response.get("Results").is_none() {
            return Err(Refusal::Other(
                "the response is not the result of a transaction".into(),
            ));
        }
        let mut errors = response["Errors"].as_array().into_iter().flatten();
        let Some(error) = errors.next() else {
            // A deletion has no result: its index stays unknown.
            let last = response["Results"].as_array().and_then(|all| all.last());
            let index = last.map_or(0, |last| last["KV"]["ModifyIndex"].as_u64().unwrap_or(0));
            return Ok(Outcome::Done(Version(index)));
        };
        let text = error["What"].as_str().unwrap_or("no reason given");
        let reason = text.to_owned();
        // Match only the start: other messages contain the key, which may contain any text.
        if text.starts_with("Permission denied") || text.starts_with("ACL ") {
            return Err(Refusal::Other(format!("{reason}; {CHECK_TOKEN}")));
        }
        if error["OpIndex"].as_u64().is_some_and(|at| at < self.checks) {
            return Ok(Outcome::ConditionFailed);
        }
        Err(if text.starts_with("invalid session") {
            Refusal::NoSession(reason)
        } else if text.ends_with("due to lock delay") {
            Refusal::Locked(reason)
        } else {
            Refusal::Other(reason)
        })
    }
}

/// Returns the entries of a recursive read, sorted by key.
pub(super) fn entries(response: &Value) -> Vec<Entry> {
    let pairs = response.as_array().into_iter().flatten();
    let mut entries: Vec<Entry> = pairs.filter_map(entry).collect();
    entries.sort_by(|a, b| a.key.cmp(&b.key));
    entries
}

fn entry(pair: &Value) -> Option<Entry> {
    let value = pair["Value"].as_str().unwrap_or_default();
    Some(Entry {
        key: format!("/{}", pair["Key"].as_str()?),
        value: STANDARD.decode(value).ok()?,
        version: Version(pair["ModifyIndex"].as_u64()?),
        lease: pair["Session"].as_str().map(|id| Session(id.to_owned())),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_no_failed_condition() {
        let mut transaction = Transaction::guarded(&Guard::Version("/a".into(), Version(7)));
        let change = Change::Put {
            value: b"x".to_vec(),
            lease: Some(Session("s".into())),
        };
        transaction.add("/a", &change);
        let refused = |at: u64, what: &str| {
            transaction
                .outcome(&json!({"Results": null, "Errors": [{"OpIndex": at, "What": what}]}))
        };
        let stale = "failed index check for key \"service/ACL invalid session/leader\", current modify index 9 != 7";
        assert_eq!(refused(0, stale), Ok(Outcome::ConditionFailed));
        let denied = "Permission denied";
        assert_eq!(
            refused(0, denied),
            Err(Refusal::Other(format!("{denied}; {CHECK_TOKEN}")))
        );
        let gone = "invalid session \"s\"";
        assert_eq!(refused(2, gone), Err(Refusal::NoSession(gone.into())));
        let locked = "failed to lock key \"a\" due to lock delay";
        assert_eq!(refused(2, locked), Err(Refusal::Locked(locked.into())));
        let done = json!({"Errors": null, "Results": [{"KV": {"ModifyIndex": 7}}, {"KV": {"ModifyIndex": 12}}]});
        assert_eq!(transaction.outcome(&done), Ok(Outcome::Done(Version(12))));
        // Another program listens there.
        assert!(transaction.outcome(&Value::Null).is_err());
    }
}
