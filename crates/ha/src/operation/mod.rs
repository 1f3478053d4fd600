//! Rules for operator requests to this member: restart and reinitialize.

mod machine;
pub(crate) mod other_scope;
mod schedule;
pub(crate) mod shutdown;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

use primacy_model::{Cluster, DataDirectory, Observation};

use self::state::PendingOperation;
use crate::decision::{Job, Step, Upstream};
use crate::follow::upstream::upstream as regular_upstream;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{bootstrap, rewind};

/// The default of `primary_start_timeout`.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    operation: &PendingOperation,
    why: &mut Reasons,
) -> Step {
    match operation {
        PendingOperation::Restart { timeout } => {
            let step = restart(s, cluster, *timeout, why);
            if let Step::StartJob(Job::Restart { timeout, .. }) = &step {
                why.record(
                    Rule::OperatorRestart,
                    format!(
                        "an operator or a schedule asked for it; it may take {} s",
                        timeout.as_secs()
                    ),
                );
                why.summary("restarting on request");
            }
            step
        }
        PendingOperation::Reinitialize { from_leader, .. } => {
            let leader = cluster
                .leader_member()
                .filter(|leader| leader.name != *s.me());
            let source = match leader {
                Some(leader) if *from_leader => bootstrap::member_source(leader, true),
                Some(_) => bootstrap::clone_source(s, cluster),
                None => crate::link::copy_source(s, cluster),
            };
            let Some(source) = source else {
                why.record(Rule::OperatorReinitialize, "there is no leader to copy");
                why.summary("waiting for a member to reinitialize from");
                return Step::Wait;
            };
            why.record(
                Rule::OperatorReinitialize,
                "an operator asked for a new copy",
            );
            why.summary(format!("reinitialize from {source}"));
            Step::StartJob(Job::CreateReplica {
                source: Some(source),
                reinitialize: true,
                basebackup_only: *from_leader,
            })
        }
    }
}

/// Returns the next step of a planned restart. The caller records its reason.
pub(crate) fn restart(
    s: &Situation<'_>,
    cluster: &Cluster,
    timeout: Option<Duration>,
    why: &mut Reasons,
) -> Step {
    if let Some(step) = leave_sync(s, cluster, why) {
        return step;
    }
    let primary = s.is_primary() && cluster.is_led_by(s.me()) || is_primary_in_pause(s, cluster);
    let may_not_fit = s.has_diverged() || rewind::is_to_be_compared(s);
    let apart = may_not_fit && !s.global.pause || rewind::is_to_be_promoted(s, cluster);
    let upstream = || match apart {
        true => Upstream::Nobody,
        false => regular_upstream(s, cluster),
    };
    Step::StartJob(Job::Restart {
        upstream: (!primary).then(upstream),
        timeout: timeout.unwrap_or_else(|| time_limit(s)),
    })
}

/// Returns whether the operation replaces the data directory. Damage is no obstacle, unless the directory may hold something other than a
/// cluster.
pub(crate) fn replaces_data(s: &Situation<'_>, operation: &PendingOperation) -> bool {
    matches!(operation, PendingOperation::Reinitialize { .. }) && is_replaceable(s.server)
}

/// Returns whether a reinitialization may delete the content of the data directory.
pub(crate) fn is_replaceable(server: &Observation) -> bool {
    match server.data_directory {
        // Without a usable control file, `PG_VERSION` shows that the files are those of a cluster.
        DataDirectory::Foreign(_) | DataDirectory::Unreadable(_) => server.major_version.is_some(),
        DataDirectory::Hanging(_) => false,
        DataDirectory::Valid
        | DataDirectory::Empty
        | DataDirectory::HalfRewound(_)
        | DataDirectory::Incomplete(_) => true,
    }
}

/// Returns the default timeout of a planned restart. `primary_start_timeout: 0` applies only after a crash.
pub(crate) fn time_limit(s: &Situation<'_>) -> Duration {
    match s.global.primary_start_timeout {
        Duration::ZERO => RESTART_TIMEOUT,
        timeout => timeout,
    }
}

/// Returns whether the server restarts as a primary in pause. A running primary does, even without the lock. A manually stopped one does
/// too, unless another member leads or has led since, or its disk has lost WAL.
fn is_primary_in_pause(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let control = s.server.control.as_ref();
    let timeline = control.and_then(|control| control.checkpoint_timeline);
    let published = s.others(cluster).filter_map(|member| member.data.timeline);
    let newest = published.chain(cluster.timeline()).max();
    // A later leader may have failed before it published its timeline.
    let promise = s.memory.failsafe.promise.as_ref();
    let last_leaders = [
        s.last_healthy.and_then(Cluster::leader_name),
        promise.map(|it| &it.leader.name),
        cluster.sync.leader.as_ref(),
    ];
    let has_led_last = last_leaders.into_iter().flatten().all(|it| it == s.me());
    let stopped_primary = !s.server.process.is_alive()
        && s.server.data_directory == DataDirectory::Valid
        && !s.server.recovery_signal
        && s.memory.demotion.is_none()
        && s.memory.own_wal.lost().is_none()
        && (cluster.leader.is_none() || cluster.is_led_by(s.me()))
        && (timeline > newest || timeline == newest && has_led_last);
    s.global.pause && (s.is_primary() || stopped_primary)
}

/// Makes a synchronous standby leave `/sync` before it stops, so that commits do not stall. The wait is limited.
pub(crate) fn leave_sync(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let concerned = s.sync_is_active(cluster)
        && cluster.leader.is_some()
        && !cluster.is_led_by(s.me())
        && cluster.sync.has_standby(s.me())
        // A takeover leaves the deposed primary in `/sync`.
        && !s.is_primary()
        && s.server.process.is_alive();
    if !concerned {
        return None;
    }
    let Some(since) = s.memory.sync_withdrawn_at else {
        why.record(
            Rule::SyncLeave,
            "a synchronous standby leaves before it stops",
        );
        why.summary("asking to leave synchronous replication");
        return Some(Step::WithdrawFromSync);
    };
    let until = since + 2 * s.global.loop_wait;
    if s.now >= until {
        why.record(
            Rule::SyncLeave,
            "the leader did not release this standby in time",
        );
        return None;
    }
    why.summary("waiting to be released from synchronous replication");
    Some(Step::WaitUntil(until))
}
