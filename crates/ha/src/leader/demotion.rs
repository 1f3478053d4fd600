//! Starts a demotion, and completes it after PostgreSQL has stopped.

use std::time::Duration;

use primacy_model::{Cluster, Process};

use super::state::Demotion;
use crate::decision::{DemotionMode, Job, Step, StopReason, StoreStep};
use crate::lease::state::Lease;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::server::final_wal::FinalWal;
use crate::situation::Situation;
use crate::switchover::handover::{self, Handover};

/// Time for which a former leader stays out of the race. The value is Patroni's, whose members notice a deleted key within a second.
const HOLD_BACK: Duration = Duration::from_secs(2);

/// `None` when the demotion is over and the ordinary rules apply again.
pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    demotion: &Demotion,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    if !demotion.stopped {
        return Ok(None);
    }
    if demotion.mode.releases() && demotion.released_at.is_none() && cluster.is_led_by(s.me()) {
        // Without a lease, an earlier release may still take effect.
        if Handover::of(s, cluster).is_some() && s.lease != Lease::None {
            return handover::decide(s, cluster, why);
        }
        why.record(
            Rule::DemotionRelease,
            "PostgreSQL has stopped, so the leader key can be released",
        );
        why.summary("released leader key voluntarily");
        return Ok(Some(Step::Store(StoreStep::ReleaseLeader {
            optime: demotion.final_wal.and_then(FinalWal::optime),
        })));
    }
    if demotion.mode == DemotionMode::Offline {
        return Ok(None);
    }
    if let Some(until) = demotion.released_at.map(|at| at + HOLD_BACK)
        && cluster.is_unlocked()
        && s.now < until
    {
        why.record(
            Rule::DemotionHoldBack,
            "the key was released: the others race first",
        );
        why.summary("demoted, waiting for the others to take the lock");
        return Ok(Some(Step::WaitUntil(until)));
    }
    Ok(None)
}

/// Returns the step that starts a demotion.
pub(crate) fn demote(s: &Situation<'_>, mode: DemotionMode) -> Step {
    debug_assert!(s.server.process != Process::Absent || mode.releases());
    demote_within(
        mode,
        match mode {
            // Without a timeout, a fast shutdown could outlast the lease.
            DemotionMode::Offline => Some(s.global.retry_timeout),
            DemotionMode::Graceful if s.wants_sync() => s.global.primary_stop_timeout,
            _ => None,
        },
    )
}

/// Like [`demote`], but escalates to a more forceful stop after `timeout`.
pub(crate) fn demote_within(mode: DemotionMode, timeout: Option<Duration>) -> Step {
    Step::StartJob(Job::Stop {
        mode: mode.stop_mode(),
        checkpoint: mode == DemotionMode::Graceful,
        timeout,
        reason: StopReason::Demotion(mode),
    })
}
