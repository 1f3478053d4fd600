//! The gateway's JSON: keys and values are base64, 64-bit numbers are strings, and false, zero, or empty fields are omitted.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use primacy_model::{Session, Version};
use serde_json::{Value, json};

use crate::etcd::Header;
pub(super) use crate::etcd::number;
use crate::{Change, Condition, Entry, Unchanged, Write};

pub(super) fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

fn decode(value: &Value) -> Vec<u8> {
    value
        .as_str()
        .and_then(|text| STANDARD.decode(text).ok())
        .unwrap_or_default()
}

/// Returns a 64-bit number as a string, or `None` if it is zero or absent.
pub(super) fn text_number(value: &Value) -> Option<String> {
    match value {
        Value::String(text) if text != "0" => Some(text.clone()),
        Value::Number(number) if number.as_u64() != Some(0) => Some(number.to_string()),
        _ => None,
    }
}

pub(super) fn header(answer: &Value) -> Header {
    let header = &answer["header"];
    Header {
        cluster: number(&header["cluster_id"]),
        revision: number(&header["revision"]),
        term: number(&header["raft_term"]),
    }
}

/// The member that answered.
pub(super) fn member(answer: &Value) -> u64 {
    number(&answer["header"]["member_id"])
}

/// A linearizable read of one key that returns no value.
pub(super) fn probe(key: &str) -> Value {
    json!({"key": encode(key.as_bytes()), "count_only": true})
}

/// The keys below a prefix, as `key` and `range_end`. An empty prefix is everything.
pub(super) fn range(prefix: &str) -> Value {
    let mut end = prefix.as_bytes().to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    // A zero byte: to the end of the key space, or, as the key, from its beginning.
    let open = |bytes: &[u8]| {
        if bytes.is_empty() {
            encode(&[0])
        } else {
            encode(bytes)
        }
    };
    json!({"key": open(prefix.as_bytes()), "range_end": open(&end)})
}

pub(super) fn entry(pair: &Value) -> Entry {
    Entry {
        key: key(pair),
        value: decode(&pair["value"]),
        version: Version(number(&pair["mod_revision"])),
        lease: text_number(&pair["lease"]).map(Session),
    }
}

pub(super) fn key(pair: &Value) -> String {
    String::from_utf8_lossy(&decode(&pair["key"])).into_owned()
}

pub(super) fn transaction(write: &Write) -> Value {
    json!({"compare": compare(write), "success": [request(&write.key, &write.change)]})
}

/// Several changes under several conditions.
pub(super) fn transaction_of_all(conditions: &[Unchanged], changes: &[(String, Change)]) -> Value {
    // A key that does not exist has the revision 0.
    let compares = conditions.iter().map(|condition| {
        let revision = condition.version.map_or(0, |Version(revision)| revision);
        compare_revision(&condition.key, revision)
    });
    let requests = changes.iter().map(|(key, change)| request(key, change));
    json!({"compare": compares.collect::<Vec<_>>(), "success": requests.collect::<Vec<_>>()})
}

/// `always` is written whether the condition of the other holds or not.
pub(super) fn transaction_of_both(conditional: &Write, always: &Write) -> Value {
    let (first, second) = (
        request(&conditional.key, &conditional.change),
        request(&always.key, &always.change),
    );
    json!({"compare": compare(conditional), "success": [first, second], "failure": [second]})
}

fn compare(write: &Write) -> Value {
    let own = encode(write.key.as_bytes());
    match &write.condition {
        Condition::Always => json!([]),
        Condition::Absent => {
            json!([{"key": own, "target": "CREATE", "result": "EQUAL", "create_revision": "0"}])
        }
        Condition::Version(Version(revision)) => json!([compare_revision(&write.key, *revision)]),
        Condition::Value(value) => {
            json!([{"key": own, "target": "VALUE", "result": "EQUAL", "value": encode(value)}])
        }
        Condition::Holds { key, value } => {
            let key = encode(key.as_bytes());
            json!([{"key": key, "target": "VALUE", "result": "EQUAL", "value": encode(value)}])
        }
    }
}

fn compare_revision(key: &str, revision: u64) -> Value {
    let key = encode(key.as_bytes());
    json!({"key": key, "target": "MOD", "result": "EQUAL", "mod_revision": revision.to_string()})
}

fn request(key: &str, change: &Change) -> Value {
    let own = encode(key.as_bytes());
    match change {
        Change::Delete => json!({"request_delete_range": {"key": own}}),
        Change::Put { value, lease } => {
            let mut put = json!({"key": own, "value": encode(value)});
            if let Some(Session(lease)) = lease {
                put["lease"] = json!(lease);
            }
            json!({"request_put": put})
        }
    }
}

/// An error reported by etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServerError {
    /// The gRPC code.
    pub(super) code: u64,
    pub(super) message: String,
}

impl ServerError {
    /// Reads the forms that the gateways of the various releases have: flat, and nested in streams.
    pub(super) fn from_answer(answer: &Value) -> Option<Self> {
        let (code, message) = match &answer["error"] {
            Value::Object(nested) => {
                let code = nested.get("grpc_code").or_else(|| nested.get("code"));
                (
                    code.cloned().unwrap_or(Value::Null),
                    nested.get("message").cloned(),
                )
            }
            Value::String(text) => (answer["code"].clone(), Some(json!(text))),
            _ if answer["code"].is_number() => {
                (answer["code"].clone(), answer.get("message").cloned())
            }
            _ => return None,
        };
        let message = message.as_ref().and_then(Value::as_str).unwrap_or_default();
        Some(ServerError {
            code: number(&code),
            message: message.to_owned(),
        })
    }

    /// Classifies the error.
    pub(super) fn meaning(&self) -> Meaning {
        let says = |text: &str| self.message.contains(text);
        match self.code {
            5 if says("requested lease not found") => Meaning::NoLease,
            9 if says("authentication is not enabled") => Meaning::NoAuthentication,
            _ if says("invalid auth token")
                || says("user name is empty")
                || says("revision of auth store is old")
                || says("revision in header is old") =>
            {
                Meaning::NotAuthenticated
            }
            _ if says("permission denied") => Meaning::NotPermitted,
            // etcd reports these before it proposes anything.
            _ if says("no leader")
                || says("raft proposal dropped")
                || says("too many requests")
                || says("not capable") =>
            {
                Meaning::NotDone
            }
            9 => Meaning::NotDone,
            // Canceled, Unknown, DeadlineExceeded, Aborted, Internal, Unavailable: the proposal may still be applied.
            1 | 2 | 4 | 10 | 13 | 14 => Meaning::MaybeDone,
            _ => Meaning::Refused,
        }
    }
}

/// The consequence of an error for the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// Nothing was done; another member, or the same one later, may do it.
    NotDone,
    /// The outcome is unknown.
    MaybeDone,
    /// Nothing was done: the token is missing or no longer valid. A new login gives another one.
    NotAuthenticated,
    /// Nothing was done: the user may not do this, or (in older releases) the token is no longer valid.
    NotPermitted,
    /// Nothing was done: authentication is disabled.
    NoAuthentication,
    /// Nothing was done; the lease is gone.
    NoLease,
    /// Nothing was done, and never will be.
    Refused,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_what_begins_with_the_prefix() {
        let ends = |prefix| {
            let range = range(prefix);
            (decode(&range["key"]), decode(&range["range_end"]))
        };
        assert_eq!(ends("/a/"), (b"/a/".to_vec(), b"/a0".to_vec()));
        assert_eq!(ends(""), (vec![0], vec![0]));
    }

    #[test]
    fn numbers_come_as_texts_or_not_at_all() {
        assert_eq!(
            number(&json!("9223372036854775807")),
            9_223_372_036_854_775_807
        );
        assert_eq!(number(&json!(7)), 7);
        assert_eq!(number(&Value::Null), 0);
        assert_eq!(text_number(&json!("0")), None);
        assert_eq!(text_number(&json!(12)), Some("12".into()));
    }

    #[test]
    fn errors_of_every_release_are_read() {
        use Meaning::*;
        for (text, code, meaning) in [
            (
                r#"{"error":"etcdserver: requested lease not found","code":5}"#,
                5,
                NoLease,
            ),
            (
                r#"{"error":{"grpc_code":14,"http_code":503,"message":"etcdserver: no leader"}}"#,
                14,
                NotDone,
            ),
            (
                r#"{"error":{"code":14,"message":"etcdserver: request timed out"}}"#,
                14,
                MaybeDone,
            ),
            (
                r#"{"code":16,"message":"etcdserver: invalid auth token","details":[]}"#,
                16,
                NotAuthenticated,
            ),
            // With JWT tokens, after any change of any user or role: etcd 3.4 and later, and etcd 3.3.
            (
                r#"{"error":"etcdserver: revision of auth store is old","message":"etcdserver: revision of auth store is old","code":3}"#,
                3,
                NotAuthenticated,
            ),
            (
                r#"{"error":"auth: revision in header is old","code":2}"#,
                2,
                NotAuthenticated,
            ),
            (
                r#"{"error":"etcdserver: user name is empty","code":3}"#,
                3,
                NotAuthenticated,
            ),
            (
                r#"{"error":"etcdserver: permission denied","code":7}"#,
                7,
                NotPermitted,
            ),
            (
                r#"{"error":"context deadline exceeded","message":"context deadline exceeded","code":4}"#,
                4,
                MaybeDone,
            ),
            (
                r#"{"error":"etcdserver: mvcc: database space exceeded","code":8}"#,
                8,
                Refused,
            ),
            (
                r#"{"error":"etcdserver: authentication is not enabled","code":9}"#,
                9,
                NoAuthentication,
            ),
        ] {
            let error = ServerError::from_answer(&serde_json::from_str(text).unwrap()).unwrap();
            assert_eq!((error.code, error.meaning()), (code, meaning), "{text}");
        }
        assert_eq!(ServerError::from_answer(&json!({"header": {}})), None);
    }
}
