//! Passes requests of the REST API to the machine, and its answers back.

use jiff::Timestamp;
use primacy_ha::{Answer, Event, FailsafeAnswer, OperatorRequest, SealReport};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{OBSERVATION_TIMEOUT, Shell};
use crate::clock;
use crate::request::{NotScheduled, Request, RestartAnswer};

/// The channel for the response to a request.
pub(super) enum Reply {
    Restart(oneshot::Sender<RestartAnswer>),
    Reinitialize(oneshot::Sender<Result<(), String>>),
    Schedule(oneshot::Sender<Result<(), NotScheduled>>),
    Unschedule(oneshot::Sender<bool>),
    Failsafe(oneshot::Sender<FailsafeAnswer>),
    Seal(oneshot::Sender<Result<SealReport, String>>),
}

impl Shell {
    pub(super) fn take_request(&mut self, request: Request) -> Option<Event> {
        let operator = match request {
            Request::WakeUp => OperatorRequest::WakeUp,
            Request::StoreRead => {
                self.store.last_seen = Timestamp::now().as_second();
                self.publish();
                return None;
            }
            Request::Diagnosed(diagnosis) => {
                self.diagnosis = diagnosis;
                self.publish();
                return None;
            }
            Request::Observe { reply } => {
                if self.observations.running > 0 {
                    self.observations.next_waiters.push(reply);
                } else {
                    self.observations.waiters.push(reply);
                    self.observe(clock::now(), Instant::now() + OBSERVATION_TIMEOUT, true);
                }
                return None;
            }
            Request::Restart {
                filters,
                timeout,
                reply,
            } => OperatorRequest::Restart {
                id: self.expect(Reply::Restart(reply)),
                role: filters.role,
                below_version: filters.below_version,
                pending: filters.pending,
                timeout,
            },
            Request::ScheduleRestart { restart, reply } => OperatorRequest::ScheduleRestart {
                id: self.expect(Reply::Schedule(reply)),
                restart,
            },
            Request::DeleteScheduledRestart { reply } => OperatorRequest::DeleteScheduledRestart {
                id: self.expect(Reply::Unschedule(reply)),
            },
            Request::Reinitialize {
                force,
                from_leader,
                reply,
            } => OperatorRequest::Reinitialize {
                id: self.expect(Reply::Reinitialize(reply)),
                force,
                from_leader,
            },
            Request::Reload => {
                self.reload();
                return None;
            }
            Request::Kill => {
                self.kill();
                return None;
            }
            Request::Failsafe { leader, reply } => {
                let id = self.expect(Reply::Failsafe(reply));
                return Some(Event::FailsafeAsked { id, leader });
            }
            Request::Seal { request, reply } => {
                let id = self.expect(Reply::Seal(reply));
                return Some(Event::SealAsked { id, request });
            }
        };
        Some(Event::Operator(operator))
    }

    fn expect(&mut self, reply: Reply) -> u64 {
        self.replies.next_id += 1;
        self.replies.waiting.insert(self.replies.next_id, reply);
        self.replies.next_id
    }

    pub(super) fn reply(&mut self, id: u64, answer: Answer) {
        match self.replies.waiting.remove(&id) {
            None => {}
            Some(Reply::Restart(reply)) => {
                let _ = reply.send(match answer {
                    Answer::Done => RestartAnswer::Restarted,
                    Answer::NotMet => RestartAnswer::ConditionsNotMet,
                    Answer::Busy(what) => RestartAnswer::Busy(what),
                    Answer::TimedOut => RestartAnswer::StillStarting,
                    Answer::Refused(_) | Answer::Failed => RestartAnswer::Failed,
                });
            }
            Some(Reply::Reinitialize(reply)) => {
                let _ = reply.send(match answer {
                    Answer::Done => Ok(()),
                    Answer::Busy(what) => Err(format!("{what} already in progress")),
                    Answer::Refused(why) => Err(why),
                    other => Err(format!("{other:?}")),
                });
            }
            Some(Reply::Schedule(reply)) => {
                let _ = reply.send(match answer {
                    Answer::Done => Ok(()),
                    Answer::NotMet => Err(NotScheduled::Already),
                    _ => Err(NotScheduled::NoAnswer),
                });
            }
            Some(Reply::Unschedule(reply)) => {
                let _ = reply.send(answer == Answer::Done);
            }
            // Answered by an action of its own.
            Some(Reply::Failsafe(_) | Reply::Seal(_)) => {}
        }
    }
}
