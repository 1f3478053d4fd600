//! Updates what a member remembers of an upgrade.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{
    JournalKind, MemberUpgrade, ProblemKind, Role, State, UpgradePhase, UpgradeRecord, UpgradeStep,
};

use super::state::{PhaseProgress, UpgradeJob, UpgradeTask};
use super::undecided::PREPARATION_TIMEOUT;
use super::{report, retry_at};
use crate::decision::LogLevel;
use crate::machine::{Action, Answer, JobReport, Machine};
use crate::operation::state::PendingOperation;
use crate::time::Moment;

/// Time between two passes of the leader before the commit. No event reports the replay lag, the progress of a job, or `max_outage`.
/// Everything that prolongs the outage does have an event.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for the statistics of a large database, or for the deletion of its old files.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

impl Machine {
    /// Returns this member's problem with a major upgrade.
    pub fn upgrade_problem(&self) -> Option<(ProblemKind, String)> {
        // The result does not depend on the time.
        let situation = self.situation(None, self.observed_at, Timestamp::UNIX_EPOCH);
        report::problem(&situation, self.view.as_ref()?)
    }

    pub(crate) fn upgrade_progress(&self, now: Moment) -> Option<MemberUpgrade> {
        let situation = self.situation(None, now, Timestamp::UNIX_EPOCH);
        report::progress(&situation, self.view.as_ref()?)
    }

    /// Updates what depends on the record and on the leader key.
    pub(crate) fn note_upgrade(&mut self, now: Moment, actions: &mut Vec<Action>) {
        self.drop_impossible_restart(actions);
        let Some(view) = &self.view else { return };
        let memory = &mut self.memory;
        let record = view.upgrade_record();
        let of = record.map(|record| (record.id.clone(), record.phase));
        if memory.upgrade.phase.of != of {
            memory.upgrade.phase = PhaseProgress {
                of,
                since: now,
                ..PhaseProgress::default()
            };
        }
        if record.is_some_and(|it| it.phase == UpgradePhase::Preparing)
            && memory.upgrade.phase.position.is_none()
        {
            memory.upgrade.phase.position = self.server.wal.as_ref().map(|wal| wal.flush_lsn);
        }
        let withholds = record.is_some_and(|record| {
            matches!(
                record.phase,
                UpgradePhase::Committed | UpgradePhase::Reverted
            ) && !record.archive_ready
        });
        if std::mem::replace(&mut memory.upgrade.withholds_archive, withholds) != withholds {
            memory.follow.configured = None;
        }
        if self.job.is_some() || !memory.upgrade.may_resume {
            return;
        }
        if self.server.wal.is_some() {
            memory.upgrade.may_resume = false;
        } else if !view.is_led_by(&self.local.name) && !self.server.process.is_alive() {
            memory.upgrade.may_resume = false;
            if memory.role == Role::Primary {
                memory.role = Role::Demoted;
            }
        }
    }

    /// Ends a restart that was accepted before this member had to stay stopped. It would wait forever, and block `reinit`.
    fn drop_impossible_restart(&mut self, actions: &mut Vec<Action>) {
        if let Some(PendingOperation::Restart { .. }) = self.memory.operation
            && let Some((ProblemKind::UpgradeKept | ProblemKind::UpgradeLeftBehind, _)) =
                self.upgrade_problem()
        {
            self.memory.operation = None;
            let (id, answer) = (self.restart_reply.take(), Answer::Failed);
            actions.extend(id.map(|id| Action::Reply { id, answer }));
        }
    }

    /// Returns when the rules of the upgrade need a pass that no event starts.
    pub(crate) fn next_upgrade_pass(&self, now: Moment) -> Option<Moment> {
        let record = self.view.as_ref()?.upgrade_record();
        match record.filter(|it| it.phase.is_undecided() && it.leader == self.local.name) {
            Some(_) => Some(now + POLL_INTERVAL),
            None => retry_at(&self.situation(None, now, Timestamp::UNIX_EPOCH)),
        }
    }

    /// Returns whether a restart or a reinitialization would interfere with an upgrade.
    pub(crate) fn is_upgrading(&self, replaces_data: bool) -> bool {
        let record = self.view.as_ref().and_then(|view| view.upgrade_record());
        let has_failed = self.memory.upgrade.phase.failure.is_some();
        let problem = self.upgrade_problem().map(|(kind, _)| kind);
        match self.server.upgrade.marker().map(|marker| marker.step) {
            _ if record.is_some_and(|record| record.phase.is_undecided()) => true,
            Some(UpgradeStep::Staged) => !(replaces_data && has_failed),
            Some(UpgradeStep::Exchanging) => true,
            _ => !replaces_data && problem == Some(ProblemKind::UpgradeLeftBehind),
        }
    }

    /// The outage counts from before the write, whose outcome may stay unknown.
    pub(crate) fn begin_upgrade_write(&mut self, record: &UpgradeRecord, now: Moment) {
        if record.phase == UpgradePhase::Converting {
            self.memory.upgrade.converting_since = Some((record.id.clone(), now));
        }
    }

    /// Returns the time limit of the task.
    pub(crate) fn begin_upgrade_task(&mut self, task: &UpgradeTask) -> Duration {
        self.memory.upgrade.task = Some(task.clone());
        match task {
            UpgradeTask::Prepare(_) => PREPARATION_TIMEOUT,
            UpgradeTask::Complete { .. } | UpgradeTask::CleanUp => COMPLETION_TIMEOUT,
        }
    }

    pub(crate) fn upgrade_task_done(
        &mut self,
        result: Result<Vec<String>, String>,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(task) = self.memory.upgrade.task.take() else {
            return;
        };
        // The task has changed the marker.
        self.passes.rerun_requested = true;
        self.passes.job_ended = true;
        let text = match &result {
            Ok(_) => format!("{}: done", task.name()),
            Err(error) => format!("could not {}: {error}", task.name()),
        };
        if result.is_err() {
            actions.push(Action::Log(LogLevel::Error, text.clone()));
        }
        self.record(JournalKind::Result, text, now, wall, actions);
        let phase = &mut self.memory.upgrade.phase;
        match task {
            UpgradeTask::Prepare(record) if phase.of != Some((record.id.clone(), record.phase)) => {
            }
            UpgradeTask::Prepare(_) => {
                phase.is_prepared = result.is_ok();
                phase.failure = result.err().map(|error| (error, now));
            }
            UpgradeTask::Complete { is_revert, .. } => {
                if is_revert == matches!(phase.of, Some((_, UpgradePhase::Reverted))) {
                    phase.completion = Some((result, now));
                }
            }
            UpgradeTask::CleanUp => phase.failure = result.err().map(|error| (error, now)),
        }
    }

    pub(crate) fn begin_upgrade_job(&mut self, job: &UpgradeJob) {
        if let UpgradeJob::Exchange { .. } = job {
            self.memory.state = State::Stopping;
        }
        self.memory.upgrade.may_resume |= !matches!(job, UpgradeJob::Stage { .. });
    }

    pub(crate) fn upgrade_job_done(&mut self, job: &UpgradeJob, report: JobReport, now: Moment) {
        let phase = &mut self.memory.upgrade.phase;
        if let UpgradeJob::Convert(record) | UpgradeJob::Stage { record, .. } = job
            && phase.of != Some((record.id.clone(), record.phase))
        {
            return;
        }
        let is_done = report == JobReport::Done;
        phase.failure = match report {
            JobReport::Failed(error) => Some((error, now)),
            _ => None,
        };
        if let UpgradeJob::Exchange { .. } = job {
            self.memory.state = State::Stopped;
            if is_done {
                self.forget_old_version();
            }
        }
    }

    /// Discards all timelines and WAL positions. The new version begins at timeline 1 again.
    fn forget_old_version(&mut self) {
        let record = self.view.as_ref().and_then(|view| view.upgrade_record());
        let is_standby = record.is_some_and(|record| record.leader != self.local.name);
        let memory = &mut self.memory;
        memory.last_timeline = None;
        memory.divergence.upgraded();
        memory.own_wal = Default::default();
        memory.follow = Default::default();
        memory.start = Default::default();
        memory.race.wal_moved = None;
        memory.promotion.checkpoint_done = None;
        memory.promotion.history_done = None;
        memory.promotion.archive_is_optional = None;
        memory.seal.followed = None;
        memory.seal.leader_timeline = None;
        memory.slots.as_primary = None;
        memory.slots.stuck.clear();
        memory.slots.findings = Default::default();
        memory.sync.names = None;
        memory.sync.position = None;
        memory.sync.confirmed.clear();
        if is_standby {
            // Every history of the new version begins with this data, so it needs no comparison.
            memory.start.copied = true;
            memory.divergence.copied();
            self.begins_copy();
        }
    }
}
