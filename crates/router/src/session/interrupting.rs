//! Cancels held requests without a server, and later brings the server into the state that the responses have reported.

use std::future::poll_fn;
use std::sync::atomic::Ordering::Release;
use std::task::{Poll, ready};
use std::time::Duration;

use super::link::Link;
use super::script::Script;
use super::tracker::{CANCELED, Interruption, Progress};
use super::{End, Halt, Session};
use crate::wire::Status;

/// Maximum time for the statement behind a begin, and for the rest of its batch. Drivers send them at once, and the session follows
/// no order meanwhile.
const INTERRUPTION_TIMEOUT: Duration = Duration::from_secs(5);

impl Session {
    pub(super) async fn cancel_held(&mut self) -> Result<(), End> {
        let routines = (self.entry.database.version() > 0).then(|| self.entry.database.routines());
        let mut interruption = Interruption::default();
        let answer = poll_fn(|cx| {
            loop {
                let (length, progress) = interruption.answer(
                    &mut self.tracker.exchange,
                    routines.as_deref(),
                    &self.requests.kept,
                    self.responses.outgoing.queue(),
                );
                self.requests.discard(length);
                match progress {
                    Progress::Finished => return Poll::Ready(Ok(())),
                    Progress::Impossible => {
                        return Poll::Ready(Err(canceled("later requests may rely on it")));
                    }
                    Progress::Waiting if self.requests.has_ended => {
                        return Poll::Ready(Err(End::Left));
                    }
                    Progress::Waiting => {}
                }
                ready!(self.responses.outgoing.poll_flush(cx, &mut self.client));
                if !self.requests.receive(cx, &mut self.client) {
                    return Poll::Pending;
                }
            }
        });
        let result = tokio::time::timeout(INTERRUPTION_TIMEOUT, answer).await;
        self.entry.may_pass.store(false, Release);
        result.unwrap_or_else(
            |_| match interruption.fail_block(&mut self.tracker.exchange) {
                true => Ok(()),
                false => Err(canceled("the client has not sent the rest of it")),
            },
        )
    }

    /// Works off the backlog. In a failed block, PostgreSQL itself keeps the rest of the transaction from running in autocommit.
    pub(super) async fn catch_up(&mut self, link: &mut Link) -> Result<(), Halt> {
        let backlog = &self.tracker.exchange.backlog;
        let mut script = Script::new();
        for (of, name) in &backlog.closes {
            script.close(*of, name);
        }
        let mut status = Status::Idle;
        if backlog.has_failed_block {
            script.begin();
            script.fail("a statement of this transaction was cancelled during a hold");
            status = Status::Failed;
        }
        script.sync();
        let reply = self.insert(link, script).await?;
        if reply.status != status || status == Status::Idle && reply.error.is_some() {
            return Err(Halt::End(canceled("the server could not follow")));
        }
        self.tracker.exchange.clear_backlog(status);
        Ok(())
    }
}

fn canceled(why: &str) -> End {
    End::Closed {
        reason: "cancel",
        code: Some(CANCELED),
        message: format!(
            "a held request was cancelled, and has not run. The session ends, because {why}"
        ),
    }
}
