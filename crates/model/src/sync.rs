use serde_json::{Map, Value, json};

use crate::{MemberName, Timeline, Version};

/// Lists the standbys if `sync_standby`, which separates names by commas, is ambiguous. Patroni ignores it.
const EXACT_NAMES: &str = "standbys";

/// The `/sync` key: the members that can be promoted without losing an acknowledged commit.
///
/// Without a leader, synchronous replication is inactive and `standbys` has no meaning.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SyncState {
    /// The primary that wrote it. Present before that primary accepts its first write.
    pub leader: Option<MemberName>,
    /// The voters, sorted.
    pub standbys: Vec<MemberName>,
    /// How many voters besides itself a candidate needs; 0 outside quorum mode.
    pub quorum: u32,
    /// In quorum mode, until all standbys have streamed from the leader: the lowest timeline from which a member was promoted since they
    /// last did. Each later number may belong to several timelines. Patroni ignores it.
    pub promoted_from: Option<Timeline>,
    /// The store was recovered or restored, or an operation was abandoned, and no primary has written the key since. All keys may be
    /// older than the last failover. This mark is also set without synchronous replication.
    pub is_recovered: bool,
    /// The version to compare with when changing the key; `None` when there is no key.
    pub version: Option<Version>,
}

impl SyncState {
    /// Parses the key. An invalid value yields an inactive state that keeps the version, so that a repair is still a compare-and-set.
    pub fn from_json(text: &str, version: Version) -> Self {
        let value: Value = serde_json::from_str(text).unwrap_or(Value::Null);
        let leader = value
            .get("leader")
            .and_then(Value::as_str)
            .filter(|name| !name.is_empty());
        // Kubernetes has only strings.
        let is_recovered = value["recovered"] == true || value["recovered"] == "true";
        let Some(leader) = leader else {
            return SyncState {
                is_recovered,
                version: Some(version),
                ..SyncState::default()
            };
        };
        let names: Option<Vec<&str>> = match value.get(EXACT_NAMES) {
            Some(Value::Array(names)) => names.iter().map(Value::as_str).collect(),
            _ => None,
        };
        let names = names.unwrap_or_else(|| {
            let joined = value.get("sync_standby").and_then(Value::as_str);
            let names = joined.unwrap_or_default().split(',').map(str::trim);
            names.filter(|name| !name.is_empty()).collect()
        });
        let number = |field: &str| match value.get(field) {
            Some(Value::Number(number)) => number.as_u64(),
            Some(Value::String(text)) => text.trim().parse().ok(),
            _ => None,
        };
        let mut standbys: Vec<MemberName> = names.into_iter().map(MemberName::from).collect();
        standbys.sort();
        standbys.dedup();
        SyncState {
            leader: Some(leader.into()),
            standbys,
            quorum: number("quorum")
                .and_then(|q| u32::try_from(q).ok())
                .unwrap_or(0),
            promoted_from: number("promoted_from").and_then(Timeline::known),
            is_recovered,
            version: Some(version),
        }
    }

    /// The value as Patroni writes it: `sync_standby` is null when empty, `quorum` always a number.
    pub fn to_json(&self) -> String {
        let mut names: Vec<&str> = self.standbys.iter().map(MemberName::as_str).collect();
        names.sort_unstable();
        let mut map = Map::new();
        map.insert(
            "leader".into(),
            self.leader.as_ref().map_or(Value::Null, |l| json!(l)),
        );
        map.insert("quorum".into(), json!(self.quorum));
        map.insert(
            "sync_standby".into(),
            if names.is_empty() {
                Value::Null
            } else {
                json!(names.join(","))
            },
        );
        if names
            .iter()
            .any(|name| name.contains(',') || name.trim() != *name)
        {
            map.insert(EXACT_NAMES.into(), json!(names));
        }
        if let Some(timeline) = self.promoted_from {
            map.insert("promoted_from".into(), json!(timeline));
        }
        if self.is_recovered {
            map.insert("recovered".into(), json!(true));
        }
        Value::Object(map).to_string()
    }

    /// Whether a primary has published itself here.
    pub fn is_active(&self) -> bool {
        self.leader.is_some()
    }

    /// Whether the name is a voter.
    pub fn has_standby(&self, name: &str) -> bool {
        self.standbys.iter().any(|standby| standby.matches(name))
    }

    /// Returns whether the member is the leader or a voter, and so may be promoted.
    pub fn has_member(&self, name: &str) -> bool {
        self.has_leader(name) || self.has_standby(name)
    }

    /// Whether the name is the primary that wrote the key.
    pub fn has_leader(&self, name: &str) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.matches(name))
    }
}

/// How a store replaces the leader key and `/sync` when standbys depose a silent leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeoverMethod {
    /// The failover waits for the lease.
    Unsupported,
    /// Both keys change at one instant.
    Transaction,
    /// `/sync` changes first, then the leader key. A read shows both keys at one instant.
    TwoWrites,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const V: Version = Version(7);

    #[test]
    fn value_is_what_patroni_writes() {
        let state = SyncState {
            leader: Some("a".into()),
            standbys: vec!["c".into(), "b".into()],
            quorum: 1,
            promoted_from: None,
            is_recovered: false,
            version: None,
        };
        assert_eq!(
            state.to_json(),
            r#"{"leader":"a","quorum":1,"sync_standby":"b,c"}"#
        );
        assert_eq!(
            SyncState {
                leader: Some("a".into()),
                ..SyncState::default()
            }
            .to_json(),
            r#"{"leader":"a","quorum":0,"sync_standby":null}"#
        );
    }

    #[test]
    fn names_with_commas_are_kept() {
        let state = SyncState {
            leader: Some("a".into()),
            standbys: vec!["b".into(), "c,d".into()],
            quorum: 0,
            promoted_from: None,
            is_recovered: false,
            version: Some(V),
        };
        let json = state.to_json();
        assert!(json.contains(r#""sync_standby":"b,c,d""#), "{json}");
        assert_eq!(SyncState::from_json(&json, V), state);
    }

    #[test]
    fn odd_values_are_read_as_patroni_reads_them() {
        let read =
            SyncState::from_json(r#"{"leader":"a","quorum":"1","sync_standby":" b, ,c"}"#, V);
        assert_eq!((read.quorum, read.standbys.len()), (1, 2));
        assert!(read.has_member("B") && read.has_member("A") && !read.has_standby("a"));
        let inactive = SyncState::from_json(r#"{"leader":null,"quorum":3,"sync_standby":"b"}"#, V);
        assert_eq!(
            inactive,
            SyncState {
                version: Some(V),
                ..SyncState::default()
            }
        );
        assert!(!SyncState::from_json("[1", V).is_active());
    }

    proptest! {
        #[test]
        fn values_round_trip(leader in "[a-z0-9-]{1,8}", mut names in prop::collection::btree_set("[a-z0-9-]{1,8}", 0..5), quorum in 0u32..6, timeline in 0u64..3) {
            names.remove(&leader);
            let state = SyncState {
                leader: Some(leader.into()),
                standbys: names.into_iter().map(MemberName::from).collect(),
                quorum,
                promoted_from: Timeline::known(timeline),
                is_recovered: false,
                version: Some(V),
            };
            prop_assert_eq!(SyncState::from_json(&state.to_json(), V), state);
        }

        #[test]
        fn any_text_is_read(text: String) {
            let _ = SyncState::from_json(&text, V);
        }
    }
}
