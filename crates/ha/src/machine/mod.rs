//! The HA loop as a state machine without I/O. It schedules passes and lease renewals, and tracks the running job.
//!
//! The caller must:
//!
//! 1. Perform the actions of one [`Machine::step`] in order, without waiting for each to finish. `primacy-leases` defines which
//!    writes to the store may overtake others.
//! 2. Report each result as an [`Event`]. An action that expects an answer must get one by its deadline, even if the outcome is unknown.
//! 3. Call `step` with [`Event::Tick`] no later than [`Machine::wake_at`].
//!
//! The lease is renewed on a timer, independently of the passes. If it is about to expire, the machine emits [`Action::KillNow`] regardless
//! of other work.

mod action;
mod callbacks;
mod check;
mod event;
mod journal;
mod journal_entry;
pub(crate) mod observation;
mod outcome;
mod pass;
mod publication;
mod rate_limiter;
mod state;
mod state_changes;
#[cfg(test)]
mod tests;

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::{GlobalConfig, TimingLimits};
use primacy_model::{Cluster, JournalKind, Observation, Process, State, Tags, Version};

use self::callbacks::Callbacks;
use self::state::{Heartbeat, LogState, Passes, Publication, StoreRead};
use crate::decision::{Job, LogLevel, Step};
use crate::failsafe::requests::PromiseRequests;
use crate::lease::deadlines::KILL_MARGIN;
use crate::lease::state::{FenceState, Lease};
use crate::member;
use crate::operation::state::Shutdown;
use crate::seal::SealRequest;
use crate::server::state::JobInFlight;
use crate::situation::{Local, Memory};
use crate::time::Moment;
pub use action::{Action, Answer, CallbackEvent, FenceOrder};
pub use event::{
    Comparison, Event, JobProgress, JobReport, OperatorRequest, PrimarySlots, RenewalResult,
    StepOutcome, StoreKey,
};
pub use journal_entry::JournalEntry;

/// Maximum age of the cluster view when the members have responded, for which they have two seconds. An older view is read again.
pub(crate) const RACE_VIEW_LIMIT: Duration = Duration::from_secs(4);

/// Delay after a failed step.
const RETRY: Duration = Duration::from_secs(1);
/// Delay after a failed renewal.
pub(crate) const RENEWAL_RETRY: Duration = Duration::from_millis(500);
/// Maximum consecutive steps. Reaching it means that two rules undo each other.
const STEPS_IN_A_ROW_MAX: u32 = 60;

/// The phase of the current pass.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Pass {
    /// Between passes.
    Idle,
    /// Waiting for the cluster and the server.
    Gathering { cluster: bool, server: bool },
    /// Waiting for the members.
    Asking,
    /// Waiting for a step.
    Acting(Step),
}

/// The state machine of one agent.
#[derive(Debug)]
pub struct Machine {
    pub(crate) local: Local,
    pub(crate) global: GlobalConfig,
    pub(crate) limits: TimingLimits,
    pub(crate) memory: Memory,
    pub(crate) lease: Lease,
    pub(crate) asking: PromiseRequests,
    pub(crate) view: Option<Cluster>,
    pub(crate) config_version: Option<Version>,
    /// The section `postgresql` of that version, which contains the recovery settings.
    postgresql_section: Option<serde_json::Value>,
    pub(crate) last_healthy: Option<Cluster>,
    pub(crate) server: Observation,
    pub(crate) observed_at: Moment,
    pub(crate) job: Option<JobInFlight>,
    pub(crate) pass: Pass,
    /// Members that wait for this one to seal.
    pub(crate) seal_requests: Vec<(u64, SealRequest)>,
    pub(crate) restart_reply: Option<u64>,
    pub(crate) was_paused: bool,
    /// The renewal of the lease, and the timers that follow it.
    pub(crate) heartbeat: Heartbeat,
    /// The last or pending read of the store.
    pub(crate) read: StoreRead,
    /// The timing of the HA loop, and what the current pass has collected.
    pub(crate) passes: Passes,
    /// What this member last wrote about itself.
    pub(crate) published: Publication,
    /// What was logged and recorded last, so that it is not repeated.
    pub(crate) log: LogState,
    pub(crate) callbacks: Callbacks,
}

impl Machine {
    /// Creates a machine that has observed nothing yet.
    pub fn new(local: Local, global: GlobalConfig, limits: TimingLimits, now: Moment) -> Self {
        Machine {
            local,
            global,
            limits,
            memory: Memory {
                began: now,
                ..Memory::default()
            },
            lease: Lease::None,
            asking: PromiseRequests::default(),
            view: None,
            config_version: None,
            postgresql_section: None,
            last_healthy: None,
            server: Observation::default(),
            observed_at: now,
            job: None,
            pass: Pass::Idle,
            seal_requests: Vec::new(),
            restart_reply: None,
            was_paused: false,
            heartbeat: Heartbeat {
                next_renewal: now,
                ..Heartbeat::default()
            },
            read: StoreRead {
                sent_at: now,
                received_at: now,
                ..StoreRead::default()
            },
            passes: Passes {
                rerun_requested: true,
                next: now,
                next_regular: now,
                observing_since: now,
                acting_since: now,
                ..Passes::default()
            },
            published: Publication {
                at: now,
                ..Publication::default()
            },
            log: LogState::default(),
            callbacks: Callbacks::default(),
        }
    }

    /// Processes an event and returns the actions to perform. Never blocks or fails.
    pub fn step(&mut self, event: Event, now: Moment, wall: Timestamp) -> Vec<Action> {
        let mut actions = Vec::new();
        let lease = self.lease;
        self.take(event, now, wall, &mut actions);
        self.note_false_alarm(now, wall, &mut actions);
        self.keep_lease(now, wall, &mut actions);
        self.record_changes(now, wall, &mut actions);
        self.set_fence(now, &mut actions);
        self.keep_watchdog(now, &mut actions);
        self.announce(now, &mut actions);
        if self.pass == Pass::Idle && (self.passes.rerun_requested || now >= self.passes.next) {
            self.begin_pass(now, &mut actions);
        }
        self.check(lease, now, &actions);
        actions
    }

    /// Returns the latest time for the next [`Event::Tick`]. `None` means that a pass is waiting for an answer, which arrives by its
    /// deadline.
    pub fn wake_at(&self) -> Option<Moment> {
        let pass = (self.pass == Pass::Idle).then_some(self.passes.next);
        let lease = match self.lease {
            Lease::Held { until, .. } if self.heartbeat.renewing => Some(until - KILL_MARGIN),
            Lease::Held { until, .. } => Some(self.heartbeat.next_renewal.min(until - KILL_MARGIN)),
            Lease::None => None,
        };
        let due = pass.into_iter().chain(lease);
        due.chain(self.failsafe_due()).min()
    }

    /// Returns the cluster-wide configuration that is in effect.
    pub fn global(&self) -> &GlobalConfig {
        &self.global
    }

    pub fn site(&self) -> Option<&str> {
        self.local.site.as_deref()
    }

    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// The tags that are published.
    pub fn effective_tags(&self) -> Tags {
        member::tags(&self.local, &self.memory)
    }

    /// Returns this member's lease on the leader key.
    pub fn lease(&self) -> Lease {
        self.lease
    }

    /// The last view of the cluster, and when it was read. `None` after a read that failed.
    pub fn view(&self) -> Option<(&Cluster, Moment)> {
        self.view.as_ref().map(|view| (view, self.read.received_at))
    }

    /// Returns the last observation and its time.
    pub fn server(&self) -> (&Observation, Moment) {
        (&self.server, self.observed_at)
    }

    pub fn job(&self) -> Option<&JobInFlight> {
        self.job.as_ref()
    }

    /// When the next regular pass is due.
    pub fn next_regular_pass(&self) -> Moment {
        self.passes.next_regular
    }

    /// Returns the summary of the last pass.
    pub fn outcome(&self) -> &str {
        &self.log.outcome
    }

    fn take(&mut self, event: Event, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        match event {
            Event::Tick => {}
            Event::ClusterRead(result) => {
                self.read.is_pending = false;
                self.read.is_cached = false;
                self.cluster_read(result, now, actions);
            }
            Event::ClusterFollowed(cluster) => {
                self.remember_view(&cluster);
                self.note_management(&cluster);
                self.view = Some(cluster);
                self.has_view(now);
            }
            Event::ClusterUnchanged => self.has_view(now),
            Event::Observed { sent, .. } if sent < self.passes.observing_since => {}
            Event::Observed { observation, .. } => {
                // An observation that began before a job ended could show the state from before the job.
                if !self.passes.job_ended {
                    self.absorb(*observation, now);
                }
                if let Pass::Gathering { server, .. } = &mut self.pass {
                    *server = true;
                }
            }
            Event::PeersAnswered(_)
            | Event::ServersAnswered(_)
            | Event::PulsesAnswered(_)
            | Event::SealsAnswered(_)
                if self.pass == Pass::Asking && !self.answers_are_current(now) =>
            {
                // The server has changed, or another member may have led meanwhile, for example while this host was suspended. The WAL
                // positions in the view and in the reports are then stale.
                self.restart_pass();
            }
            Event::PeersAnswered(peers) => {
                if self.pass == Pass::Asking {
                    self.passes.peers = Some(peers);
                    self.decide(now, wall, actions);
                }
            }
            Event::ServersAnswered(primaries) => {
                if self.pass == Pass::Asking {
                    self.memory.race.unmanaged_primary = primaries.first().cloned();
                    self.passes.answers.primaries = Some(primaries);
                    self.decide(now, wall, actions);
                }
            }
            Event::PulsesAnswered(pulses) => {
                if self.pass == Pass::Asking {
                    self.passes.answers.pulses = Some(pulses);
                    self.decide(now, wall, actions);
                }
            }
            Event::SealsAnswered(seals) => {
                if self.pass == Pass::Asking {
                    self.passes.answers.seals = Some(seals);
                    self.decide(now, wall, actions);
                }
            }
            Event::SitesAnswered(reports) => self.sites_answered(reports, now),
            Event::LeaderSilent(silence) => self.leader_silent(silence, now, wall, actions),
            Event::LeaderResponds => self.leader_responds(now, wall, actions),
            Event::SealAsked { id, request } => self.asked_to_seal(id, request, now, wall, actions),
            Event::Renewed { sent, result } => self.renewed(sent, result, now, wall, actions),
            Event::LeaseLimited(limit) => self.limit_lease(limit, now, actions),
            Event::FailsafeAnswered { sent, answers } => {
                self.members_answered(sent, &answers, now, wall, actions);
            }
            Event::FailsafeAsked { id, leader } => {
                self.asked_for_promise(id, leader, now, wall, actions);
            }
            Event::StepDone(outcome) => {
                if let Pass::Acting(step) = std::mem::replace(&mut self.pass, Pass::Idle) {
                    self.record_step(&step, &outcome, now, wall, actions);
                    self.step_done(step, outcome, now, actions);
                }
            }
            Event::CheckpointDone(result) => {
                self.memory.promotion.checkpoint_running = false;
                match result {
                    Ok(()) => {
                        self.memory.promotion.checkpoint_done =
                            self.server.wal.as_ref().and_then(|wal| wal.timeline);
                        self.passes.rerun_requested = true;
                    }
                    Err(reason) => actions.push(Action::Log(
                        LogLevel::Warning,
                        format!("CHECKPOINT after the promotion failed: {reason}"),
                    )),
                }
            }
            Event::LogicalSlotsChanged {
                database,
                failed,
                stuck,
            } => self.logical_slots_changed(database, failed, stuck, now, actions),
            Event::LogicalSlotsCompared(result) => self.logical_slots_compared(result, actions),
            Event::UpgradeTaskDone(result) => self.upgrade_task_done(result, now, wall, actions),
            Event::JobProgress(progress) => {
                if let Some(job) = &mut self.job {
                    match progress {
                        JobProgress::Spawned(identity) => {
                            if job.job == Job::Bootstrap {
                                self.memory.state = match self.memory.state {
                                    State::RunningCustomBootstrap => {
                                        State::StartingAfterCustomBootstrap
                                    }
                                    _ => State::Starting,
                                };
                            }
                            self.saw_process(Process::Running(identity));
                            self.passes.rerun_requested = true;
                            if self.restarts_primary() && !self.may_start_primary(now) {
                                actions.push(Action::KillNow);
                            }
                        }
                        JobProgress::ShutdownCheckpoint(wal) => {
                            job.final_wal = Some(wal);
                            self.passes.rerun_requested = true;
                        }
                        JobProgress::NoBackends => job.no_backends = true,
                        JobProgress::Text(text) => job.progress = Some(text),
                    }
                }
            }
            Event::JobDone(report) => {
                self.record_job(&report, now, wall, actions);
                let unentitled = self.restarts_primary() && !self.may_start_primary(now);
                self.job_done(report, now, actions);
                if unentitled && self.server.process.is_alive() {
                    actions.push(Action::KillNow);
                }
            }
            Event::PostmasterChanged => self.passes.rerun_requested = true,
            Event::StandbyDisconnected { held_up_commits } => {
                if held_up_commits {
                    self.log.recorded.commits_waited_at = Some(now);
                }
                self.passes.rerun_requested = true
            }
            Event::Doubted(is_doubted) => self.note_doubt(is_doubted, now, wall, actions),
            Event::Fence(state) => {
                let text = match state {
                    FenceState::Fired => Some("the fence killed PostgreSQL: the lease had ended"),
                    FenceState::Failed => Some("the fence cannot be started or armed"),
                    FenceState::Armed | FenceState::Disarmed => None,
                };
                if let Some(text) = text {
                    self.record(JournalKind::Event, text.into(), now, wall, actions);
                }
                self.memory.fence = state;
                self.passes.rerun_requested = true;
            }
            Event::StoreChanged(key) => {
                self.read.leader_changed |= matches!(key, StoreKey::Leader(_));
                self.passes.rerun_requested |= self.concerns_me(&key);
            }
            Event::Configured(local) => {
                self.local = *local;
                if !self.global.pause {
                    self.memory.divergence.reconfigured();
                }
                self.memory.follow.configured = None;
                self.passes.rerun_requested = true;
            }
            Event::PendingRestart {
                postmaster,
                pending,
            } => {
                if postmaster == self.server.process.postmaster() {
                    self.memory.pending_restart = pending;
                }
            }
            Event::Operator(request) => {
                self.record_request(&request, now, wall, actions);
                self.operator(request, actions);
            }
            Event::Terminate => {
                let text = "the agent received a shutdown request".to_owned();
                self.record(JournalKind::Event, text, now, wall, actions);
                self.memory.shutdown.get_or_insert(Shutdown {
                    since: now,
                    has_stopped: false,
                    final_wal: None,
                    stop_failed: false,
                    leave_server: None,
                });
                self.passes.rerun_requested = true;
            }
        }
        if self.pass
            == (Pass::Gathering {
                cluster: true,
                server: true,
            })
        {
            // The view or the observation may predate the last step or job.
            match self.passes.job_ended || self.passes.acting_since > self.read.sent_at {
                true => self.restart_pass(),
                false => self.decide(now, wall, actions),
            }
        }
    }
}
