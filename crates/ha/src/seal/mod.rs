//! Failover that does not wait for the leader's lease.
//!
//! With synchronous replication, a primary acknowledges a commit only after standbys have confirmed it. So the standbys can
//! depose a primary: once enough of them refuse its WAL, it acknowledges nothing more, whatever it believes. When the leader
//! has been silent for `primary_silence_timeout`, its synchronous standbys *seal*: they receive no WAL until `/sync` has changed.
//! The one with the longest WAL then replaces the leader key and `/sync` in one transaction, and is promoted.
//!
//! The argument, for `/sync` with the voters V and the quorum q:
//!
//! 1. Any q+1 voters include a member of every set of standbys that can acknowledge a commit (`replication/mod.rs`). So after q+1
//!    seals, the leader acknowledges nothing that these members lack.
//! 2. All of them have streamed from the same leader, so the longest WAL of them has every acknowledged commit.
//! 3. The transaction applies only to the version of `/sync` that was sealed. The old leader can acknowledge commits without the
//!    sealed standbys only after it has changed `/sync`. The first write wins, and the other side reads the result.
//! 4. Only a later version of `/sync` ends a seal, never time. A member writes `/sync` again if nothing else ends its seal.
//!
//! A leader that was only silent sends its last WAL when it wakes. A standby that got it would diverge from the new primary. So the other
//! members seal too, and the candidate first copies the WAL of a sealed member that is ahead. Neither affects the argument: such seals
//! do not count, and a copy confirms nothing to the leader.
//!
//! A wrong suspicion costs a failover and never a commit. The lease, the fence, and the watchdog work as without seals: they stop
//! reads, and commits that wait for no standby.
//!
//! `testing/seal-model` checks this argument in a small cluster. Change the model before you change a rule.

mod contact;
mod doubt;
mod machine;
pub(crate) mod rules;
mod standbys;
mod takeover;
#[cfg(test)]
mod tests;
mod timeout;
pub(crate) mod two_writes;

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{
    Cluster, FalseAlarm, Lsn, MemberName, PostmasterIdentity, SyncState, Timeline, Version,
};

use crate::time::Moment;

pub use contact::Contact;
pub use doubt::{Doubt, Leadership};
pub use standbys::{SilentStandby, StandbyWatch};
pub use timeout::SilenceTimeout;

/// What this member knows about the silence of the leader, and its own seal.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SealProgress {
    /// The leader does not respond.
    pub silence: Option<Silence>,
    /// Another member asks this one to seal.
    pub requested: Option<SealRequest>,
    /// This member receives no WAL.
    pub promise: Option<Seal>,
    /// The leader that this server has streamed from since it started.
    pub followed: Option<FollowedLeader>,
    /// The current leader, and when this agent first saw it lead on its timeline.
    pub leader_since: Option<(MemberName, Moment)>,
    /// The last timeline that a leader has published.
    pub leader_timeline: Option<Timeline>,
    /// The takeover was sent, and its outcome is unknown.
    pub takeover_outcome_unknown: bool,
    /// This member has won a leader race, and has not named itself in `/sync` since.
    pub may_claim_sync: bool,
    /// An earlier agent may have sealed this member. That was checked.
    pub checked_at_start: bool,
    /// The end of this member's last lease as a primary that standbys could depose, and the silence that they would wait for.
    pub led: Option<(Moment, Duration)>,
    /// This primary may have been deposed. Renewed contact clears it, and so does the demotion.
    pub is_doubted: bool,
    /// The last server that a doubt has suspended. Renewed contact clears it.
    pub suspended: Option<PostmasterIdentity>,
    /// The needless failover that this member publishes.
    pub false_alarm: Option<FalseAlarm>,
    /// What has happened since the agent started.
    pub counts: SealCounts,
}

/// Counters for monitoring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct SealCounts {
    /// How often this member refused WAL.
    pub seals: u64,
    /// How often it replaced a silent leader.
    pub takeovers: u64,
    /// How often it refused WAL although the leader stayed the same.
    pub without_takeover: u64,
}

/// The leader has not responded for at least half of `primary_silence_timeout`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Silence {
    /// The silent leader.
    pub leader: MemberName,
    /// Time of its last sign of life.
    pub since: Moment,
    /// The silence has reached the timeout of this member.
    pub is_suspicious: bool,
    /// The leader has reported a renewed lease since this agent started.
    pub was_renewed: bool,
}

/// The promise to receive no WAL from any server before `/sync` has a later version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seal {
    /// Version of `/sync`.
    pub version: Version,
    /// When the promise was made.
    pub since: Moment,
    /// The leader at that time.
    pub leader: Option<MemberName>,
    /// PostgreSQL has ended its stream and cannot start another one.
    pub is_effective: bool,
    /// The member has tried to copy WAL from another sealed member.
    pub has_copied: bool,
}

/// The source of the WAL of a running server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FollowedLeader {
    /// The leader, which was a primary at the time.
    pub name: MemberName,
    /// Its timeline.
    pub timeline: Timeline,
    /// The local server. After a restart, PostgreSQL reports only the WAL that it has replayed, and may have confirmed more.
    pub server: PostmasterIdentity,
}

/// A candidate asks another member to seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealRequest {
    /// The silent leader.
    pub leader: MemberName,
    /// Version of `/sync`.
    pub version: Version,
}

/// The response of a sealed member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealReport {
    /// Version of `/sync` that the seal is for.
    pub version: Version,
    /// Timeline of its WAL.
    pub timeline: Option<Timeline>,
    /// End of its WAL.
    pub flushed: Lsn,
    /// The leader that it streamed from since its server started.
    pub followed: Option<MemberName>,
    /// It can be promoted.
    pub is_eligible: bool,
}

/// How a member sees the leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pulse {
    /// The leader that it follows.
    pub leader: Option<MemberName>,
    /// Time since the leader's last response.
    pub silence: Duration,
}

/// Responses of the other members in one pass.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SealAnswers {
    /// How they see the leader, if they were asked. `None` for a member that did not respond.
    pub pulses: Option<BTreeMap<MemberName, Option<Pulse>>>,
    /// Their seals, if they were asked, or why there is none.
    pub seals: Option<BTreeMap<MemberName, Result<SealReport, String>>>,
    /// The servers that may be running as primaries, if the servers of former leaders were asked.
    pub primaries: Option<Vec<primacy_model::ConnUrl>>,
}

/// What the new leader replaces, each in the version that it has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TakeOver {
    /// The deposed leader.
    pub deposed: MemberName,
    /// Version of the leader key.
    pub leader: Version,
    /// Version of `/config`.
    pub config: Option<Version>,
    /// The new `/sync`, with the version of the old one.
    pub sync: SyncState,
}

impl SealProgress {
    /// Returns the seal if `/sync` still has the version that it is for.
    pub(crate) fn current(&self, cluster: &Cluster) -> Option<&Seal> {
        let seal = self.promise.as_ref()?;
        (cluster.sync.version == Some(seal.version)).then_some(seal)
    }
}
