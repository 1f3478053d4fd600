use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    FailoverRequest, History, HistoryEntry, Lsn, Member, MemberName, Problem, ProblemKind, Status,
    SyncState, SystemIdentifier, Timeline, UpgradeKey,
};

/// The opaque version of a key, used only for equality checks and conditional writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(pub u64);

/// The opaque ID of the lease, session, or ephemeral owner that keeps a key alive.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Session(pub String);

/// A consistent snapshot of one cluster's keys in the store.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Cluster {
    /// The `/initialize` key.
    pub initialize: Initialize,
    /// The `/config` key, `None` when it is missing or not a JSON object.
    pub config: Option<DynamicConfig>,
    /// The version of a `/config` key that is not a JSON object.
    pub unreadable_config: Option<Version>,
    /// The `/leader` key.
    pub leader: Option<Leader>,
    /// The member keys, sorted by name.
    pub members: Vec<Member>,
    /// The `/status` key; empty when there is none.
    pub status: Status,
    /// The `/failover` key when it requests something.
    pub failover: Option<FailoverRequest>,
    /// The version of a `/failover` key that requests nothing.
    pub empty_failover: Option<Version>,
    /// The `/sync` key; inactive when there is none.
    pub sync: SyncState,
    /// The `/history` key, `None` when missing or unreadable.
    pub history: Option<History>,
    /// The `/failsafe` key: member to API address. Empty when missing.
    pub failsafe: BTreeMap<MemberName, String>,
    /// The `/failsafe` key exists and contains an object, possibly an empty one.
    pub has_failsafe: bool,
    /// The last leader, if its key has disappeared early and its lease would still last. Only Consul shows this.
    pub lease_holder: Option<MemberName>,
    /// The `/upgrade` key.
    pub upgrade: Option<UpgradeKey>,
}

/// The `/initialize` key.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Initialize {
    /// Never bootstrapped.
    #[default]
    Absent,
    /// The key is an empty string: a bootstrap is running, or the bootstrapping member died.
    Running,
    /// Bootstrapped.
    Done(SystemIdentifier),
    /// Neither empty nor a system identifier.
    Invalid(String),
}

impl Initialize {
    /// Reads the key's value.
    pub fn parse(text: &str) -> Self {
        match SystemIdentifier::parse(text) {
            _ if text.is_empty() => Initialize::Running,
            Some(identifier) => Initialize::Done(identifier),
            None => Initialize::Invalid(text.to_owned()),
        }
    }

    /// The cluster's system identifier, when it is known.
    pub fn system_identifier(&self) -> Option<&SystemIdentifier> {
        match self {
            Initialize::Done(identifier) => Some(identifier),
            _ => None,
        }
    }
}

/// The `/config` key: the dynamic configuration as the operator wrote it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DynamicConfig {
    /// The object, key order kept.
    pub value: Map<String, Value>,
    /// Used for conditional writes and to detect changes.
    pub version: Version,
}

/// The `/leader` key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    pub name: MemberName,
    pub version: Version,
    /// The key's lease, if the store has leases.
    pub session: Option<Session>,
}

impl Cluster {
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == *name)
    }

    /// Returns the problems that the members publish, the most urgent first.
    pub fn problems(&self) -> Vec<Problem> {
        let reports = self.members.iter().flat_map(|it| &it.data.problems);
        // A member key may be older than the leader key.
        let is_current = |it: &&Problem| {
            self.is_unlocked()
                || !it.is(ProblemKind::NoLeader) && !it.is(ProblemKind::UnmanagedPrimary)
        };
        self.triage(reports.filter(is_current).cloned().collect())
    }

    /// Returns the report of a standby that the last primary runs without its agent.
    pub fn unmanaged_primary(&self) -> Option<Problem> {
        let mut problems = self.problems().into_iter();
        problems.find(|it| it.is(ProblemKind::UnmanagedPrimary))
    }

    /// Returns the slot names of the members whose keys are gone. The leader lists them for `member_slots_ttl`.
    pub fn absent_members(&self) -> impl Iterator<Item = &str> {
        let slots = self.status.retain_slots.iter().map(String::as_str);
        slots.filter(|slot| {
            self.members
                .iter()
                .all(|it| crate::slot_name(&it.name) != *slot)
        })
    }

    /// Returns the slot name of the member that `primacy forget` is removing.
    pub fn forgotten_member(&self) -> Option<&str> {
        self.config
            .as_ref()?
            .value
            .get("forgotten_member")?
            .as_str()
    }

    pub fn leader_name(&self) -> Option<&MemberName> {
        self.leader.as_ref().map(|leader| &leader.name)
    }

    /// Whether that member holds the leader key.
    pub fn is_led_by(&self, name: &str) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.name == *name)
    }

    /// Returns whether no member holds the leader lock.
    pub fn is_unlocked(&self) -> bool {
        self.leader.is_none()
    }

    /// Returns the leader's member key. A member can hold the leader lock without having one.
    pub fn leader_member(&self) -> Option<&Member> {
        self.member(self.leader_name()?)
    }

    /// Returns the switch point at which the cluster left `timeline`, if it is before `position`. WAL beyond that point has diverged.
    pub fn left_timeline_before(
        &self,
        timeline: Option<Timeline>,
        position: Lsn,
    ) -> Option<(Timeline, Lsn)> {
        let timeline = timeline?;
        // A restore can go back to before an earlier switch.
        let from_own = (self.own_history().iter()).skip_while(|it| it.timeline != timeline);
        let end = from_own.map(|it| it.switch_lsn).min()?;
        (end < position).then_some((timeline, end))
    }

    /// Returns the cluster's timeline by its history, or `None` if the history is unknown or may describe other data. An operator deletes
    /// `/initialize` to admit other data.
    pub fn timeline(&self) -> Option<Timeline> {
        let history = self.history.as_ref()?;
        let is_own = history.entries.is_empty() || !self.own_history().is_empty();
        (is_own && self.initialize != Initialize::Absent).then(|| history.cluster_timeline())
    }

    /// Returns the entries of `/history` without those that are older than the data. `pg_upgrade` and `initdb` begin at timeline 1 again,
    /// and Patroni's procedures leave the key in place.
    pub fn own_history(&self) -> &[HistoryEntry] {
        let entries = self.history.as_ref().map_or(&[][..], |it| &it.entries);
        let identifier = self.initialize.system_identifier();
        let created_at = identifier.and_then(SystemIdentifier::created_at);
        let is_older = |entry: &HistoryEntry| {
            let time = entry.timestamp.as_ref().and_then(|it| it.parse().ok());
            time.is_some() && time < created_at
        };
        let foreign = entries.iter().rposition(is_older);
        &entries[foreign.map_or(0, |last| last + 1)..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_that_continues_after_the_end_of_its_timeline() {
        let cluster = Cluster {
            history: History::from_json(r#"[[1,100,"r","t","a"],[2,200,"r","t","b"]]"#),
            ..Cluster::default()
        };
        let left = |timeline, position| {
            cluster.left_timeline_before(Some(Timeline(timeline)), Lsn(position))
        };
        assert_eq!(left(1, 100), None, "what everybody has");
        assert_eq!(left(1, 101), Some((Timeline(1), Lsn(100))));
        assert_eq!(left(2, 150), None);
        assert_eq!(left(3, 900), None, "the timeline that the cluster is on");
        assert_eq!(cluster.left_timeline_before(None, Lsn(900)), None);
        assert_eq!(
            Cluster::default().left_timeline_before(Some(Timeline(1)), Lsn(9)),
            None
        );
    }

    #[test]
    fn a_restore_ends_the_timelines_after_its_target() {
        let cluster = Cluster {
            history: History::from_json(r#"[[1,200,"r"],[2,100,"before 2026-01-31"]]"#),
            ..Cluster::default()
        };
        let left = cluster.left_timeline_before(Some(Timeline(1)), Lsn(150));
        assert_eq!(left, Some((Timeline(1), Lsn(100))));
    }

    #[test]
    fn history_from_before_the_data_does_not_count() {
        // The data was created on 2026-11-20.
        let cluster = |first: &str, second: &str| Cluster {
            initialize: Initialize::parse("7710395762296189624"),
            history: History::from_json(&format!(
                r#"[[1,100,"r"],[2,200,"r","{first}T08:00:00.000000+01:00","a"],[3,300,"r","{second}T08:00:00+00:00","b"]]"#
            )),
            ..Cluster::default()
        };
        let verdict = |cluster: Cluster| {
            let left = cluster.left_timeline_before(Some(Timeline(1)), Lsn(900));
            (left.is_some(), cluster.timeline())
        };
        let own = cluster("2026-11-22", "2026-11-23");
        assert_eq!(verdict(own.clone()), (true, Some(Timeline(4))));
        assert_eq!(verdict(cluster("2026-11-01", "2026-11-02")), (false, None));
        assert_eq!(
            verdict(cluster("2026-11-01", "2026-11-23")),
            (false, Some(Timeline(4)))
        );
        let initialize = Initialize::Absent;
        assert_eq!(verdict(Cluster { initialize, ..own }), (true, None));
    }

    #[test]
    fn initialize_values() {
        assert_eq!(Initialize::parse(""), Initialize::Running);
        assert!(
            Initialize::parse("7710395762296189624")
                .system_identifier()
                .is_some()
        );
        assert_eq!(
            Initialize::parse("123456789"),
            Initialize::Invalid("123456789".into())
        );
    }
}
