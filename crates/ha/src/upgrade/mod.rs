//! Upgrades the cluster to another major version of PostgreSQL.
//!
//! Each rule derives its step from the record in the store and from the marker beside the data directory. The protocol is safe because:
//!
//! 1. The old primary stops after `converting` was written. It starts again only if the commit can no longer be written.
//! 2. Any other lock holder writes `aborted` before its promotion. Commit and abort replace the same version of the record, so only one of
//!    them applies.
//! 3. The commit requires that every member has staged at the old primary's shutdown checkpoint. So each has every acknowledged commit,
//!    and can lead the new version.
//! 4. No member exchanges its directories before it has read the commit. After it has read the commit, no member runs the old version.
//! 5. After a revert, the leader lock separates the two versions as it separates any two primaries.
//!
//! These rules precede all rules that start a server or judge a data directory, because both may be unusable during an upgrade.

mod committed;
mod machine;
mod report;
mod reverted;
pub(crate) mod state;
#[cfg(test)]
mod tests;
mod undecided;

use std::time::Duration;

use primacy_model::{
    Cluster, ControlState, DataDirectory, Process, Timeline, UpgradeFiles, UpgradeMarker,
    UpgradePhase, UpgradeRecord, UpgradeStep,
};

use self::state::{UpgradeJob, UpgradeTask};
pub(crate) use self::undecided::during_job;
use crate::decision::{BackgroundStep, Job, Step, StopMode, StopReason, StoreStep};
use crate::lease::fence;
use crate::operation::state::PendingOperation;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{operation, watchdog};

/// Time between two attempts of a job or task that must succeed. The causes, such as a full disk, last longer.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the next step of the upgrade, or `None` if the ordinary rules apply.
pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    if let Some(problem) = unknown_outcome(s, cluster) {
        return Ok(without_guess(s, cluster, &problem, why));
    }
    if let Some(marker) = s.server.upgrade.marker()
        && let Some(step) = settle_files(s, cluster, marker, why)
    {
        return Ok(Some(step));
    }
    if let Some(problem) = reverted::other_version(s, cluster) {
        return Ok(Some(reverted::left_behind(s, cluster, &problem, why)));
    }
    let step = match cluster.upgrade_record() {
        Some(record) if record.phase.is_undecided() => {
            return Ok(undecided::decide(s, cluster, record, why));
        }
        Some(record) if record.phase == UpgradePhase::Reverted => {
            reverted::decide(s, cluster, record, why)?
        }
        Some(record) => committed::decide(s, cluster, record, why),
        None => None,
    };
    Ok(step.or_else(|| resume_primary(s, cluster, why)))
}

/// Returns whether the data directory may be between two versions. No server may start in it.
pub(crate) fn is_between_versions(s: &Situation<'_>) -> bool {
    match &s.server.upgrade {
        UpgradeFiles::Absent => false,
        UpgradeFiles::Unreadable(_) => true,
        UpgradeFiles::Marked(marker) => !matches!(
            marker.step,
            UpgradeStep::Preparing | UpgradeStep::Prepared | UpgradeStep::Exchanged
        ),
    }
}

/// Returns the record to which the marker belongs.
fn record_of<'a>(cluster: &'a Cluster, marker: &UpgradeMarker) -> Option<&'a UpgradeRecord> {
    cluster.upgrade_record().filter(|it| it.id == marker.id)
}

/// Returns the step of this member's marker, if the marker belongs to the record.
fn step_in(s: &Situation<'_>, record: &UpgradeRecord) -> Option<UpgradeStep> {
    let marker = s.server.upgrade.marker()?;
    (marker.id == record.id).then_some(marker.step)
}

/// Returns why this member cannot know which version the cluster has.
fn unknown_outcome(s: &Situation<'_>, cluster: &Cluster) -> Option<String> {
    if let Some(Err(unreadable)) = cluster.upgrade.as_ref().map(|key| &key.record)
        && unreadable.may_be_active
    {
        return Some(format!("/upgrade cannot be read: {}", unreadable.reason));
    }
    match &s.server.upgrade {
        // The identifier of a running server shows its version.
        UpgradeFiles::Unreadable(text) if s.wal().is_none() && !s.is_primary() => {
            Some(text.clone())
        }
        UpgradeFiles::Marked(marker)
            if marker.step == UpgradeStep::Staged
                && record_of(cluster, marker).is_none()
                && is_committed_by_identifier(cluster, marker).is_none() =>
        {
            Some(format!(
                "neither /upgrade nor /initialize shows the outcome of the upgrade {}; if no member has started the new version, write {} to /initialize",
                marker.id, marker.old_identifier
            ))
        }
        _ => None,
    }
}

/// Lets a running server continue in its role. It neither starts a server with a marker, nor promotes one.
fn without_guess(
    s: &Situation<'_>,
    cluster: &Cluster,
    problem: &str,
    why: &mut Reasons,
) -> Option<Step> {
    let is_running = matches!(s.server.process, Process::Running(_));
    let follows = !cluster.is_unlocked() && !cluster.is_led_by(s.me());
    if is_running && (s.is_primary() || follows)
        || follows && s.server.upgrade == UpgradeFiles::Absent
    {
        return None;
    }
    why.record(Rule::UpgradeUnknownOutcome, problem);
    why.summary(format!("waiting: {problem}"));
    Some(match is_running && cluster.is_led_by(s.me()) {
        true => stay_stopped(s, cluster),
        false => release(s, cluster).unwrap_or(Step::Wait),
    })
}

/// Returns the outcome of an upgrade whose record is lost. No member starts the new version before `/initialize` has changed.
fn is_committed_by_identifier(cluster: &Cluster, marker: &UpgradeMarker) -> Option<bool> {
    let identifier = cluster.initialize.system_identifier()?;
    let is_new = *identifier == marker.conversion.as_ref()?.new_identifier;
    (is_new || *identifier == marker.old_identifier).then_some(is_new)
}

/// Exchanges the directories or undoes the upgrade, once its outcome is known.
fn settle_files(
    s: &Situation<'_>,
    cluster: &Cluster,
    marker: &UpgradeMarker,
    why: &mut Reasons,
) -> Option<Step> {
    let record = record_of(cluster, marker);
    let is_committed = match record.map(|record| record.phase) {
        Some(UpgradePhase::Committed | UpgradePhase::Finished) => Some(true),
        Some(UpgradePhase::Aborted | UpgradePhase::Reverted) => Some(false),
        Some(_) => None,
        // Without a complete staging, there was no commit.
        None => Some(is_committed_by_identifier(cluster, marker) == Some(true)),
    };
    let new_identifier = marker.conversion.as_ref().map(|it| &it.new_identifier);
    let is_kept = record.is_some_and(|record| record.keep.as_ref() == Some(s.me()));
    let is_given_up = wants_new_copy(s) && s.memory.upgrade.phase.failure.is_some();
    match (marker.step, is_committed) {
        (UpgradeStep::Exchanged, _) => None,
        (UpgradeStep::Exchanging, _) => Some(committed::exchange(s, cluster, marker, why)),
        (_, None) => None,
        // An operator has replaced the data. The marker lists tablespace directories that are now in use.
        _ if new_identifier.is_some() && s.server.system_identifier.as_ref() == new_identifier => {
            None
        }
        (UpgradeStep::Staged, Some(true)) if is_kept => Some(committed::keep(s, cluster, why)),
        (UpgradeStep::Staged, Some(true)) if !is_given_up => {
            Some(committed::exchange(s, cluster, marker, why))
        }
        _ => undo(s, cluster, marker, why),
    }
}

fn undo(
    s: &Situation<'_>,
    cluster: &Cluster,
    marker: &UpgradeMarker,
    why: &mut Reasons,
) -> Option<Step> {
    let is_usable = s.server.data_directory == DataDirectory::Valid
        && !matches!(s.server.process, Process::SingleUser(_));
    let is_due = s.memory.upgrade.task.is_none() && retry_at(s).is_none();
    if !is_due && is_usable {
        return None;
    }
    why.record(
        Rule::UpgradeUndo,
        format!("this member does not continue the upgrade {}", marker.id),
    );
    why.summary("undoing the major upgrade");
    Some(match is_due {
        true => start(UpgradeJob::Undo),
        false => release(s, cluster).unwrap_or(Step::Wait),
    })
}

/// Starts the primary that the upgrade has stopped. A start in recovery would empty its unlogged tables.
fn resume_primary(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let control = s.server.control.as_ref()?;
    // The agent may have restarted between the exchange and the first start.
    let is_unstarted = cluster.upgrade_record().is_some_and(|record| {
        record.phase == UpgradePhase::Committed
            && !record.archive_ready
            && record.leader == *s.me()
            && step_in(s, record) == Some(UpgradeStep::Exchanged)
            && control.state == ControlState::ShutDown
            && cluster.timeline() <= Some(Timeline(1))
            && !s.global.pause
    });
    let may_start = (s.memory.upgrade.may_resume || is_unstarted)
        && leads(s, cluster)
        && s.server.process == Process::Absent
        && s.server.data_directory == DataDirectory::Valid
        && s.server.system_identifier.as_ref() == cluster.initialize.system_identifier()
        && control.state.is_a_primarys()
        && !s.server.recovery_signal
        && s.memory.start.failed_at.is_none()
        && (!s.sync_is_active(cluster) || cluster.sync.has_leader(s.me()));
    if !may_start {
        return None;
    }
    // The start itself arms the fence.
    if fence::failover_limitation(s).is_some() {
        return fence::before_leading(s, why);
    }
    if let Some(step) = watchdog::before_leading(s, why) {
        return Some(step);
    }
    why.record(
        Rule::UpgradeStartPrimary,
        "the upgrade has stopped this primary, and I still hold the lock",
    );
    why.summary("starting the primary after the major upgrade");
    Some(Step::StartJob(Job::StartPrimary {
        timeout: operation::time_limit(s),
    }))
}

/// Returns whether this member holds the lock and is not giving it up.
fn leads(s: &Situation<'_>, cluster: &Cluster) -> bool {
    cluster.is_led_by(s.me()) && s.lease.is_held(s.now) && s.memory.demotion.is_none()
}

fn wants_new_copy(s: &Situation<'_>) -> bool {
    matches!(
        s.memory.operation,
        Some(PendingOperation::Reinitialize { .. })
    )
}

/// Returns when a failed job or task may be repeated, if that is in the future.
fn retry_at(s: &Situation<'_>) -> Option<crate::Moment> {
    let (_, failed_at) = s.memory.upgrade.phase.failure.as_ref()?;
    Some(*failed_at + RETRY_INTERVAL).filter(|at| s.now < *at)
}

/// Stops a server that may not run, and then releases the lock.
fn stay_stopped(s: &Situation<'_>, cluster: &Cluster) -> Step {
    if !matches!(s.server.process, Process::Running(_)) {
        return release(s, cluster).unwrap_or(Step::Wait);
    }
    Step::StartJob(Job::Stop {
        mode: match s.is_primary() && !leads(s, cluster) {
            true => StopMode::Immediate,
            false => StopMode::Fast,
        },
        checkpoint: false,
        timeout: Some(s.global.retry_timeout),
        reason: StopReason::Upgrade,
    })
}

fn release(s: &Situation<'_>, cluster: &Cluster) -> Option<Step> {
    let step = Step::Store(StoreStep::ReleaseLeader { optime: None });
    cluster.is_led_by(s.me()).then_some(step)
}

fn start(job: UpgradeJob) -> Step {
    Step::StartJob(Job::Upgrade(job))
}

fn spawn(task: UpgradeTask) -> Step {
    Step::Background(BackgroundStep::Upgrade(task))
}

/// Replaces the version of the record that was read.
fn write(cluster: &Cluster, record: UpgradeRecord) -> Option<Step> {
    Some(Step::Store(StoreStep::WriteUpgrade {
        record: Box::new(record),
        version: cluster.upgrade.as_ref()?.version,
    }))
}
