//! Gives the client a true answer to a commit: after a cancel, and after the loss of its server.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::link::Link;
use super::script::Script;
use super::tracker::Objection;
use super::transaction::Course;
use super::{End, Halt, Session, frame};
use crate::members::{Commit, Outcome};
use crate::routes::Server;
use crate::wire::{request, response};

/// The OID of `txid_current_if_assigned`. A `FunctionCall` leaves the client's unnamed statement alone.
const CURRENT_XID: u32 = 3348;

impl Session {
    /// Deals with the response that the tracker has kept back.
    pub(super) async fn correct(
        &mut self,
        server: &Arc<Server>,
        objection: Objection,
    ) -> Result<(), Halt> {
        match (objection, &self.tracker.exchange.course) {
            (Objection::Unconfirmed, _) => return self.confirm(server).await,
            (Objection::Misleading, Course::Lost(error)) => {
                self.responses.replace_first(response::ERROR, error)
            }
            (Objection::Misleading, _) => return Err(self.unrepeatable_commit()),
        }
        Ok(())
    }

    pub(super) fn unrepeatable_commit(&self) -> Halt {
        Halt::End(End::unknown(
            "the response to the commit could not be produced on the new primary".into(),
        ))
    }

    /// Keeps the success of a commit back until a standby has it.
    async fn confirm(&mut self, server: &Arc<Server>) -> Result<(), Halt> {
        self.router.sessions.barriers.fetch_add(1, Relaxed);
        let why =
            match tokio::time::timeout(self.router.routes.hold_timeout(), server.barrier()).await {
                Ok(true) => {
                    self.tracker.exchange.is_confirmed = true;
                    return Ok(());
                }
                Ok(false) => format!("{} was lost", server.name),
                Err(_) => "router.hold_timeout has passed".into(),
            };
        Err(Halt::End(End::unknown(format!(
            "no standby has confirmed the commit, and {why}: its outcome is unknown"
        ))))
    }

    /// Reads the id of the transaction that the next request commits.
    pub(super) async fn identify(&mut self, link: &mut Link) -> Result<(), Halt> {
        if !is_one_statement(&self.requests.kept) {
            self.tracker.exchange.is_errand_done = true;
            return Ok(());
        }
        let (asked, timeline) = (Instant::now(), link.server.timeline());
        let reply = self.insert(link, Script::call(CURRENT_XID)).await?;
        let xid = String::from_utf8_lossy(&reply.results.concat().concat().concat())
            .parse()
            .ok();
        self.commit = xid.map(|xid| Commit {
            xid,
            asked,
            timeline,
        });
        self.tracker.exchange.course = reply.error.map_or(Course::Committing, Course::Lost);
        Ok(())
    }

    /// Asks the next primary about the commit that was in flight on `lost`.
    pub(super) async fn find_outcome(&mut self, lost: &Server) -> Outcome {
        let Some(commit) = self.commit.take() else {
            return Outcome::Unknown;
        };
        let deadline = self.hold_deadline(Instant::now());
        self.router.sessions.barriers.fetch_add(1, Relaxed);
        tokio::select! {
            outcome = commit.outcome(&self.router.routes, lost) => outcome,
            () = tokio::time::sleep_until(deadline.into()) => Outcome::Unknown,
            () = self.router.routes.stopping() => Outcome::Unknown,
        }
    }
}

/// Returns whether the first batch has arrived completely, and executes one statement as its last act.
fn is_one_statement(mut requests: &[u8]) -> bool {
    while let Some((tag, _, rest)) = frame::split(requests) {
        match tag {
            request::QUERY => return true,
            request::EXECUTE => return rest.first() == Some(&request::SYNC),
            request::PARSE | request::BIND | request::DESCRIBE => requests = rest,
            _ => break,
        }
    }
    false
}
