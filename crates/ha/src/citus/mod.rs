//! Support for Citus, where each group is a separate cluster.
//!
//! The coordinator finds the workers in `pg_dist_node`. The coordinator group's leader updates that table from the store, and sooner from
//! notifications that the workers' leaders send.

mod coordinator;
mod topology;

use std::time::Duration;

use primacy_model::{CitusGroup, MemberName, SlotKind};

use crate::{DemotionMode, Job, StopReason};

pub use coordinator::{CitusCoordinator, NodeRow, Outcome, Statement, Work};
pub use topology::{Change, DesiredGroup, NodeAddress, NodeRole, Registered, Row, transition};

/// An event that a worker group's leader reports to the coordinator group's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CitusEvent {
    /// The server is about to stop or restart. Clients of the coordinator wait instead of failing.
    BeforeDemote,
    /// The server is about to be promoted.
    BeforePromote,
    /// The server accepts writes. Waiting clients continue on it.
    AfterPromote,
}

impl CitusEvent {
    /// The name on the wire.
    pub fn as_str(self) -> &'static str {
        match self {
            CitusEvent::BeforeDemote => "before_demote",
            CitusEvent::BeforePromote => "before_promote",
            CitusEvent::AfterPromote => "after_promote",
        }
    }

    /// Parses the name on the wire.
    pub fn parse(text: &str) -> Option<Self> {
        [
            CitusEvent::BeforeDemote,
            CitusEvent::BeforePromote,
            CitusEvent::AfterPromote,
        ]
        .into_iter()
        .find(|event| event.as_str() == text)
    }
}

/// A notification: the body of `POST /citus`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CitusNotification {
    pub event: CitusEvent,
    pub group: CitusGroup,
    /// The group's leader, which sends the notification.
    pub leader: MemberName,
    /// Maximum time that clients wait for the next event: the group's `ttl`.
    pub timeout: Duration,
    /// Time after which Citus terminates conflicting transactions.
    pub cooldown: Duration,
}

impl Job {
    /// Returns the event to report to the coordinator just before this job stops or promotes the server.
    pub fn notification_before(&self, leads: bool) -> Option<CitusEvent> {
        match self {
            Job::Stop { reason, .. } => match reason {
                StopReason::Demotion(DemotionMode::Graceful) => Some(CitusEvent::BeforeDemote),
                StopReason::Shutdown if leads => Some(CitusEvent::BeforeDemote),
                _ => None,
            },
            Job::Restart { upstream: None, .. } => Some(CitusEvent::BeforeDemote),
            Job::Promote => Some(CitusEvent::BeforePromote),
            _ => None,
        }
    }

    /// Returns the event to report to the coordinator after this job has succeeded.
    pub fn notification_after(&self) -> Option<CitusEvent> {
        matches!(self, Job::Restart { upstream: None, .. }).then_some(CitusEvent::AfterPromote)
    }
}

/// Returns whether Citus created this slot to move or split a shard of one of these databases. Only Citus may drop such a slot.
pub(crate) fn is_own_slot(name: &str, kind: &SlotKind, databases: &[String]) -> bool {
    let SlotKind::Logical { database, plugin } = kind else {
        return false;
    };
    let numbers = match plugin.as_str() {
        "pgoutput" => name.strip_prefix("citus_shard_move_slot_"),
        "citus" => name.strip_prefix("citus_shard_split_slot_"),
        _ => None,
    };
    let is_number = |text: &str| {
        text.starts_with(|first: char| ('1'..='9').contains(&first))
            && text.bytes().all(|byte| byte.is_ascii_digit())
    };
    databases.contains(database)
        && numbers.is_some_and(|numbers| {
            let numbers: Vec<&str> = numbers.split('_').collect();
            (2..=3).contains(&numbers.len()) && numbers.into_iter().all(is_number)
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{StopMode, Upstream};

    fn stop(reason: StopReason) -> Job {
        Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: None,
            reason,
        }
    }

    fn restart(upstream: Option<Upstream>) -> Job {
        Job::Restart {
            upstream,
            timeout: Duration::ZERO,
        }
    }

    #[test]
    fn citus_notifications_for_each_job() {
        use CitusEvent::{AfterPromote, BeforeDemote, BeforePromote};
        let demotion = |mode| stop(StopReason::Demotion(mode));
        let rows = [
            (
                demotion(DemotionMode::Graceful),
                true,
                Some(BeforeDemote),
                None,
            ),
            (demotion(DemotionMode::Immediate), true, None, None),
            (demotion(DemotionMode::ImmediateNoLock), true, None, None),
            (demotion(DemotionMode::Offline), true, None, None),
            (demotion(DemotionMode::DemoteCluster), true, None, None),
            (stop(StopReason::Shutdown), true, Some(BeforeDemote), None),
            (stop(StopReason::Shutdown), false, None, None),
            (stop(StopReason::StaleData), true, None, None),
            (restart(None), true, Some(BeforeDemote), Some(AfterPromote)),
            (restart(Some(Upstream::Nobody)), false, None, None),
            (Job::Promote, true, Some(BeforePromote), None),
            (Job::Bootstrap, true, None, None),
        ];
        for (job, leads, before, after) in rows {
            assert_eq!(job.notification_before(leads), before, "{job:?}");
            assert_eq!(job.notification_after(), after, "{job:?}");
        }
    }

    #[test]
    fn citus_event_names() {
        for (event, name) in [
            (CitusEvent::BeforeDemote, "before_demote"),
            (CitusEvent::BeforePromote, "before_promote"),
            (CitusEvent::AfterPromote, "after_promote"),
        ] {
            assert_eq!(event.as_str(), name);
            assert_eq!(CitusEvent::parse(name), Some(event));
        }
        assert_eq!(CitusEvent::parse("after_demote"), None);
    }

    #[test]
    fn citus_slots_are_recognized() {
        let logical = |plugin: &str| SlotKind::Logical {
            database: "app".into(),
            plugin: plugin.into(),
        };
        for (name, kind, expected) in [
            ("citus_shard_move_slot_1_2", logical("pgoutput"), true),
            ("citus_shard_move_slot_10_20_30", logical("pgoutput"), true),
            ("citus_shard_split_slot_1_2", logical("citus"), true),
            ("citus_shard_split_slot_1_2", logical("pgoutput"), false),
            ("citus_shard_move_slot_1_2", logical("citus"), false),
            ("citus_shard_move_slot_1", logical("pgoutput"), false),
            ("citus_shard_move_slot_1_2_3_4", logical("pgoutput"), false),
            ("citus_shard_move_slot_1_02", logical("pgoutput"), false),
            ("citus_shard_move_slot_1_", logical("pgoutput"), false),
            ("citus_shard_move_slot_1_2", SlotKind::Physical, false),
            ("mine", logical("pgoutput"), false),
        ] {
            assert_eq!(
                is_own_slot(name, &kind, &["other".into(), "app".into()]),
                expected,
                "{name} {kind:?}"
            );
            assert!(
                !is_own_slot(name, &kind, &["other".into()]),
                "{name} {kind:?}"
            );
        }
    }
}
