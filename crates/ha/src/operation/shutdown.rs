//! Shuts the agent down. The lease is renewed and the API responds until PostgreSQL has stopped.

use primacy_model::Cluster;

use super::state::Shutdown;
use crate::decision::{Exit, Job, Step, StopMode, StopReason, StoreStep};
use crate::lease::state::Lease;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::server::final_wal::FinalWal;
use crate::server::hang;
use crate::situation::{Situation, StoreView};
use crate::{operation, switchover};

pub(crate) fn decide(
    s: &Situation<'_>,
    shutdown: &Shutdown,
    why: &mut Reasons,
) -> RuleResult<Step> {
    why.record(Rule::AgentShutdown, "the agent received a shutdown request");
    why.summary("shutting down");
    let end = |code: i32, reason: &str| {
        Ok(Step::Exit(Exit {
            code,
            reason: reason.into(),
        }))
    };
    if let Some(code) = shutdown.leave_server {
        return end(code, "PostgreSQL is left as it is");
    }
    let cluster = match s.store {
        StoreView::Seen(cluster) => Some(cluster),
        StoreView::Unreachable => None,
    };
    if let Some(cluster) = cluster
        && let Some(step) = switchover::handover::decide(s, cluster, why)?
    {
        return Ok(step);
    }
    if s.global.pause && s.job.is_none() {
        why.record(
            Rule::PauseShutdown,
            "paused: PostgreSQL and the leader key stay",
        );
        return end(0, "paused: PostgreSQL keeps running");
    }
    // Clients wait for the next leader meanwhile.
    let stuck =
        (cluster.filter(|it| it.is_led_by(s.me()))).and_then(|it| hang::stop_is_stuck(s, it));
    // A deposed primary is suspended, and would not complete a checkpoint.
    let is_stuck = stuck.is_some() || cluster.is_some_and(|it| s.is_deposed(it));
    if let Some(problem) = stuck {
        why.record(Rule::HangStuckStop, problem);
    }
    if let Some(job) = s.job {
        let is_fast = matches!(
            job.job,
            Job::Stop {
                mode: StopMode::Fast,
                ..
            }
        );
        if is_stuck && is_fast && !job.cancelling {
            return Ok(Step::CancelJob);
        }
        if let Job::Stop {
            reason: StopReason::Shutdown,
            ..
        } = job.job
        {
            return release_early(s, cluster, job.final_wal, why);
        }
        if matches!(job.job, Job::Stop { .. }) || job.cancelling {
            return Ok(Step::Wait);
        }
        why.record(Rule::AgentShutdown, "the running job is cancelled first");
        return Ok(Step::CancelJob);
    }
    if let Some(cluster) = cluster
        && !shutdown.has_stopped
        && let Some(step) = operation::leave_sync(s, cluster, why)
    {
        return Ok(step);
    }
    if s.server.process.is_alive() && !shutdown.stop_failed {
        let (mode, timeout) = match is_stuck {
            true => (StopMode::Immediate, Some(hang::STOP_TIMEOUT)),
            false if s.is_primary() && s.wants_sync() => {
                (StopMode::Fast, s.global.primary_stop_timeout)
            }
            false => (StopMode::Fast, None),
        };
        return Ok(Step::StartJob(Job::Stop {
            mode,
            checkpoint: s.is_primary() && !is_stuck,
            timeout,
            reason: StopReason::Shutdown,
        }));
    }
    if s.server.process.is_alive() {
        why.record(
            Rule::AgentStopFailed,
            "PostgreSQL could not be stopped: the key is left to expire",
        );
        return end(1, "PostgreSQL could not be stopped");
    }
    if let Some(cluster) = cluster
        && cluster.is_led_by(s.me())
        && s.lease != Lease::None
    {
        why.record(
            Rule::DemotionRelease,
            "PostgreSQL has stopped, so the leader key can be released",
        );
        return Ok(Step::Store(StoreStep::ReleaseLeader {
            optime: shutdown.final_wal.and_then(FinalWal::optime),
        }));
    }
    end(0, "shut down")
}

/// As soon as a candidate has the shutdown checkpoint, it may take over.
fn release_early(
    s: &Situation<'_>,
    cluster: Option<&Cluster>,
    final_wal: Option<FinalWal>,
    why: &mut Reasons,
) -> RuleResult<Step> {
    if let (Some(cluster), Some(wal)) = (cluster, final_wal)
        && cluster.is_led_by(s.me())
        && s.lease != Lease::None
        && switchover::failover_is_possible(s, cluster, Some(wal.end()), why)?
    {
        why.record(
            Rule::DemotionEarlyRelease,
            format!(
                "a candidate has the shutdown checkpoint, and all WAL before {}",
                wal.end()
            ),
        );
        return Ok(Step::Store(StoreStep::ReleaseLeader {
            optime: wal.optime(),
        }));
    }
    Ok(Step::Wait)
}
