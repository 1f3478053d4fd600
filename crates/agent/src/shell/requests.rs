//! Passes requests of the REST API to the machine, and its answers back.

use jiff::Timestamp;
use primacy_ha::{Answer, Event, FailsafeAnswer, OperatorRequest, SealReport};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{OBSERVATION_TIMEOUT, Shell};
use crate::clock;
use crate::request::Request;

/// The channel for the response to a request.
pub(super) enum Reply {
    Operator(oneshot::Sender<Answer>),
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
                let before = std::mem::replace(&mut self.diagnosis, diagnosis);
                self.publish();
                if self.diagnosis.lists_the_same(&before) {
                    return None;
                }
                // `list` reads the member key, which would otherwise show the change up to `loop_wait` later.
                self.machine.republish_member();
                OperatorRequest::WakeUp
            }
            Request::Judged(verdict) => {
                self.verdict = verdict;
                self.publish();
                // The next pass writes the key.
                self.machine.republish_member();
                return None;
            }
            Request::Notified(record) => {
                self.notified = record;
                // A new leader would repeat a message that the key does not have yet.
                self.machine.republish_member();
                OperatorRequest::WakeUp
            }
            Request::TestWrite { deadline, reply } => {
                let leases = self.store.leases.clone();
                tokio::spawn(async move {
                    let _ = leases.rewrite_member(deadline).await;
                    let _ = reply.send(());
                });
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
                id: self.expect(Reply::Operator(reply)),
                role: filters.role,
                below_version: filters.below_version,
                pending: filters.pending,
                timeout,
            },
            Request::ScheduleRestart { restart, reply } => OperatorRequest::ScheduleRestart {
                id: self.expect(Reply::Operator(reply)),
                restart,
            },
            Request::DeleteScheduledRestart { reply } => OperatorRequest::DeleteScheduledRestart {
                id: self.expect(Reply::Operator(reply)),
            },
            Request::Reinitialize {
                force,
                from_leader,
                reply,
            } => OperatorRequest::Reinitialize {
                id: self.expect(Reply::Operator(reply)),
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
        if let Some(Reply::Operator(reply)) = self.replies.waiting.remove(&id) {
            let _ = reply.send(answer);
        }
    }
}
