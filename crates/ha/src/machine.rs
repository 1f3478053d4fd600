//! The loop as a machine without I/O: it owns the rhythm, the heartbeat and its deadlines, the job in flight
//! and what must be looked at again.
//!
//! The caller's duties, in this order:
//!
//! 1. Perform the actions of one [`Machine::step`] in their order, each without waiting for the one before,
//!    except that a write to the store must not overtake an earlier one of the same step.
//! 2. Report what came of each through an [`Event`]. Every action that has an answer must get one, by its
//!    deadline, also when the answer is that nobody knows.
//! 3. Call `step` with [`Event::Tick`] at the latest at [`Machine::wake_at`].
//!
//! The lease is kept apart from the passes: it is renewed by the clock, whatever a pass waits for. When its
//! deadline comes near without a renewal, [`Action::KillNow`] is emitted, whatever else is going on.

mod action;
mod callbacks;
mod event;
mod failsafe;
mod happenings;
mod journal;
mod lease;
mod operator;
mod outcome;
mod pass;
mod publication;
mod schedule;
mod seal;
mod sight;
mod slots;
mod standby_cluster;
mod watchdog;

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::{GlobalConfig, TimingLimits};
use primacy_model::{
    Cluster, JournalKind, MemberData, Observation, Process, State, Status, Tags, Version,
};

use crate::decision::{Job, Step};
use crate::member;
use crate::seal::{SealAnswers, SealRequest};
use crate::situation::{FenceState, JobInFlight, Lease, Local, Memory, Peers, Shutdown};
use crate::time::Moment;

pub use action::{Action, Answer, CallbackEvent, FenceOrder, LogLevel};
pub use event::{
    Event, JobProgress, JobReport, OperatorRequest, PrimarySlots, RenewalResult, StepOutcome,
    StoreKey,
};
pub use journal::JournalEntry;

/// Members have two seconds to answer. A view of the cluster that is older than this when they have is read again.
const RACE_VIEW_LIMIT: Duration = Duration::from_secs(4);

/// After a step that could not be performed.
const RETRY: Duration = Duration::from_secs(1);
/// Between two tries to renew a lease.
const RENEWAL_RETRY: Duration = Duration::from_millis(500);
/// So long before the lease's deadline a server that may still accept writes is killed: SIGKILL of its
/// processes takes milliseconds, the rest is for a scheduler under load.
const FENCE_MARGIN: Duration = Duration::from_millis(500);
/// So many steps in one row are more than any situation needs: something does not come to rest.
const STEPS_IN_A_ROW_MAX: u32 = 60;

/// Where a pass is.
#[derive(Clone, Debug, PartialEq)]
enum Pass {
    /// Between passes.
    Idle,
    /// Waiting for the cluster and the server.
    Gathering { cluster: bool, server: bool },
    /// Waiting for the members.
    Asking,
    /// Waiting for a step.
    Acting(Step),
}

/// The machine.
#[derive(Debug)]
pub struct Machine {
    local: Local,
    global: GlobalConfig,
    limits: TimingLimits,
    memory: Memory,
    lease: Lease,
    renewing: bool,
    /// The time to live that the request under way asked for; the configuration may change meanwhile.
    requested_ttl: Duration,
    next_renewal: Moment,
    asking: failsafe::Asking,
    /// The lock was taken again then, after it had lapsed while the members kept their promises.
    regained_at: Option<Moment>,
    /// This member asked for the lock, and no view since then has told what came of it.
    acquisition_in_doubt: bool,
    /// What the fence was told; `None`: nothing yet, so that it may hold the deadline of an agent before this one.
    fence: Option<FenceOrder>,
    /// The end of the lease that the watchdog was last pinged for.
    watched_until: Option<Moment>,
    view: Option<Cluster>,
    view_at: Moment,
    config_version: Option<Version>,
    last_healthy: Option<Cluster>,
    server: Observation,
    observed_at: Moment,
    job: Option<JobInFlight>,
    pass: Pass,
    /// The view was asked for, and there is no answer yet. A pass that ends before leaves it to the next: of two reads
    /// nobody could tell which is answered, nor from when a view is.
    reading: bool,
    /// When the view of the pass under way was asked for.
    gathering_since: Moment,
    /// The leader key changed since then.
    leader_changed: bool,
    /// When the pass under way asked for a look at the server. One that began earlier is none of it.
    looking_since: Moment,
    /// A job ended since then: what that pass sees of the server may be from before.
    job_ended: bool,
    /// The view of the pass under way is an earlier one that is said to hold: enough to find that there is nothing to
    /// do, and nothing is done on it.
    view_is_earlier: bool,
    /// When the step under way was handed out.
    acting_since: Moment,
    /// A loop began, and what it came to was not logged yet: one line per loop, whatever steps it takes.
    line_due: bool,
    peers: Option<Peers>,
    answers: SealAnswers,
    /// Members that wait for this one to seal.
    seal_requests: Vec<(u64, SealRequest)>,
    /// Something happened that this pass may not have seen.
    again: bool,
    next_pass: Moment,
    next_regular_pass: Moment,
    steps_in_a_row: u32,
    /// The leader and its timeline that the local WAL was last found fit for.
    compared_with: Option<sight::LeaderKey>,
    /// When that was, or when it last streamed from there.
    compared_at: Option<Moment>,
    published: Option<MemberData>,
    published_at: Moment,
    status: Option<Status>,
    outcome: String,
    /// The last pass without a step that was logged.
    logged: String,
    /// What else the log has of the last pass.
    said: Vec<(LogLevel, String)>,
    rations: journal::Rations,
    seen: happenings::Seen,
    restart_reply: Option<u64>,
    /// A callback has been called since this process began.
    has_called_back: bool,
    /// This agent made the standby cluster.
    made_standby_cluster: bool,
    /// A server was started and was not ready then.
    call_when_ready: Option<CallbackEvent>,
    was_paused: bool,
    /// What is wrong with the names of slots, as last told.
    slot_problems: Vec<String>,
    /// The failure of a step that was logged last, and when.
    last_failure: Option<(String, Moment)>,
}

impl Machine {
    /// A machine that knows nothing yet.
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
            renewing: false,
            requested_ttl: Duration::ZERO,
            next_renewal: now,
            asking: failsafe::Asking::default(),
            regained_at: None,
            acquisition_in_doubt: false,
            fence: None,
            watched_until: None,
            view: None,
            view_at: now,
            config_version: None,
            last_healthy: None,
            server: Observation::default(),
            observed_at: now,
            job: None,
            pass: Pass::Idle,
            reading: false,
            gathering_since: now,
            leader_changed: false,
            looking_since: now,
            job_ended: false,
            view_is_earlier: false,
            acting_since: now,
            line_due: false,
            peers: None,
            answers: SealAnswers::default(),
            seal_requests: Vec::new(),
            again: true,
            next_pass: now,
            next_regular_pass: now,
            steps_in_a_row: 0,
            compared_with: None,
            compared_at: None,
            published: None,
            published_at: now,
            status: None,
            outcome: String::new(),
            logged: String::new(),
            said: Vec::new(),
            rations: journal::Rations::default(),
            seen: happenings::Seen::default(),
            restart_reply: None,
            has_called_back: false,
            made_standby_cluster: false,
            call_when_ready: None,
            was_paused: false,
            slot_problems: Vec::new(),
            last_failure: None,
        }
    }

    /// Takes an event, returns what to do. Never blocks, never fails.
    pub fn step(&mut self, event: Event, now: Moment, wall: Timestamp) -> Vec<Action> {
        let mut actions = Vec::new();
        self.take(event, now, wall, &mut actions);
        let calls = |action: &Action| matches!(action, Action::Callback(..));
        self.has_called_back |= actions.iter().any(calls);
        self.keep_lease(now, wall, &mut actions);
        self.tell_changes(now, wall, &mut actions);
        self.set_fence(now, &mut actions);
        self.keep_watchdog(now, &mut actions);
        if self.pass == Pass::Idle && (self.again || now >= self.next_pass) {
            self.begin_pass(now, &mut actions);
        }
        actions
    }

    /// When [`Event::Tick`] is due at the latest. `None`: nothing is due before the next event, since a pass waits
    /// for an answer, and every answer comes by its deadline.
    pub fn wake_at(&self) -> Option<Moment> {
        let pass = (self.pass == Pass::Idle).then_some(self.next_pass);
        let lease = match self.lease {
            Lease::Held { until, .. } if self.renewing => Some(until - FENCE_MARGIN),
            Lease::Held { until, .. } => Some(self.next_renewal.min(until - FENCE_MARGIN)),
            Lease::None => None,
        };
        let due = pass.into_iter().chain(lease);
        due.chain(self.failsafe_due()).min()
    }

    /// The cluster-wide configuration in force.
    pub fn global(&self) -> &GlobalConfig {
        &self.global
    }

    /// What the machine remembers.
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// The tags that are published.
    pub fn effective_tags(&self) -> Tags {
        member::tags(&self.local, &self.memory)
    }

    /// What it knows of its leadership.
    pub fn lease(&self) -> Lease {
        self.lease
    }

    /// The last view of the cluster, and when it was read. `None` after a read that failed.
    pub fn view(&self) -> Option<(&Cluster, Moment)> {
        self.view.as_ref().map(|view| (view, self.view_at))
    }

    /// The last look at the server, and when it was taken.
    pub fn server(&self) -> (&Observation, Moment) {
        (&self.server, self.observed_at)
    }

    /// The job in flight.
    pub fn job(&self) -> Option<&JobInFlight> {
        self.job.as_ref()
    }

    /// When the next regular pass is due.
    pub fn next_regular_pass(&self) -> Moment {
        self.next_regular_pass
    }

    /// What the last pass came to.
    pub fn outcome(&self) -> &str {
        &self.outcome
    }

    fn take(&mut self, event: Event, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        match event {
            Event::Tick => {}
            Event::ClusterRead(result) => {
                self.reading = false;
                self.view_is_earlier = false;
                self.cluster_read(result, now, actions);
            }
            Event::ClusterFollowed(cluster) => {
                self.remember_view(&cluster);
                self.view = Some(cluster);
                self.has_view(now);
            }
            Event::ClusterUnchanged => self.has_view(now),
            Event::Observed { sent, .. } if sent < self.looking_since => {}
            Event::Observed { observation, .. } => {
                // Begun before a job ended, it would say that what the job did was undone.
                if !self.job_ended {
                    self.absorb(*observation, now);
                    if self.server.wal.is_some() && self.job.is_none() {
                        self.call_waiting(actions);
                    }
                }
                if let Pass::Gathering { server, .. } = &mut self.pass {
                    *server = true;
                }
            }
            Event::PeersAnswered(_) | Event::PulsesAnswered(_) | Event::SealsAnswered(_)
                if self.pass == Pass::Asking && !self.answers_are_current(now) =>
            {
                // Somebody led meanwhile, or may have while this machine was suspended: neither the view nor the
                // answers tell how far the WAL got. Or the server is not what it was.
                self.begin_anew();
            }
            Event::PeersAnswered(peers) => {
                if self.pass == Pass::Asking {
                    self.peers = Some(peers);
                    self.decide(now, wall, actions);
                }
            }
            Event::PulsesAnswered(pulses) => {
                if self.pass == Pass::Asking {
                    self.answers.pulses = Some(pulses);
                    self.decide(now, wall, actions);
                }
            }
            Event::SealsAnswered(seals) => {
                if self.pass == Pass::Asking {
                    self.answers.seals = Some(seals);
                    self.decide(now, wall, actions);
                }
            }
            Event::LeaderSilent(silence) => self.leader_silent(silence, now, wall, actions),
            Event::LeaderResponds => self.leader_responds(),
            Event::SealAsked { id, request } => self.asked_to_seal(id, request),
            Event::Renewed { sent, result } => self.renewed(sent, result, now, wall, actions),
            Event::FailsafeAnswered { sent, answers } => {
                self.members_answered(sent, &answers, now, wall, actions);
            }
            Event::FailsafeAsked { id, leader } => {
                self.asked_for_promise(id, leader, now, wall, actions);
            }
            Event::StepDone(outcome) => {
                if let Pass::Acting(step) = std::mem::replace(&mut self.pass, Pass::Idle) {
                    self.tell_step(&step, &outcome, now, wall, actions);
                    self.step_done(step, outcome, now, actions);
                }
            }
            Event::CheckpointDone(result) => {
                self.memory.checkpoint_running = false;
                match result {
                    Ok(()) => {
                        self.memory.checkpoint_done =
                            self.server.wal.as_ref().and_then(|wal| wal.timeline);
                        self.again = true;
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
                            self.again = true;
                            if self.restarts_primary() && !self.may_start_primary(now) {
                                actions.push(Action::KillNow);
                            }
                        }
                        JobProgress::ShutdownCheckpoint(lsn) => {
                            job.shutdown_lsn = Some(lsn);
                            self.again = true;
                        }
                        JobProgress::NoBackends => job.no_backends = true,
                        JobProgress::Text(text) => job.progress = Some(text),
                    }
                }
            }
            Event::JobDone(report) => {
                self.tell_job(&report, now, wall, actions);
                let unentitled = self.restarts_primary() && !self.may_start_primary(now);
                let job = self.job.as_ref().map(|job| job.job.clone());
                self.job_done(report, now, actions);
                self.announce_first_start(job.as_ref(), actions);
                if unentitled && self.server.process.is_alive() {
                    actions.push(Action::KillNow);
                }
            }
            Event::PostmasterChanged | Event::StandbyDisconnected => self.again = true,
            Event::Fence(state) => {
                let text = match state {
                    FenceState::Fired => Some("the fence killed PostgreSQL: the lease had ended"),
                    FenceState::Failed => Some("the fence cannot be started, or told the deadline"),
                    FenceState::Armed | FenceState::Disarmed => None,
                };
                if let Some(text) = text {
                    self.tell(JournalKind::Event, text.into(), now, wall, actions);
                }
                self.memory.fence = state;
                self.again = true;
            }
            Event::StoreChanged(key) => {
                self.leader_changed |= matches!(key, StoreKey::Leader(_));
                self.again |= self.concerns_me(&key);
            }
            Event::Configured(local) => {
                self.local = *local;
                self.memory.following = None;
                self.again = true;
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
                self.tell_request(&request, now, wall, actions);
                self.operator(request, actions);
            }
            Event::Terminate => {
                let text = "the agent is told to end".to_owned();
                self.tell(JournalKind::Event, text, now, wall, actions);
                self.memory.shutdown.get_or_insert(Shutdown {
                    since: now,
                    stopped: None,
                    stop_failed: false,
                    leave_server: None,
                });
                self.again = true;
            }
        }
        if self.pass
            == (Pass::Gathering {
                cluster: true,
                server: true,
            })
        {
            // What is seen may be from before what was done.
            match self.job_ended || self.acting_since > self.gathering_since {
                true => self.begin_anew(),
                false => self.decide(now, wall, actions),
            }
        }
    }
}
