use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{Lsn, MemberName, SystemIdentifier, Timeline};

/// The `/status` key: the WAL position and the slots that the leader last published.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Status {
    /// The leader's WAL position; zero when unknown, which makes every replica "not lagging".
    pub optime: Lsn,
    /// Slot name to position: confirmed flush of logical ones, restart of physical ones, and an entry
    /// under the leader's own slot name with its own position.
    pub slots: BTreeMap<String, Lsn>,
    /// Slots of members that were seen lately, sorted.
    pub retain_slots: Vec<String>,
    /// The site of the leader.
    pub current_site: Option<String>,
    /// Absent if Patroni, a release before 0.3.0, or a standby leader has written the key.
    pub flushed: Option<FlushedWal>,
    /// Absent if the leader does not archive, or if Patroni or a release before 0.4.0 has written the key.
    pub archived: Option<ArchivedWal>,
}

/// The WAL that is in the archive, according to a primary. Its successor archives the rest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedWal {
    pub system: SystemIdentifier,
    /// The primary's timeline. The positions refer to its history.
    pub timeline: Timeline,
    /// The start of the oldest segment that this primary and its predecessors have accounted for without a gap.
    pub since: Lsn,
    /// The start of the oldest segment that the archive may lack.
    pub until: Lsn,
}

/// The WAL that members had on their disks, according to the primary. A member that has less has lost WAL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlushedWal {
    pub system: SystemIdentifier,
    pub primary: MemberName,
    /// The primary's address, which outlasts its member key. Releases before 0.8.0 write none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conn_url: Option<String>,
    /// The primary's timeline.
    pub timeline: Timeline,
    /// The positions of the primary and of the standbys in `/sync`.
    pub members: BTreeMap<MemberName, Lsn>,
    /// The last of this primary's timelines that each member has streamed. The number alone may also be that of another timeline. An
    /// entry ends when another member leads, or when an operator chooses to give up WAL.
    pub followers: BTreeMap<MemberName, Timeline>,
}

impl Status {
    /// Parses the key: an object, or the bare number that old versions wrote. Ignores fields of the wrong type.
    pub fn from_json(text: &str) -> Self {
        match serde_json::from_str::<Value>(text) {
            Ok(Value::Object(map)) => Status {
                optime: Lsn(map.get("optime").and_then(number).unwrap_or(0)),
                slots: map
                    .get("slots")
                    .and_then(unwrap_encoded)
                    .and_then(|value| value.as_object().cloned())
                    .unwrap_or_default()
                    .into_iter()
                    .filter_map(|(name, lsn)| Some((name, Lsn(number(&lsn)?))))
                    .collect(),
                retain_slots: map
                    .get("retain_slots")
                    .and_then(unwrap_encoded)
                    .and_then(|value| value.as_array().cloned())
                    .unwrap_or_default()
                    .into_iter()
                    .filter_map(|name| name.as_str().map(str::to_owned))
                    .collect(),
                current_site: map
                    .get("current_site")
                    .and_then(Value::as_str)
                    .filter(|site| !site.is_empty())
                    .map(str::to_owned),
                flushed: map
                    .get("flushed")
                    .and_then(unwrap_encoded)
                    .and_then(|value| serde_json::from_value(value).ok()),
                archived: map
                    .get("archived")
                    .and_then(unwrap_encoded)
                    .and_then(|value| serde_json::from_value(value).ok()),
            },
            Ok(value) => Status {
                optime: Lsn(number(&value).unwrap_or(0)),
                ..Status::default()
            },
            Err(_) => Status::default(),
        }
    }

    /// The value as Patroni writes it, with `flushed` and `archived` in addition. Empty collections are left out.
    pub fn to_json(&self) -> String {
        let mut map = Map::new();
        map.insert("optime".into(), json!(self.optime.0));
        if !self.slots.is_empty() {
            map.insert("slots".into(), json!(self.slots));
        }
        if !self.retain_slots.is_empty() {
            map.insert("retain_slots".into(), json!(self.retain_slots));
        }
        if let Some(site) = &self.current_site {
            map.insert("current_site".into(), json!(site));
        }
        if let Some(flushed) = &self.flushed {
            map.insert("flushed".into(), json!(flushed));
        }
        if let Some(archived) = &self.archived {
            map.insert("archived".into(), json!(archived));
        }
        Value::Object(map).to_string()
    }
}

fn number(value: &Value) -> Option<u64> {
    value
        .as_u64()
        .or_else(|| value.as_str()?.trim().parse().ok())
}

/// On Kubernetes the collections are JSON text inside a string.
fn unwrap_encoded(value: &Value) -> Option<Value> {
    match value {
        Value::String(text) => serde_json::from_str(text).ok(),
        other => Some(other.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn every_form_is_read() {
        assert_eq!(Status::from_json("67108864").optime, Lsn(67108864));
        let kubernetes =
            Status::from_json(r#"{"optime":"5","slots":"{\"a\":7}","retain_slots":"[\"a\"]"}"#);
        assert_eq!(kubernetes.optime, Lsn(5));
        assert_eq!(kubernetes.slots["a"], Lsn(7));
        assert_eq!(kubernetes.retain_slots, ["a"]);
        assert_eq!(
            Status::from_json(r#"{"optime":-1,"slots":3,"retain_slots":{}}"#),
            Status::default()
        );
    }

    #[test]
    fn flushed_wal_is_read_from_a_key_and_from_an_annotation() {
        let flushed = r#"{"system":"7710395762296189624","primary":"a","timeline":3,"members":{"a":5,"b":4},"followers":{"b":2}}"#;
        let key = format!(r#"{{"optime":5,"flushed":{flushed}}}"#);
        assert_eq!(Status::from_json(&key).to_json(), key);
        let annotations = json!({"optime": "5", "flushed": flushed}).to_string();
        assert_eq!(Status::from_json(&annotations).to_json(), key);
    }

    #[test]
    fn empty_collections_are_left_out() {
        assert_eq!(
            Status {
                optime: Lsn(3),
                ..Status::default()
            }
            .to_json(),
            r#"{"optime":3}"#
        );
    }

    proptest! {
        #[test]
        fn values_round_trip(optime: u64, slots in prop::collection::btree_map("[a-z0-9_]{1,9}", any::<u64>().prop_map(Lsn), 0..4), retain_slots in prop::collection::vec("[a-z0-9_]{1,9}", 0..4)) {
            let status = Status { optime: Lsn(optime), slots, retain_slots, ..Status::default() };
            prop_assert_eq!(Status::from_json(&status.to_json()), status);
        }

        #[test]
        fn any_text_is_read(text: String) {
            let _ = Status::from_json(&text);
        }
    }
}
