//! Records changes of the leader, the server's state, the store's reachability, and operator requests in the journal.

use jiff::{SignedDuration, Timestamp};
use primacy_model::{
    FailoverRequest, JournalEvent, JournalKind, Process, Readiness, ScheduledAt, WalStatus,
};

use super::{Action, Comparison, JobReport, Machine, OperatorRequest, StepOutcome};
use crate::decision::{Job, Step};
use crate::time::Moment;

type Changes = Vec<(String, Option<JournalEvent>)>;

impl Machine {
    /// Records all changes since the last call.
    pub(crate) fn record_changes(
        &mut self,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        if let crate::Lease::Held { until, .. } = self.lease {
            self.log.recorded.lease_until = Some(until);
        }
        let mut changes = Vec::new();
        self.store_changes(&mut changes, now);
        self.server_changes(&mut changes);
        for change in changes {
            self.record_event(JournalKind::Event, change, now, wall, actions);
        }
    }

    fn store_changes(&mut self, changes: &mut Changes, now: Moment) {
        let away = self.view.is_none() && self.memory.store_seen;
        if away != self.log.recorded.store_away {
            self.log.recorded.store_away = away;
            self.log.limiter.begin_episode();
            changes.push(if away {
                let silence = now
                    .since(self.log.recorded.store_read)
                    .try_into()
                    .unwrap_or_default();
                (
                    "the store does not answer".into(),
                    Some(JournalEvent::StoreLost { silence }),
                )
            } else {
                (
                    "the store answers again".into(),
                    Some(JournalEvent::StoreFound),
                )
            });
        }
        let Some(view) = &self.view else {
            return;
        };
        self.log.recorded.store_read = self.read.received_at;
        let leader = Some(view.leader_name().cloned());
        if leader != self.log.recorded.leader {
            let before = std::mem::replace(&mut self.log.recorded.leader, leader.clone()).flatten();
            // A leader that releases the lock keeps its member key.
            let has_expired =
                view.is_unlocked() && before.as_ref().is_some_and(|it| view.member(it).is_none());
            let ttl = SignedDuration::try_from(
                crate::short_lease(&self.global, view).unwrap_or(self.global.ttl),
            )
            .unwrap_or_default();
            let is_removed = view.is_unlocked()
                && before.as_ref() == Some(&self.local.name)
                && self.log.recorded.lease_until > Some(now)
                && self.server.process.is_alive();
            let event = match is_removed {
                true => Some(JournalEvent::LeaderKeyRemoved),
                false => has_expired.then_some(JournalEvent::LeaseExpired { ttl }),
            };
            let text = match (before, leader.flatten()) {
                (None, Some(leader)) => format!("{leader} leads"),
                (Some(before), Some(leader)) => format!("leader changed from {before} to {leader}"),
                (Some(before), None) => format!("no member leads; the last leader was {before}"),
                (None, None) => "no member leads".into(),
            };
            changes.push((text, event));
            self.log.limiter.begin_episode();
        }
        if self.global.pause != self.log.recorded.paused {
            self.log.recorded.paused = self.global.pause;
            changes.push(if self.global.pause {
                (
                    "the cluster is paused: automatic failover is off".into(),
                    None,
                )
            } else {
                ("the cluster is no longer paused".into(), None)
            });
        }
        let request = &view.failover;
        if *request != self.log.recorded.request {
            self.log.recorded.request.clone_from(request);
            changes.push(match request {
                Some(request) => {
                    let scheduled_at = request.scheduled_at.as_ref().map(|it| match it {
                        ScheduledAt::At { timestamp, .. } => *timestamp,
                        _ => Timestamp::MAX,
                    });
                    (
                        describe_request(request),
                        Some(JournalEvent::Requested { scheduled_at }),
                    )
                }
                None => (
                    "the switchover or failover request was cleared".into(),
                    Some(JournalEvent::RequestCleared),
                ),
            });
        }
    }

    fn server_changes(&mut self, changes: &mut Changes) {
        let process = match self.server.process {
            Process::Running(identity) => Some(identity.pid),
            _ => None,
        };
        let is_closed = process != self.log.recorded.process
            || self.server.wal.is_none() && self.server.readiness == Readiness::Rejecting;
        if is_closed && self.log.recorded.commits_wait.take().is_some() {
            let is_planned = self
                .job
                .as_ref()
                .is_some_and(|it| matches!(it.job, Job::Restart { .. } | Job::Stop { .. }));
            changes.push((
                "PostgreSQL accepts no writes".into(),
                Some(JournalEvent::Unwritable { is_planned }),
            ));
        }
        // An observation that began before the spawn shows no process. A failed start ends its job.
        let may_be_outdated = process.is_none()
            && (self.job.as_ref())
                .is_some_and(|it| matches!(it.job, Job::Start { .. } | Job::StartPrimary { .. }));
        if process != self.log.recorded.process && !may_be_outdated {
            match (self.log.recorded.process, process) {
                (_, Some(pid)) => changes.push((
                    format!("PostgreSQL runs as process {pid}"),
                    Some(JournalEvent::ServerStarted),
                )),
                (Some(pid), None) => changes.push((
                    format!("PostgreSQL's process {pid} is gone"),
                    Some(JournalEvent::ServerExited),
                )),
                (None, None) => {}
            }
            self.log.recorded.process = process;
        }
        let receiver = self
            .server
            .wal
            .as_ref()
            .and_then(|wal| wal.receiver.as_ref());
        let streams = receiver
            .filter(|receiver| receiver.status == "streaming")
            .map(
                |receiver| match (&receiver.sender_host, receiver.sender_port) {
                    (Some(host), Some(port)) => format!("{host}:{port}"),
                    (Some(host), None) => host.clone(),
                    _ => "its upstream".into(),
                },
            );
        if streams != self.log.recorded.streams && process.is_some() {
            changes.push(match (&self.log.recorded.streams, &streams) {
                (_, Some(source)) => (
                    format!("WAL streams from {source}"),
                    Some(JournalEvent::StreamBegan),
                ),
                (before, None) => (
                    format!(
                        "WAL streams no longer from {}",
                        before.as_deref().unwrap_or_default()
                    ),
                    Some(JournalEvent::StreamEnded),
                ),
            });
            self.log.recorded.streams = streams;
        }
        // A server that does not respond has not changed.
        if self.server.wal.is_some() || process.is_none() {
            let waits = self
                .server
                .wal
                .as_ref()
                .filter(|it| it.is_primary())
                .map(|it| {
                    commits_wait(it) || self.log.recorded.commits_waited_at > Some(self.observed_at)
                });
            if waits != std::mem::replace(&mut self.log.recorded.commits_wait, waits) {
                changes.extend(waits.map(|waits| match waits {
                    true => (
                        "commits wait for a synchronous standby".into(),
                        Some(JournalEvent::CommitsWait),
                    ),
                    false => (
                        "PostgreSQL accepts writes".into(),
                        Some(JournalEvent::Writable),
                    ),
                }));
            }
        }
        let memory = &self.memory;
        let timeline = self.server.wal.as_ref().and_then(|wal| wal.timeline);
        let server = Some((memory.role, memory.state, timeline));
        let before = std::mem::replace(&mut self.log.recorded.server, server);
        // The timeline is unknown while the server refuses sessions.
        if before.is_some_and(|(role, state, known)| {
            (role, state) == (memory.role, memory.state)
                && (timeline.is_none() || timeline == known)
        }) {
            return;
        }
        let mut text = format!(
            "PostgreSQL: {}, {}",
            memory.role.as_str(),
            memory.state.as_str()
        );
        if let Some(timeline) = timeline {
            text.push_str(&format!(", timeline {timeline}"));
        }
        changes.push((text, None));
    }
}

/// Journal entries for requests and for the results of steps and jobs.
impl Machine {
    /// Records an unsuccessful step. Success is evident from the entries that follow.
    pub(crate) fn record_step(
        &mut self,
        step: &Step,
        outcome: &StepOutcome,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let text = match outcome {
            StepOutcome::Done => return,
            StepOutcome::Refused => {
                format!("{step}: not applied: another member changed the key first")
            }
            StepOutcome::NeedsRestart => format!("{step}: takes a restart"),
            StepOutcome::Failed(reason) => format!("{step}: failed: {reason}"),
        };
        self.record(JournalKind::Result, text, now, wall, actions);
    }

    pub(crate) fn record_job(
        &mut self,
        report: &JobReport,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let Some(job) = &self.job else {
            return;
        };
        let came = match report {
            JobReport::Done => "done".into(),
            JobReport::Started { ready: true, .. } => "PostgreSQL accepts connections".into(),
            JobReport::Started { ready: false, .. } => "PostgreSQL is still starting".into(),
            JobReport::Stopped {
                final_wal: Some(wal),
            } => format!(
                "PostgreSQL has stopped, its WAL ends at {}",
                wal.optime().unwrap_or(wal.end())
            ),
            JobReport::Stopped { final_wal: None } => "PostgreSQL has stopped".into(),
            JobReport::Compared(Comparison::Diverged) => {
                "the local WAL has diverged from the leader's".into()
            }
            JobReport::Compared(Comparison::Same) | JobReport::SameToEnd => {
                "the local WAL is part of the leader's".into()
            }
            JobReport::Compared(Comparison::Unverifiable) => {
                "the timelines fit, but the two servers have no WAL in common to compare".into()
            }
            JobReport::Compared(Comparison::Contradicted) => {
                "the timelines differ from the source's".into()
            }
            JobReport::Compared(Comparison::Undecided) => "the comparison could not be made".into(),
            JobReport::OtherSystem(system) => format!("the source belongs to the system {system}"),
            JobReport::RewindLater(reason) => format!("not now: {reason}"),
            JobReport::PrePromoteFailed => "pre_promote forbade it".into(),
            JobReport::StopPostponed if job.is_withdrawn => "withdrawn".into(),
            JobReport::StopPostponed => "postponed, because the candidate is behind again".into(),
            JobReport::Cancelled => "cancelled".into(),
            JobReport::RewindFailed(reason)
            | JobReport::RestartRefused(reason)
            | JobReport::Failed(reason) => {
                format!("failed: {reason}")
            }
        };
        let took = now.since(job.since).as_secs_f64();
        let text = format!("{}: {came}, after {took:.1} s", job.job.name());
        let event = match (&job.job, report) {
            (Job::Promote, JobReport::Done) => Some(JournalEvent::Promoted),
            (_, JobReport::StopPostponed) => Some(JournalEvent::StopPostponed),
            _ => None,
        };
        self.record_event(JournalKind::Result, (text, event), now, wall, actions);
    }

    pub(crate) fn record_request(
        &mut self,
        request: &OperatorRequest,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let what = match request {
            OperatorRequest::WakeUp => return,
            OperatorRequest::Restart { .. } => "to restart PostgreSQL".into(),
            OperatorRequest::Reinitialize { .. } => "to reinitialize this member".into(),
            OperatorRequest::ScheduleRestart { restart, .. } => {
                format!("to restart PostgreSQL at {}", restart.schedule)
            }
            OperatorRequest::DeleteScheduledRestart { .. } => {
                "to cancel the scheduled restart".into()
            }
        };
        let text = format!("an operator asks {what}");
        self.record(JournalKind::Event, text, now, wall, actions);
    }
}

fn commits_wait(wal: &WalStatus) -> bool {
    let names = &wal.synchronous_standby_names;
    // As in `ANY 2 (a,b)`.
    let number = names
        .split_once('(')
        .and_then(|it| it.0.split_whitespace().last()?.parse().ok());
    let connected = wal
        .senders
        .iter()
        .filter(|it| matches!(it.sync_state.as_str(), "sync" | "quorum"));
    !names.is_empty() && connected.count() < number.unwrap_or(1)
}

fn describe_request(request: &FailoverRequest) -> String {
    let mut text = match (&request.leader, &request.candidate) {
        (Some(leader), Some(candidate)) => {
            format!("a switchover from {leader} to {candidate} is requested")
        }
        (Some(leader), None) => format!("a switchover from {leader} is requested"),
        (None, Some(candidate)) => format!("a failover to {candidate} is requested"),
        (None, None) => "a failover is requested".into(),
    };
    if let Some(at) = &request.scheduled_at {
        text.push_str(&format!(" for {}", at.text()));
    }
    text
}
