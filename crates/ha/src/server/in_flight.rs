//! Rules that cannot wait for the running job to finish. The heartbeat renews the lease meanwhile.

use std::time::Duration;

use primacy_model::{Cluster, Member, Role, WalStatus};

use super::hang;
use super::state::JobInFlight;
use crate::decision::{Address, Job, Source, Step, StopMode, StopReason, StoreStep};
use crate::lease::state::Lease;
use crate::operation::state::PendingOperation;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::switchover::handover::{self, Handover};
use crate::{bootstrap, follow, replication, switchover};

/// Maximum time to wait for a standby that starts without the upstream that it should have. Most starts take a tenth of it.
const WRONG_UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);
/// Time between observations of such a standby.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    job: &JobInFlight,
    why: &mut Reasons,
) -> RuleResult<Step> {
    let has_failed = s.memory.joined && s.memory.role != Role::Demoted && !s.memory.start.copied;
    why.summary(match job.job {
        Job::Start { .. } if !has_failed => "starting as a secondary".into(),
        _ => format!("{} in progress", job.job.name()),
    });
    if job.cancelling {
        return Ok(Step::Wait);
    }
    let owner = cluster.is_led_by(s.me()) && s.lease.is_held(s.now);

    if let Some(step) = handover::decide(s, cluster, why)? {
        return Ok(step);
    }

    // A primary still commits during the checkpoint and the drain of a switchover, and must not wait for a lost standby meanwhile.
    if owner
        && Handover::of(s, cluster).is_some()
        && !job.no_backends
        && s.wal().is_some_and(WalStatus::is_primary)
        && s.sync_is_active(cluster)
    {
        let summary = why.summary.clone();
        match replication::maintain(s, cluster, why) {
            Some(step) => return Ok(step),
            None => why.summary = summary,
        }
    }

    if Handover::of(s, cluster).is_none()
        && let Job::Stop {
            reason: StopReason::Demotion(mode),
            ..
        } = &job.job
        && mode.releases()
        && cluster.is_led_by(s.me())
        && s.lease != Lease::None
        && let Some(wal) = job.final_wal
        && switchover::failover_is_possible(s, cluster, Some(wal.end()), why)
            .map_err(|members| only_candidates(s, cluster, members))?
    {
        // A candidate has the shutdown checkpoint, so no commit can be lost, even if the postmaster is still archiving.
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

    let is_demotion = matches!(
        job.job,
        Job::Stop {
            mode: StopMode::Fast,
            reason: StopReason::Demotion(_),
            ..
        }
    );
    let is_restart = matches!(job.job, Job::Restart { .. }) && !s.global.pause;
    if owner
        && let Some(problem) = hang::stop_is_stuck(s, cluster)
        && (is_demotion || is_restart && switchover::anybody_can_take_over(s, cluster, why)?)
    {
        // After the cancellation, the normal rules for a hang apply.
        why.record(Rule::HangStuckStop, problem);
        return Ok(Step::CancelJob);
    }

    if owner && matches!(job.job, Job::CrashRecovery | Job::StartPrimary { .. }) {
        if let Some(step) = switchover::refuse_during_recovery(s, cluster, why) {
            return Ok(step);
        }
        if switchover::failover_ends_start(s, cluster, why)? {
            return Ok(Step::CancelJob);
        }
    }

    if job.job == Job::CrashRecovery
        && owner
        && s.now.since(job.since) >= s.global.primary_start_timeout
        && switchover::failover_is_possible(s, cluster, None, why)?
    {
        why.record(
            Rule::StartTimeout,
            format!(
                "crash recovery for {:.0} s >= primary_start_timeout {} s",
                s.now.since(job.since).as_secs_f64(),
                s.global.primary_start_timeout.as_secs()
            ),
        );
        return Ok(Step::CancelJob);
    }

    if let Job::StartPrimary { .. } = &job.job
        && !owner
        && !s.global.pause
    {
        why.record(
            Rule::StartLockLost,
            "the lock was lost while PostgreSQL was being started as a primary",
        );
        return Ok(Step::CancelJob);
    }

    if matches!(job.job, Job::Bootstrap | Job::PostBootstrap)
        && bootstrap::is_overtaken(s, cluster, why)
    {
        return Ok(Step::CancelJob);
    }

    if job.job == Job::Promote && !owner {
        why.record(
            Rule::StartLockLost,
            "the lock was lost before the promotion",
        );
        return Ok(Step::CancelJob);
    }

    if matches!(job.job, Job::CheckDivergence { .. }) && owner && s.global.standby_cluster.is_none()
    {
        why.record(
            Rule::LeaderPromote,
            "the standby cluster is promoted, which must not wait for a comparison with a lost remote primary",
        );
        return Ok(Step::CancelJob);
    }

    // A copy takes its request when it begins, so this request is a later one.
    if let Some(PendingOperation::Reinitialize { force: true, .. }) = s.memory.operation {
        why.record(
            Rule::OperatorReinitialize,
            "an operator asked to reinitialize at once",
        );
        return Ok(Step::CancelJob);
    }

    if let Job::CreateReplica {
        source: Some(source),
        ..
    }
    | Job::Rewind { source, .. } = &job.job
        && let Some(stalled) = s.server.probes.stalled_transfer
        && is_replaced(s, cluster, source)
    {
        why.record(
            Rule::HangLostSource,
            format!(
                "no data from {source} for {} s, and another member leads",
                stalled.as_secs()
            ),
        );
        return Ok(Step::CancelJob);
    }

    if let Job::Start { upstream } = &job.job
        && !cluster.is_led_by(s.me())
        && !job.start_options.keeps_restore
        && follow::primary_timeline(cluster).is_some()
        && follow::upstream(s, cluster) != *upstream
    {
        let end = job.since + WRONG_UPSTREAM_TIMEOUT;
        if s.now < end || !s.is_closed_standby() {
            return Ok(Step::WaitUntil(end.max(s.now + RECHECK_INTERVAL)));
        }
        why.record(
            Rule::FollowOpening,
            format!("PostgreSQL follows {upstream} and accepts no connections: it may need the leader's WAL first"),
        );
        // That ends only the wait. The server keeps starting.
        return Ok(Step::CancelJob);
    }

    Ok(Step::Wait)
}

/// Returns whether the source has left the cluster or was deposed, and a leader can serve in its place.
fn is_replaced(s: &Situation<'_>, cluster: &Cluster, source: &Source) -> bool {
    let is_source =
        |it: &Member| it.data.connection().map(Address::from).as_ref() == Some(&source.connection);
    let is_serving =
        |it: &Member| cluster.is_led_by(&it.name) || it.data.role == Some(Role::Replica);
    cluster.leader_member().is_some_and(|it| it.name != *s.me())
        && !s.others(cluster).any(|it| is_source(it) && is_serving(it))
}

/// Leaves out the members that cannot take over. If one of them did not respond, the pass would outlast the shutdown.
pub(crate) fn only_candidates(
    s: &Situation<'_>,
    cluster: &Cluster,
    NeedsPeerReports(mut members): NeedsPeerReports,
) -> NeedsPeerReports {
    let request = cluster.failover.as_ref();
    match request.and_then(|request| request.candidate.as_ref()) {
        Some(candidate) => members.retain(|name, _| name == candidate),
        None if s.sync_is_active(cluster) && request.is_none_or(|it| it.is_switchover()) => {
            members.retain(|name, _| cluster.sync.has_standby(name));
        }
        None => {}
    }
    NeedsPeerReports(members)
}
