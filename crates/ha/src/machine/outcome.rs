//! Applies the results of steps and jobs.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::{Process, Role, State};

use super::pass::is_safe_on_cached_view;
use super::{Action, Answer, JobReport, Machine, StepOutcome};
use crate::bootstrap::state::BootstrapPhase;
use crate::decision::{
    DemotionMode, Exit, Job, LocalStep, LogLevel, Step, StopReason, StoreStep, Upstream,
};
use crate::lease::state::Lease;
use crate::operation::state::PendingOperation;
use crate::server::state::JobInFlight;
use crate::switchover::catch_up::Postponements;
use crate::time::Moment;
use crate::{bootstrap, promotion, replication, server};

/// Time between two log lines about a step that fails in the same way every second.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(600);

impl Machine {
    pub(crate) fn step_done(
        &mut self,
        step: Step,
        outcome: StepOutcome,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        let woken = std::mem::replace(&mut self.passes.rerun_requested, true);
        if let StepOutcome::Failed(reason) = &outcome {
            let text = format!("{step} failed: {reason}");
            let last = self.log.last_failure.as_ref();
            if last.is_none_or(|(last, at)| *last != text || now.since(*at) >= FAILURE_LOG_INTERVAL)
            {
                self.log.last_failure = Some((text.clone(), now));
                actions.push(Action::Log(LogLevel::Warning, text));
            }
            // These two steps are retried later, but the rules must decide immediately how to continue without them.
            if !matches!(
                step,
                Step::Local(
                    LocalStep::ActivateWatchdog { .. } | LocalStep::SetSynchronousStandbyNames(_)
                )
            ) {
                self.retry_later(now);
                // The pass does not reach its end, and the step may fail for longer than the member key lasts.
                if matches!(step, Step::Local(_)) && self.view.is_some() {
                    self.publish_member(now, actions);
                }
            }
        }
        let done = outcome == StepOutcome::Done;
        self.log.last_failure.take_if(|_| done);
        if done && let Step::Store(StoreStep::WriteSync(sync)) = &step {
            self.amend_view(sync);
        }
        if matches!(step, Step::Store(StoreStep::WriteSync(_))) && outcome != StepOutcome::Refused {
            self.memory.seal.may_claim_sync = false;
        }
        if done
            && matches!(
                step,
                Step::Local(
                    LocalStep::Seal(_)
                        | LocalStep::CopyWal { .. }
                        | LocalStep::SetSynchronousStandbyNames(_)
                )
            )
        {
            // These steps do not change the store.
            self.passes.acting_since = self.read.sent_at;
        }
        match step {
            Step::Store(StoreStep::TakeOver(_)) if matches!(outcome, StepOutcome::Failed(_)) => {
                self.heartbeat.acquisition_unverified = true;
                self.memory.seal.takeover_outcome_unknown = true;
            }
            Step::Store(StoreStep::AcquireLeader { .. })
                if matches!(outcome, StepOutcome::Failed(_)) =>
            {
                self.heartbeat.acquisition_unverified = true;
                self.memory.race.acquisition_outcome_unknown = true;
            }
            Step::Store(StoreStep::AcquireLeader { .. } | StoreStep::TakeOver(_)) if done => {
                self.memory.race.acquisition_outcome_unknown = false;
                self.memory.seal.takeover_outcome_unknown = false;
                let taken_over = matches!(step, Step::Store(StoreStep::TakeOver(_)));
                let sync = self.view.as_ref().map(|view| &view.sync);
                self.memory.seal.may_claim_sync =
                    !taken_over && sync.is_none_or(|sync| !sync.has_leader(&self.local.name));
                self.memory.seal.counts.takeovers += u64::from(taken_over);
                self.leave_failsafe();
                // Counted from before the lease was granted.
                let sent = self.passes.acting_since;
                self.lease = Lease::Held {
                    until: self.lease_end(sent),
                    failing_since: None,
                };
                self.heartbeat.next_renewal = sent + self.global.loop_wait;
                self.heartbeat.renewing = false;
                self.memory.bootstrapping = None;
                self.memory.demotion = None;
                self.memory.slots.seen.clear();
                self.memory.slots.expired.clear();
                // The takeover has written /sync, so an earlier write can no longer apply.
                self.memory.sync.write_outcome_unknown = !taken_over;
                self.published.status = None;
            }
            Step::Store(StoreStep::WriteSync(_) | StoreStep::DeleteSync(_)) => match outcome {
                StepOutcome::Done => self.memory.sync.write_outcome_unknown = false,
                StepOutcome::Failed(_) => self.memory.sync.write_outcome_unknown = true,
                _ => {}
            },
            Step::Store(StoreStep::ReleaseLeader { .. }) => {
                if let Some(demotion) = &mut self.memory.demotion
                    && done
                {
                    demotion.released_at = Some(now);
                }
                self.published.member = None;
            }
            Step::Store(StoreStep::ClaimInitialize) if done => {
                self.memory.bootstrapping = Some(BootstrapPhase::Pending);
                self.start_job(bootstrap::first_job(&self.global), now, actions);
            }
            Step::Store(StoreStep::ClaimInitialize) if outcome == StepOutcome::Refused => {
                self.retry_later(now)
            }
            Step::Store(StoreStep::WriteInitialize { .. })
                if outcome == StepOutcome::Refused && self.memory.bootstrapping.is_some() =>
            {
                // Another member is creating the cluster, or has created it.
                self.memory.bootstrapping = Some(BootstrapPhase::Failed);
            }
            Step::Local(LocalStep::ForgetBootstrap) if done => self.memory.bootstrapping = None,
            Step::Store(StoreStep::CancelBootstrap) => {
                let reason = "failed to bootstrap the cluster; the log above says why".to_owned();
                actions.push(Action::Exit(Exit { code: 1, reason }));
            }
            Step::Local(LocalStep::SetSynchronousStandbyNames(value)) => {
                // After a failure, the new value may still take effect.
                self.memory.sync.effective_names = done.then(|| value.clone().unwrap_or_default());
                self.memory.sync.names_failed_at = (!done).then_some(now);
                let wal = self.server.wal.as_ref();
                self.memory.sync.names_prevent_promotion = !done
                    && self.global.synchronous_mode_strict
                    && wal.is_some_and(|wal| !wal.is_primary());
                if done {
                    self.memory.sync.managed = value;
                }
            }
            // Delay the retry after any failure, so that other work can proceed.
            Step::Local(LocalStep::ChangeSlots(_)) => {
                self.memory.slots.retry_at = (!done).then(|| now + self.global.loop_wait);
                if done && is_safe_on_cached_view(&step) {
                    // The next pass starts immediately and may also use the cached view.
                    self.passes.rerun_requested = woken;
                    self.passes.next = now;
                }
            }
            Step::Local(LocalStep::WriteHistory(timeline)) => {
                self.memory.promotion.history_done = done.then_some(timeline);
                self.memory.promotion.history_failed_at = (!done).then_some(now);
            }
            Step::Local(LocalStep::Reconnect) => self.memory.follow.reconnected_at = Some(now),
            Step::Local(LocalStep::RepairFiles(_)) => {
                self.memory.start.files_repaired_at = Some(now)
            }
            Step::Local(LocalStep::HastenStop(server)) if done => {
                self.memory.start.hastened = Some(server)
            }
            Step::Local(LocalStep::LeaveReadOnly) => self.memory.start.left_read_only = true,
            Step::Local(LocalStep::Seal(version)) => {
                if let Some(seal) = &mut self.memory.seal.promise {
                    seal.is_effective = done && seal.version == version;
                }
            }
            Step::Local(LocalStep::CopyWal { .. }) => {
                if let Some(seal) = &mut self.memory.seal.promise {
                    (seal.is_effective, seal.has_copied) = (done, true);
                }
            }
            Step::Local(LocalStep::ActivateWatchdog { .. }) => {
                self.watchdog_activated(&outcome, now)
            }
            Step::Local(LocalStep::Follow(upstream)) => match outcome {
                StepOutcome::Done => {
                    self.memory.follow.needs_restart = None;
                    if let Process::Running(identity) = self.server.process {
                        self.memory.follow.configured = Some((upstream, identity));
                    }
                }
                StepOutcome::NeedsRestart => self.memory.follow.needs_restart = Some(upstream),
                // The next reload may still apply the change.
                _ => self.memory.follow.configured = None,
            },
            _ => {}
        }
    }

    pub(crate) fn start_job(&mut self, job: Job, now: Moment, actions: &mut Vec<Action>) {
        let as_primary = matches!(
            job,
            Job::StartPrimary { .. } | Job::Restart { upstream: None, .. }
        );
        if as_primary
            && self.memory.sync.managed.is_none()
            && let Some(cluster) = self.view.as_ref().or(self.last_healthy.as_ref())
            && (self.global.synchronous_mode != SynchronousMode::Off || cluster.sync.is_active())
        {
            // A previous agent set the names. Configuration files without them would allow unreplicated commits.
            let names = replication::names_by_sync(&self.global, &self.local.name, cluster);
            self.memory.sync.managed = Some(names);
        }
        let is_optional = match job {
            Job::Restart { .. } => matches!(
                self.memory.operation,
                Some(PendingOperation::Restart { .. })
            ),
            Job::Stop {
                reason: StopReason::Demotion(DemotionMode::Graceful),
                ..
            } => self
                .memory
                .catch_up
                .as_ref()
                .is_some_and(|it| it.may_postpone),
            _ => false,
        };
        // The options do not depend on the time of day.
        let start_options =
            server::start_options(&self.situation(None, now, Timestamp::UNIX_EPOCH));
        let memory = &mut self.memory;
        match &job {
            Job::Bootstrap => {
                memory.state = match self.local.custom_bootstrap {
                    true => State::RunningCustomBootstrap,
                    false => State::InitializingNewCluster,
                };
            }
            Job::BootstrapStandbyLeader { .. } => memory.state = State::CreatingReplica,
            Job::CreateReplica { .. } => {
                memory.state = State::CreatingReplica;
                if matches!(
                    memory.operation,
                    Some(PendingOperation::Reinitialize { .. })
                ) {
                    memory.operation = None;
                }
                self.begins_copy();
            }
            Job::Start { .. } | Job::StartPrimary { .. } => {
                memory.state = State::Starting;
                memory.pending_restart = None;
                memory.upgrade.may_resume = false;
            }
            Job::CopyLogicalSlots { .. } => memory.state = State::Restarting,
            Job::Restart { .. } => {
                memory.state = State::Restarting;
                memory.start.timeout = match memory.operation {
                    Some(PendingOperation::Restart { timeout }) => timeout,
                    _ => None,
                };
                memory.operation = None;
                memory.follow.needs_restart = None;
            }
            Job::Stop { reason, .. } => {
                memory.state = State::Stopping;
                memory.upgrade.may_resume = *reason == StopReason::Upgrade;
                if let StopReason::Demotion(mode) = *reason {
                    self.begin_demotion(mode);
                }
            }
            Job::Rewind { .. } => memory.state = State::Stopping,
            Job::Promote => {
                self.note_promotion();
                self.warn_of_unready_slots(actions);
            }
            Job::Upgrade(job) => self.begin_upgrade_job(job),
            Job::PostBootstrap | Job::CrashRecovery | Job::CheckDivergence { .. } => {}
        }
        self.job = Some(JobInFlight {
            job: job.clone(),
            since: now,
            is_optional,
            start_options,
            cancelling: false,
            is_withdrawn: false,
            no_backends: false,
            final_wal: None,
            progress: None,
        });
        actions.push(Action::StartJob(job));
    }

    pub(crate) fn job_done(&mut self, report: JobReport, now: Moment, actions: &mut Vec<Action>) {
        let Some(JobInFlight {
            job, is_withdrawn, ..
        }) = self.job.take()
        else {
            return;
        };
        self.passes.rerun_requested = true;
        self.passes.job_ended = true;
        self.callbacks.note_report(&job, &report);
        if let JobReport::Failed(reason) | JobReport::RestartRefused(reason) = &report {
            actions.push(Action::Log(
                LogLevel::Error,
                format!("{} failed: {reason}", job.name()),
            ));
        }
        let has_unverified_source = self.has_unverified_source(&job);
        match job {
            Job::Bootstrap | Job::PostBootstrap => {
                let done = matches!(report, JobReport::Done | JobReport::Started { .. });
                if !done {
                    self.memory.bootstrapping = Some(BootstrapPhase::Failed);
                    // The state shows which phase failed.
                    self.memory.state = match self.memory.state {
                        State::InitializingNewCluster => State::InitdbFailed,
                        State::RunningCustomBootstrap => State::CustomBootstrapFailed,
                        State::Starting | State::StartingAfterCustomBootstrap => State::StartFailed,
                        other => other,
                    };
                } else if job == Job::PostBootstrap {
                    self.memory.bootstrapping = Some(BootstrapPhase::Succeeded);
                }
            }
            Job::BootstrapStandbyLeader { .. } => {
                // Roles and databases come from the remote cluster, so no post-bootstrap job follows.
                let copied = matches!(report, JobReport::Started { .. });
                self.memory.bootstrapping = Some(if copied {
                    BootstrapPhase::Succeeded
                } else {
                    BootstrapPhase::Failed
                });
                self.memory.divergence.copied();
            }
            Job::CreateReplica { .. } => {
                self.memory.state = State::Stopped;
                self.memory.start.crash_recovery_tried = false;
                self.memory.start.failed_at = None;
                if report == JobReport::Done {
                    self.memory.start.copied = true;
                    self.memory.divergence.copied();
                    self.memory.role = Role::Replica;
                } else {
                    self.memory.divergence.copy_failed();
                    self.retry_later(now);
                }
            }
            Job::Start { .. } | Job::StartPrimary { .. } | Job::Restart { .. } => {
                self.started(&job, report, now, actions);
            }
            Job::CopyLogicalSlots { .. } => self.slots_copied(&job, report, now, actions),
            Job::Upgrade(job) => self.upgrade_job_done(&job, report, now),
            Job::CrashRecovery => self.memory.start.crash_recovery_tried = true,
            Job::CheckDivergence { .. } => self.compared(report, now),
            Job::Rewind { .. } => {
                self.memory.state = State::Stopped;
                match report {
                    JobReport::Done => self.memory.divergence.rewound(),
                    JobReport::OtherSystem(_) => self.compared(report, now),
                    JobReport::RewindLater(reason) => {
                        self.memory.divergence.rewind_postponed();
                        actions.push(Action::Log(LogLevel::Info, reason));
                        self.retry_later(now);
                    }
                    JobReport::RewindFailed(reason) => {
                        actions.push(Action::Log(
                            LogLevel::Error,
                            format!("pg_rewind failed: {reason}"),
                        ));
                        self.memory.divergence.rewind_failed();
                    }
                    _ => self.retry_later(now),
                }
            }
            Job::Promote => match report {
                JobReport::Done => {
                    self.memory.promotion.attempts += 1;
                    self.memory.role = Role::Promoted;
                    self.memory.divergence.promoted();
                }
                JobReport::PrePromoteFailed => {
                    self.memory.promotion.pre_promote_failed_at = Some(now)
                }
                JobReport::Failed(_) => {
                    self.memory.promotion.attempts += 1;
                    self.retry_later(now);
                }
                _ => self.retry_later(now),
            },
            Job::Stop { .. } if report == JobReport::StopPostponed => {
                self.stop_postponed(is_withdrawn)
            }
            Job::Stop { reason, .. } => {
                self.stopped(reason, report, now, actions);
                self.report_last_position(&job, actions);
            }
        }
        if has_unverified_source {
            self.memory.divergence.cluster_demoted();
        }
    }

    pub(crate) fn started(
        &mut self,
        job: &Job,
        report: JobReport,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        let restart = matches!(job, Job::Restart { .. });
        self.memory.sync_withdrawn_at = None;
        let answer = match report {
            JobReport::Started {
                ready,
                pending_restart,
            } => {
                if pending_restart.is_some() {
                    self.memory.pending_restart = pending_restart;
                }
                self.memory.start.failed_at = None;
                self.memory.state = if ready {
                    State::Running
                } else {
                    State::Starting
                };
                self.memory.demotion = None;
                self.memory.follow.configured = None;
                self.memory.divergence.started(ready);
                match job {
                    Job::StartPrimary { .. } => self.memory.role = Role::Primary,
                    Job::Start {
                        upstream: Upstream::Remote(_),
                    } if self.leads_standby_cluster() => self.memory.role = Role::StandbyLeader,
                    Job::Start { .. } => self.memory.role = Role::Replica,
                    _ => {}
                }
                if ready {
                    Answer::Done
                } else {
                    Answer::TimedOut
                }
            }
            JobReport::RestartRefused(_) => {
                self.memory.state = State::Running;
                Answer::Failed
            }
            _ => {
                self.lost_by_a_failed_start();
                self.memory.start.failed_at = Some(now);
                self.memory.state = if restart {
                    State::RestartFailed
                } else {
                    State::StartFailed
                };
                Answer::Failed
            }
        };
        if restart && let Some(id) = self.restart_reply.take() {
            actions.push(Action::Reply { id, answer });
        }
    }

    /// Continues as the primary, unless the loss of the lease has begun another demotion meanwhile.
    fn stop_postponed(&mut self, is_withdrawn: bool) {
        let memory = &mut self.memory;
        if memory
            .demotion
            .take_if(|it| it.mode == DemotionMode::Graceful)
            .is_some()
        {
            memory.state = State::Running;
        }
        memory.catch_up = None;
        let request = self.view.as_ref().and_then(|it| it.failover.as_ref());
        if let Some(request) = request.filter(|_| !is_withdrawn) {
            memory.postponements = Some(Postponements {
                request: request.version,
                count: Postponements::of(memory, request) + 1,
            });
        }
    }

    pub(crate) fn stopped(
        &mut self,
        reason: StopReason,
        report: JobReport,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        let JobReport::Stopped { final_wal } = report else {
            self.memory.state = State::StopFailed;
            // A leader keeps its lock until the server has stopped. A kill needs no file.
            let must_end = matches!(
                reason,
                StopReason::Demotion(_) | StopReason::StaleData | StopReason::ForeignStart
            );
            if must_end && matches!(report, JobReport::Failed(_)) {
                actions.push(Action::KillNow);
            }
            if let Some(shutdown) = &mut self.memory.shutdown {
                shutdown.stop_failed =
                    reason == StopReason::Shutdown && report != JobReport::Cancelled;
            }
            self.retry_later(now);
            return;
        };
        self.memory.state = State::Stopped;
        match reason {
            StopReason::Demotion(mode) => {
                self.memory.role = Role::Demoted;
                // If this member wins the next race too, it tries once more.
                let attempts = &mut self.memory.promotion.attempts;
                *attempts = (*attempts).min(promotion::MAX_ATTEMPTS - 1);
                if let Some(demotion) = &mut self.memory.demotion {
                    demotion.stopped = true;
                    demotion.final_wal = final_wal;
                    if !mode.releases() {
                        demotion.released_at = Some(now);
                    }
                }
                if mode == DemotionMode::ImmediateNoLock || mode == DemotionMode::Offline {
                    self.lease = Lease::None;
                    self.leave_failsafe();
                }
            }
            StopReason::Shutdown => {
                if let Some(shutdown) = &mut self.memory.shutdown {
                    shutdown.has_stopped = true;
                    shutdown.final_wal = final_wal;
                }
            }
            StopReason::StaleData | StopReason::ForeignStart | StopReason::Upgrade => {}
        }
    }
}
