//! Keeps a member from leading if its disk has lost WAL: a snapshot has returned, a volume is wrong, or a write cache was lost.
//!
//! The leader key, `/sync`, and the votes of a race all assume that a member keeps what it has flushed. So the primary publishes the
//! flushed positions of itself and of the standbys in `/sync` ([`primacy_model::FlushedWal`]). A member has lost WAL if it has less
//! than that, or if it is the last primary and a standby has more of its timeline. It then releases the lock, and neither races nor votes
//! until it has caught up.
//!
//! - Crash recovery writes WAL, and would hide a small loss. So the files are measured before it, and a finding outlasts them.
//! - The loss of WAL that was not published yet remains unnoticed while no standby responds. `rewind/gate.rs` then keeps their data.
//! - An operator overrides the rule with a failover to the member, a point-in-time restore, or a manual start in a pause.

mod machine;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{Cluster, FlushedWal, Observation};

use crate::decision::{DemotionMode, LogLevel, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::race::members::everybody;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;

/// Maximum time from an agent's first read of the store until its promotion needs no standby's position. A standby starts in a few seconds,
/// but its member key also outlasts the loss of its host.
const STANDBY_START_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two requests for that position.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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

/// Delays the promotion of the last primary's data by a new agent, while its synchronous standbys start. If the store has returned to a
/// snapshot together with this host, only their positions show the loss.
pub(crate) fn await_standbys(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    let own = &s.memory.own_wal;
    let was_primary = published(cluster, s.server).is_some_and(|it| it.primary == *s.me());
    let is_early = own
        .first_view_at
        .is_some_and(|at| s.now.since(at) < STANDBY_START_TIMEOUT);
    if !was_primary
        || !is_early
        || own.is_chosen
        || !s.sync_is_active(cluster)
        || s.is_being_promoted()
    {
        return Ok(None);
    }
    let standbys: BTreeMap<_, _> = s
        .others(cluster)
        .filter(|it| cluster.sync.has_standby(&it.name))
        .filter_map(|it| Some((it.name.clone(), it.data.api_url.clone()?)))
        .collect();
    if standbys.is_empty() {
        return Ok(None);
    }
    let Some(peers) = s.peers else {
        return Err(NeedsPeerReports(standbys));
    };
    let mut reports = standbys.keys().filter_map(|name| peers.get(name)?.as_ref());
    if reports.any(|it| !it.is_replaying_local_wal) {
        return Ok(None);
    }
    why.record(
        Rule::LeaderAwaitsStandby,
        "no synchronous standby has reported its position yet",
    );
    why.summary("waiting for a synchronous standby to start: it may have more WAL");
    Ok(Some(Step::WaitUntil(s.now + POLL_INTERVAL)))
}
