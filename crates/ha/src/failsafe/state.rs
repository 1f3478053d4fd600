//! The promises of failsafe mode, and the messages that carry them.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{Lsn, MemberName};

use crate::time::Moment;

/// Failsafe mode, both sides of it.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Failsafe {
    /// On a leader that cannot renew its lease: the result of the last request for promises.
    pub verdict: Option<FailsafeVerdict>,
    /// On other members: the promise not to take over.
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
    /// The member promises, and reports its WAL position if it is known.
    Accepted(Option<Lsn>),
    /// Failsafe mode is off.
    Off,
    /// The member is the leader, or may be.
    RunningAsLeader,
    /// It knows another leader.
    OtherLeader(MemberName),
}

/// A member's answer to this leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FailsafeReply {
    /// The member promised, and reported its WAL position.
    Accepted(Option<Lsn>),
    /// The member refused, for this reason.
    Refused(String),
    /// The member did not respond in time.
    Silent(String),
}
