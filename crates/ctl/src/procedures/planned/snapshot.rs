//! The keys of a cluster, together with what each member reports now. Member keys alone can be `loop_wait` old.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::{SignedDuration, Timestamp};
use primacy_client::{Remote, global_config};
use primacy_config::GlobalConfig;
use primacy_model::{Cluster, Lsn, Member, MemberName, Timeline};
use serde_json::Value;

use super::{Site, require};

/// Maximum time for the status of a member. A leader race would not wait longer for it either.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Snapshot {
    /// The cluster's name in messages.
    pub(super) name: String,
    pub(super) cluster: Cluster,
    pub(super) global: GlobalConfig,
    /// The status of each member whose server runs, or the reason why there is none.
    pub(super) statuses: BTreeMap<MemberName, Result<Status, String>>,
}

/// A running server, from `GET /patroni`.
#[derive(Clone, Debug, Default)]
pub(super) struct Status {
    pub(super) is_primary: bool,
    /// The agent holds the leader lock, and knows that the cluster is a standby cluster.
    pub(super) is_standby_leader: bool,
    pub(super) timeline: Option<Timeline>,
    /// The end of the WAL that the server has written, received, or replayed.
    pub(super) position: Lsn,
    pub(super) replayed: Lsn,
    pub(super) streams: bool,
    /// The server's own WAL may extend beyond `position`.
    pub(super) is_replaying_local_wal: bool,
    pub(super) is_replay_paused: bool,
    /// The start of the postmaster, on the member's clock.
    pub(super) started_at: Timestamp,
    /// The time by which the member's clock is ahead of this host's.
    pub(super) clock_offset: SignedDuration,
    pub(super) has_pending_restart: bool,
    /// Each pending parameter, with its `old_value` and `new_value`.
    pub(super) pending: Value,
}

impl Snapshot {
    pub(super) async fn read(site: &Site) -> Result<Self, String> {
        let cluster = site.remote.read(&site.target).await;
        let cluster = cluster.map_err(|error| format!("cannot read {}: {error}", site.name))?;
        let ask = async |it: &Member| (it.name.clone(), Status::read(&site.remote, it).await);
        let statuses = join_all(cluster.members.iter().map(ask)).await;
        Ok(Snapshot {
            name: site.name.clone(),
            global: global_config(&cluster),
            statuses: statuses.into_iter().collect(),
            cluster,
        })
    }

    pub(super) fn status(&self, name: &MemberName) -> Result<&Status, String> {
        match self.statuses.get(name) {
            Some(status) => status.as_ref().map_err(String::clone),
            None => Err(format!("{name} has left {}. Start its agent", self.name)),
        }
    }

    pub(super) fn leader(&self) -> Result<(&Member, &Status), String> {
        let missing = || {
            format!(
                "{} has no leader. `primacy why` prints the reason",
                self.name
            )
        };
        let leader = self.cluster.leader_member().ok_or_else(missing)?;
        Ok((leader, self.status(&leader.name)?))
    }

    pub(super) fn standbys(&self) -> impl Iterator<Item = &Member> {
        let members = self.cluster.members.iter();
        members.filter(|it| !self.cluster.is_led_by(&it.name))
    }

    pub(super) fn require_unpaused(&self) -> Result<(), String> {
        let name = &self.name;
        require!(!self.global.pause, "{name} is paused. Run `primacy resume`");
        Ok(())
    }
}

impl Status {
    pub(super) async fn read(remote: &Remote, member: &Member) -> Result<Self, String> {
        let (name, sent) = (&member.name, Timestamp::now());
        let answer = remote.get(member, "", STATUS_TIMEOUT).await;
        let answer = answer.map_err(|error| format!("{name} does not respond: {error}"))?;
        let offset = answer
            .date
            .map(|it| clock_offset(it, sent, Timestamp::now()));
        let document: Value = serde_json::from_str(&answer.body).unwrap_or_default();
        Self::parse(&document, offset.unwrap_or_default()).ok_or_else(|| {
            let state = document["state"].as_str().unwrap_or("unknown");
            format!("{name} is in the state '{state}'. `primacy list` shows its problems")
        })
    }

    fn parse(document: &Value, clock_offset: SignedDuration) -> Option<Self> {
        let wal = &document["xlog"];
        let lsn = |key: &str| wal[key].as_u64().map(Lsn);
        let replayed = lsn("location").or(lsn("replayed_location"))?;
        let started_at = document["postmaster_start_time"].as_str()?.parse().ok()?;
        (document["state"] == "running").then(|| Status {
            is_primary: lsn("location").is_some(),
            is_standby_leader: document["role"] == "standby_leader",
            timeline: document["timeline"].as_u64().and_then(Timeline::known),
            position: replayed.max(lsn("received_location").unwrap_or_default()),
            replayed,
            streams: document["replication_state"] == "streaming",
            is_replaying_local_wal: wal["replaying_local_wal"] == true,
            is_replay_paused: wal["paused"] == true,
            started_at,
            clock_offset,
            has_pending_restart: document["pending_restart"] == true,
            pending: document["pending_restart_reason"].clone(),
        })
    }
}

/// Returns the smallest offset of a member's clock that explains the `Date` of its response, which has whole seconds.
fn clock_offset(date: Timestamp, sent: Timestamp, received: Timestamp) -> SignedDuration {
    let least = date.duration_since(received);
    let most = date.duration_since(sent) + SignedDuration::from_secs(1);
    SignedDuration::ZERO.max(least).min(most)
}

#[cfg(test)]
pub(super) mod tests {
    use primacy_model::{DynamicConfig, Initialize, Leader, MemberData, Tags, Version};
    use serde_json::json;

    use super::*;

    pub(crate) const POSITION: Lsn = Lsn(1 << 30);

    impl Snapshot {
        /// Returns a healthy cluster that its first member leads.
        pub(crate) fn of(name: &str, members: &[&str], config: Value) -> Self {
            let version = Version(1);
            let member = |name: &&str| Member {
                name: (*name).into(),
                version,
                session: None,
                data: MemberData {
                    conn_url: Some(format!("postgres://{name}.example:5432/postgres")),
                    ..MemberData::default()
                },
            };
            let cluster = Cluster {
                initialize: Initialize::parse("7723714821217398639"),
                config: config
                    .as_object()
                    .cloned()
                    .map(|value| DynamicConfig { value, version }),
                leader: Some(Leader {
                    name: members[0].into(),
                    version,
                    session: None,
                }),
                members: members.iter().map(member).collect(),
                ..Cluster::default()
            };
            let global = global_config(&cluster);
            let status = |it: &Member| {
                let leads = cluster.is_led_by(&it.name);
                let is_primary = leads && global.standby_cluster.is_none();
                let status = Status {
                    is_primary,
                    is_standby_leader: leads && !is_primary,
                    timeline: Some(Timeline(3)),
                    position: POSITION,
                    replayed: POSITION,
                    streams: !is_primary,
                    ..Status::default()
                };
                (it.name.clone(), Ok(status))
            };
            Snapshot {
                name: name.into(),
                statuses: cluster.members.iter().map(status).collect(),
                cluster,
                global,
            }
        }

        pub(crate) fn edit(&mut self, member: &str) -> &mut Status {
            let status = self.statuses.get_mut(&MemberName::from(member));
            status.unwrap().as_mut().unwrap()
        }

        pub(crate) fn tag(&mut self, member: &str, tag: &str) {
            let mut members = self.cluster.members.iter_mut();
            let member = members.find(|it| it.name == *member).unwrap();
            member.data.tags = Tags::from_json(&json!({tag: true}));
        }

        pub(crate) fn remove(&mut self, member: &str) {
            self.cluster.members.retain(|it| it.name != *member);
            self.statuses.remove(&MemberName::from(member));
        }
    }

    /// Asserts success if `expected` is empty, and otherwise an error that contains it.
    #[track_caller]
    pub(crate) fn assert_obstacle<T>(result: Result<T, String>, expected: &str) {
        let obstacle = result.err().unwrap_or_default();
        let is_expected = obstacle.contains(expected) && obstacle.is_empty() == expected.is_empty();
        assert!(is_expected, "expected {expected:?}, got {obstacle:?}");
    }

    #[test]
    fn clocks_count_as_equal_unless_the_date_contradicts_it() {
        let at = |millis| Timestamp::from_millisecond(millis).unwrap();
        for (date, expected) in [(100_000, 0), (160_000, 59_300), (40_000, -59_600)] {
            let offset = clock_offset(at(date), at(100_600), at(100_700));
            assert_eq!(offset.as_millis(), expected);
        }
    }
}
