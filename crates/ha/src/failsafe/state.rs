//! The promises of failsafe mode, and the messages that carry them.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{Lsn, MemberName};

use crate::time::Moment;

/// Failsafe mode, both sides of it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Failsafe {
    /// As the leader: what the members answered last, since the lock cannot be renewed.
    pub verdict: Option<FailsafeVerdict>,
    /// As another member: the promise not to take over.
    pub promise: Option<FailsafePromise>,
    /// Members' WAL positions, from their answers.
    pub positions: BTreeMap<MemberName, Lsn>,
    /// When the mode was seen to be switched off.
    pub off_since: Option<Moment>,
    /// `/failsafe` named this member when it was last read.
    pub is_listed: bool,
    /// The period, up to the last read, in which the store is known to have had no leader.
    pub leaderless: Option<(Moment, Moment)>,
}

/// The result of asking all members for their promises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailsafeVerdict {
    /// All accepted: the lease was prolonged.
    Accepted,
    /// One did not, and why.
    Refused(String),
}

/// A promise not to take over.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailsafePromise {
    /// The leader that relies on the promise.
    pub leader: FailsafeLeader,
    /// The end of the promise.
    pub until: Moment,
}

/// The leader that asks the members, as it describes itself: the body of `POST /failsafe`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailsafeLeader {
    /// Its name.
    pub name: MemberName,
    /// Where its PostgreSQL is.
    pub conn_url: String,
    /// Where its API is.
    pub api_url: String,
    /// Slot to position, its own position under its own slot name; `None` when it does not know.
    pub slots: Option<BTreeMap<String, Lsn>>,
    /// For how long the promise must hold; `None` from Patroni, which takes it from the configuration.
    pub ttl: Option<Duration>,
    /// The leader relies on promises only for a limited time, because `failsafe_mode` is not set.
    pub is_bridging: bool,
}

/// This member's answer to a leader that asks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailsafeAnswer {
    /// It promises, and tells its WAL position if it knows it.
    Accepted(Option<Lsn>),
    /// Failsafe mode is off.
    Off,
    /// It leads itself, or may.
    RunningAsLeader,
    /// It knows another leader.
    OtherLeader(MemberName),
}

/// A member's answer to this leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailsafeReply {
    /// It promised, and told its WAL position.
    Accepted(Option<Lsn>),
    /// It said something else.
    Refused(String),
    /// It did not answer in time.
    Silent(String),
}
