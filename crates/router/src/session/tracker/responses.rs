//! Matches a server's messages to the open requests, or keeps them back.

use super::{Exchange, Objection, Owed};
use crate::members::is_unconfirmed_commit;
use crate::session::frame::{self, Message, Reader, Verdict};
use crate::session::kind::Kind;
use crate::session::obstacle::Obstacle;
use crate::session::statements::digest_columns;
use crate::session::transaction::{Course, Recent};
use crate::wire::{self, Status, response};

/// Maximum size of the messages behind a success that is kept back. Deferred triggers can send any number of notices.
const MAX_FOLLOWING_BYTES: usize = 64 << 10;

impl Reader for Exchange {
    fn needs_body(&self, tag: u8) -> bool {
        match tag {
            // No error can follow half a row.
            response::DATA_ROW => self.policy.replaces_transactions && self.status != Status::Idle,
            _ => tag != response::COPY_DATA,
        }
    }

    #[inline]
    fn message(&mut self, message: Message<'_>) -> Verdict {
        let Message {
            tag,
            body,
            following,
            is_whole,
        } = message;
        if self.is_opaque || tag == response::DATA_ROW && !self.owed.is_empty() {
            return Verdict::Forward;
        }
        if following.is_empty() && is_whole && frame::ends_backend(tag, body) {
            return Verdict::Keep;
        }
        self.objection = self.objection_to(tag, body).filter(|_| is_whole);
        if self.objection.is_some()
            || tag == response::COMMAND_COMPLETE && self.keeps_success(following)
        {
            return Verdict::Keep;
        }
        self.is_confirmed &= !is_unconfirmed(tag, body);
        if self.response(tag, body).is_none() {
            self.give_up(Obstacle::Protocol);
        }
        Verdict::Forward
    }

    fn malformed(&mut self) {
        self.give_up(Obstacle::Protocol);
    }
}

fn is_unconfirmed(tag: u8, body: &[u8]) -> bool {
    tag == response::NOTICE
        && is_unconfirmed_commit(wire::field(body, b'C'), wire::field(body, b'R'))
}

impl Exchange {
    fn needs_confirmation(&self, tag: u8, body: &[u8]) -> bool {
        self.policy.confirms_commits && !self.is_confirmed && is_unconfirmed(tag, body)
    }

    /// Returns whether a `CommandComplete` must wait for the end of its batch. In autocommit, it precedes the commit, but some drivers
    /// take it for the success. The server sends it with `ReadyForQuery`, unless it has something to report about the commit.
    fn keeps_success(&mut self, mut following: &[u8]) -> bool {
        if !self.policy.confirms_commits || !self.is_last_of_batch() {
            return false;
        }
        let arrived = following.len();
        while let Some((tag, body, rest)) = frame::split(following) {
            if self.needs_confirmation(tag, body) {
                self.objection = Some(Objection::Unconfirmed);
                return true;
            }
            if tag == response::READY_FOR_QUERY || tag == response::ERROR {
                return frame::ends_backend(tag, body);
            }
            following = rest;
        }
        arrived < MAX_FOLLOWING_BYTES
    }

    /// Returns whether the running request is the last `Execute` before a `Sync` that was sent.
    fn is_last_of_batch(&self) -> bool {
        let mut later = self.owed.iter();
        let is_execute = matches!(later.next(), Some(Owed::Execute(_)));
        // The server ignores a `Sync` during a copy.
        if self.is_copying_in {
            later.find(|owed| matches!(owed, Owed::CopyEnd));
        }
        let runs = |owed: &&Owed| owed.ends_batch() || matches!(owed, Owed::Execute(_));
        is_execute && matches!(later.find(runs), Some(Owed::Sync))
    }

    fn objection_to(&self, tag: u8, body: &[u8]) -> Option<Objection> {
        let is_commit = || {
            matches!(
                self.owed.front(),
                Some(Owed::Query(Kind::Commit) | Owed::Execute(Kind::Commit))
            )
        };
        match (tag, &self.course) {
            _ if self.needs_confirmation(tag, body) => Some(Objection::Unconfirmed),
            (response::ERROR, Course::Lost(error)) if body != error => Some(Objection::Misleading),
            (response::ERROR, Course::Committed) => Some(Objection::Misleading),
            // The commit of a failed block has the tag `ROLLBACK` and no error, which most drivers take for success.
            (response::COMMAND_COMPLETE, Course::Lost(_)) if is_commit() => {
                Some(Objection::Misleading)
            }
            _ => None,
        }
    }

    /// Records a response, or returns `None` if no request explains it.
    pub(super) fn response(&mut self, tag: u8, body: &[u8]) -> Option<()> {
        use response::*;
        match tag {
            NOTICE | NOTIFICATION => return Some(()),
            PARAMETER_STATUS => {
                self.state.report(body);
                return Some(());
            }
            READY_FOR_QUERY
                if self.spare_ready > 0 && !matches!(self.owed.front(), Some(Owed::Sync)) =>
            {
                self.spare_ready -= 1;
                self.is_skipping = false;
                self.ready(Status::read(body));
                return Some(());
            }
            READY_FOR_QUERY => {}
            _ => self.spare_ready = 0,
        }
        self.lone = None;
        let is_done = match (tag, self.owed.front()?) {
            (DATA_ROW | COPY_DATA | COPY_DONE | COPY_OUT, Owed::Query(_) | Owed::Execute(_))
            | (ROW_DESCRIPTION | EMPTY_QUERY, Owed::Query(_))
            | (FUNCTION_RESULT, Owed::Call) => false,
            (PARSE_COMPLETE, Owed::Parse(..))
            | (BIND_COMPLETE, Owed::Bind { .. })
            | (CLOSE_COMPLETE, Owed::Close(_))
            | (EMPTY_QUERY | PORTAL_SUSPENDED, Owed::Execute(_)) => true,
            (PARAMETER_DESCRIPTION, Owed::DescribeStatement(name)) => {
                if let Some(statement) = self.state.statements.get(name) {
                    statement.types.get_or_insert_with(|| body.into());
                }
                false
            }
            (
                ROW_DESCRIPTION | NO_DATA,
                owed @ (Owed::DescribeStatement(name) | Owed::DescribePortal(name)),
            ) => {
                let name = match (owed, &self.bound) {
                    (Owed::DescribeStatement(_), _) => Some(&name[..]),
                    (_, Some((portal, statement))) if portal[..] == name[..] => {
                        Some(&statement[..])
                    }
                    _ => None,
                };
                if let Some(statement) = name.and_then(|name| self.state.statements.get(name)) {
                    statement
                        .columns
                        .get_or_insert_with(|| digest_columns(body));
                }
                true
            }
            (COPY_IN, Owed::Query(_) | Owed::Execute(_)) => {
                self.is_copying_in = true;
                false
            }
            (COMMAND_COMPLETE, owed @ (Owed::Query(_) | Owed::Execute(_))) => {
                let is_done = matches!(owed, Owed::Execute(_));
                self.state.complete(body);
                self.writing.complete(body, self.is_copying_in);
                self.end_copy();
                is_done
            }
            (ERROR, owed) => {
                let skips = !owed.ends_batch();
                match owed {
                    Owed::Parse(name, _) if name.is_empty() => self.state.statements.remove(b""),
                    Owed::Execute(kind) => self.answered.add(*kind),
                    _ => {}
                }
                (self.has_failed, self.portal) = (true, None);
                self.writing.fail(body);
                self.spare_ready = self.end_copy();
                if skips {
                    let sync = self.owed.iter().position(|owed| matches!(owed, Owed::Sync));
                    self.is_skipping = sync.is_none();
                    self.owed.drain(..sync.unwrap_or(self.owed.len()));
                }
                false
            }
            (READY_FOR_QUERY, Owed::Sync | Owed::Query(_) | Owed::Call) => {
                self.ready(Status::read(body));
                self.transactions += u64::from(!self.is_in_transaction);
                true
            }
            _ => return None,
        };
        if is_done {
            self.finish_request();
        }
        Some(())
    }

    fn ready(&mut self, status: Status) {
        (self.status, self.answered, self.has_failed) = (status, Recent::default(), false);
        self.is_in_transaction = status != Status::Idle;
        if !self.is_in_transaction || self.course == Course::Committing {
            self.course = Course::Usual;
        }
        self.state.ready();
        self.writing.ready(status);
    }

    fn finish_request(&mut self) {
        match self.owed.pop_front() {
            Some(Owed::Parse(name, mut statement)) => {
                self.bound = None;
                statement.context = self.state.context();
                self.state.statements.insert(name, *statement);
            }
            Some(Owed::Bind {
                portal,
                statement,
                values,
            }) => {
                self.is_in_transaction = true;
                self.state.bind(&statement, &values);
                self.bound = Some((portal, statement));
            }
            Some(Owed::Execute(kind)) => self.answered.add(kind),
            Some(Owed::Close(Some(name))) => self.state.statements.remove(&name),
            Some(Owed::Query(_)) => self.state.statements.remove(b""),
            _ => {}
        }
        while matches!(self.owed.front(), Some(Owed::CopyEnd)) {
            self.owed.pop_front();
        }
        if self.is_at_rest() {
            self.state.rest();
            self.owed.shrink_to(16);
        }
    }

    /// Removes the `Sync` messages that were sent during a copy, which the server ignores, and returns their number.
    fn end_copy(&mut self) -> usize {
        if !std::mem::take(&mut self.is_copying_in) {
            return 0;
        }
        let syncs = self
            .owed
            .iter()
            .skip(1)
            .take_while(|owed| matches!(owed, Owed::Sync))
            .count();
        let has_end = matches!(self.owed.get(1 + syncs), Some(Owed::CopyEnd));
        self.owed.drain(1..1 + syncs + usize::from(has_end));
        syncs
    }
}
