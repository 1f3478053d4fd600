//! Decides what the end of its backend means for a session.

use super::link::Link;
use super::transaction::{Course, Loss};
use super::{End, Halt, Obstacle, Session, frame};
use crate::members::Outcome;
use crate::wire::{self, response};

impl Session {
    /// Returns `Ok` if the session can continue on another server. `is_planned` says that the server had announced its stop.
    pub(super) async fn survive(&mut self, link: Link, is_planned: bool) -> Result<(), End> {
        let (server, gone) = (link.server.clone(), link.gone());
        drop(link);
        if self.tracker.exchange.has_terminated {
            return Err(End::Left);
        }
        // `pg_terminate_backend` sends the same error as a shutdown.
        if self.tracker.exchange.course != Course::Committed
            && tokio::select! { biased; () = gone => false, is_running = server.is_running() => is_running }
        {
            let kept = std::mem::take(&mut self.responses.kept);
            let last_words = match frame::split(&kept) {
                // The backend has ended during the commit, possibly while it waited for a standby.
                Some((response::COMMAND_COMPLETE, _, rest)) => rest,
                _ => &kept,
            };
            self.responses.outgoing.queue().extend(last_words);
            return Err(End::Left);
        }
        self.forget_server();
        let has_lost_lock = self.entry.program.lose_lock(&self.entry.key);
        let event = match () {
            () if self.router.routes.is_stopping() => "the router was stopped".to_owned(),
            () if is_planned => format!("{} was stopped after drain_timeout", server.name),
            () => format!("{} was lost", server.name),
        };
        let place = format!("from {}", server.name);
        let state = &self.tracker.exchange.state;
        let lock = state.transaction_lock.unwrap_or(Obstacle::AdvisoryLock);
        let obstacle = state.obstacle().or(has_lost_lock.then_some(lock));
        let (outcome, again) = match self.tracker.lose_server() {
            Loss::Harmless(_) if let Some(obstacle) = obstacle => {
                return Err(self.obstructed(&place, obstacle));
            }
            Loss::Harmless(again) => {
                self.requests.kept.splice(..0, again);
                return Ok(());
            }
            Loss::Replaceable(again) => (Outcome::RolledBack, Some(again)),
            Loss::RolledBack => (Outcome::RolledBack, None),
            Loss::Commit(again) => (self.find_outcome(&server).await, Some(again)),
            Loss::UnknownOutcome => (Outcome::Unknown, None),
            Loss::Unspeakable => {
                return Err(End::Closed {
                    reason: if self.identity.is_replication {
                        Obstacle::Replication.id()
                    } else {
                        "unknown_outcome"
                    },
                    code: None,
                    message: format!("{event} during a response"),
                });
            }
        };
        *self
            .router
            .sessions
            .interrupted
            .lock()
            .entry(outcome.id())
            .or_default() += 1;
        let message = format!("the transaction was rolled back, because {event}");
        if outcome == Outcome::Committed {
            self.mark_commit(&server);
        }
        let exchange = &mut self.tracker.exchange;
        exchange.course = match outcome {
            Outcome::Unknown => {
                return Err(End::unknown(format!(
                    "{event} during a request, whose outcome is unknown"
                )));
            }
            Outcome::Committed => Course::Committed,
            Outcome::RolledBack => Course::Lost(wire::error(
                "ERROR",
                "40001",
                &message,
                &[('H', "Run the transaction again.")],
            )),
        };
        // A script of psql continues after an error. It may have renamed its session, and a pooler sets the name only after the login.
        let ignores_errors = self.began_as_psql || exchange.state.parameters.is_psql();
        let may_stay = exchange.policy.replaces_transactions
            && !(ignores_errors && outcome == Outcome::RolledBack);
        match (again.filter(|_| may_stay), obstacle) {
            (None, _) => Err(End::Closed {
                reason: "transaction",
                code: Some("57P01"),
                message,
            }),
            (_, Some(obstacle)) => Err(self.obstructed(&place, obstacle)),
            (Some(again), None) => {
                if outcome == Outcome::RolledBack {
                    self.router.sessions.note_rollback(&self.entry, &message);
                }
                self.requests.kept.splice(..0, again);
                Ok(())
            }
        }
    }

    /// Ends a session whose server still runs, with the code that its open requests allow.
    pub(super) fn abandon(&mut self, reason: &'static str, message: String) -> Halt {
        let code = match self.tracker.lose_server() {
            Loss::Harmless(_) | Loss::Replaceable(_) | Loss::RolledBack => Some("57P01"),
            Loss::Commit(_) | Loss::UnknownOutcome => Some("08007"),
            Loss::Unspeakable => None,
        };
        Halt::End(End::Closed {
            reason,
            code,
            message,
        })
    }
}
