//! Keeps a member from leading if its disk has lost WAL: a snapshot has returned, a volume is wrong, or a write cache was lost.
//!
//! The leader key, `/sync`, and the votes of a race all assume that a member keeps what it has flushed. So the primary publishes the
//! flushed positions of itself and of the standbys in `/sync` ([`primacy_model::FlushedWal`]). A member has lost WAL if it has less
//! than that, or if it is the last primary and a standby has more of its timeline. It then releases the lock, and neither races nor votes
//! until it has caught up.
//!
//! - Crash recovery writes WAL, and would hide a small loss. So the files are measured before it, and a finding outlasts them.
//! - The loss of WAL that was not published yet remains unnoticed while no standby responds. `rewind/gate.rs` then keeps their data.
//! - An operator overrides the rule with a failover to the member, a point-in-time restore, or a pause.

mod machine;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use primacy_model::{Cluster, FlushedWal, Observation};

use crate::decision::{DemotionMode, LogLevel, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::race::members::everybody;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;

/// Returns the published positions, if they describe the local system.
pub(crate) fn published<'a>(cluster: &'a Cluster, server: &Observation) -> Option<&'a FlushedWal> {
    let flushed = cluster.status.flushed.as_ref()?;
    (server.system_identifier.as_ref() == Some(&flushed.system)).then_some(flushed)
}

/// Returns the step with which a leader that has lost WAL lets another member lead.
pub(crate) fn give_way(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let lost = s.memory.own_wal.lost()?;
    why.record_and_log(
        Rule::DataLostWal,
        LogLevel::Error,
        format!("this member has lost WAL: {lost}"),
    );
    if s.server.process.is_alive() && (s.is_primary() || s.may_be_promoted()) {
        why.summary("demoting self because WAL was lost");
        return Some(demote(s, DemotionMode::Immediate));
    }
    why.summary("released leader key voluntarily: WAL was lost");
    Some(Step::Store(StoreStep::ReleaseLeader { optime: None }))
}

/// Asks the standbys for their positions before a new agent starts the data of the last primary. They know more than `/status`.
pub(crate) fn ask_standbys(s: &Situation<'_>, cluster: &Cluster) -> RuleResult<()> {
    let was_primary = published(cluster, s.server).is_some_and(|it| it.primary == *s.me());
    let may_lead = cluster.is_unlocked() || cluster.is_led_by(s.me());
    let is_unchanged = !s.memory.joined && !s.memory.start.crash_recovery_tried;
    if was_primary && may_lead && is_unchanged && s.peers.is_none() {
        let members = everybody(s, cluster, Default::default());
        if !members.is_empty() {
            return Err(NeedsPeerReports(members));
        }
    }
    Ok(())
}
