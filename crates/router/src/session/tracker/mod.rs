//! Matches the server's responses to the client's requests, to know when a session is at a *boundary*: between transactions, with
//! nothing owed. Only there can it be held, probed, or moved.
//!
//! If a message does not fit, the tracker gives up, and the session is relayed until its server ends.

mod interruption;
mod requests;
mod responses;

use std::collections::VecDeque;

use self::interruption::Backlog;
pub(super) use self::interruption::{CANCELED, Interruption, Progress};
use self::requests::Requests;
use super::frame::Frames;
use super::kind::Kind;
use super::obstacle::Obstacle;
use super::state::State;
use super::statements::Statement;
use super::transaction::{Course, Lone, Loss, Recent};
use super::writing::Writing;
use crate::wire::{self, Status, response};

type Name = Box<[u8]>;

/// A request whose response is not complete.
#[derive(Debug)]
enum Owed {
    Parse(Vec<u8>, Box<Statement>),
    Bind {
        portal: Name,
        statement: Name,
        values: Box<[u8]>,
    },
    DescribeStatement(Vec<u8>),
    DescribePortal(Vec<u8>),
    Execute(Kind),
    /// The name of the statement, unless a portal is closed.
    Close(Option<Vec<u8>>),
    Sync,
    Query(Kind),
    Call,
    /// The end of the client's data for a copy. It has no response.
    CopyEnd,
}

impl Owed {
    fn ends_batch(&self) -> bool {
        matches!(self, Self::Sync | Self::Query(_) | Self::Call)
    }
}

/// What the router must do before the client's next message may be forwarded.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Errand {
    /// Work off the backlog that a cancel has left.
    CatchUp,
    /// Prepare this statement on the new server.
    Prepare(Vec<u8>),
    /// Replace the process ids of former backends.
    Translate,
    /// Read the id of the transaction that the message commits.
    Identify,
    /// Close the session, because the message could end a lost transaction unnoticed.
    Refuse,
}

/// Why the server's next message may not be forwarded as it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Objection {
    /// It says that a commit has stopped waiting for a standby, or is the success before such a warning.
    Unconfirmed,
    /// It is about a block that only stands for the client's transaction.
    Misleading,
}

/// The router's settings, as far as they apply to the present server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Policy {
    pub(super) confirms_commits: bool,
    pub(super) replaces_transactions: bool,
    pub(super) identifies_commits: bool,
}

#[derive(Debug, Default)]
pub(super) struct Tracker {
    requests: Frames,
    responses: Frames,
    pub(super) exchange: Exchange,
}

impl Tracker {
    /// Returns how many of the client's bytes may be forwarded. With `is_holding`, no new transaction begins.
    pub(super) fn requests(&mut self, bytes: &[u8], is_holding: bool) -> usize {
        self.exchange.is_blocked = false;
        self.exchange.errand = None;
        match self.exchange.is_opaque {
            true => bytes.len(),
            false => self.requests.scan(
                bytes,
                &mut Requests {
                    exchange: &mut self.exchange,
                    is_holding,
                },
            ),
        }
    }

    /// Returns how many of the server's bytes may be forwarded. The message with which a backend ends is kept back.
    pub(super) fn responses(&mut self, bytes: &[u8]) -> usize {
        match self.exchange.is_opaque {
            true => bytes.len(),
            false => self.responses.scan(bytes, &mut self.exchange),
        }
    }

    pub(super) fn is_at_boundary(&self) -> bool {
        self.exchange.is_at_rest()
            && self.requests.is_between_messages()
            && self.responses.is_between_messages()
    }

    /// Returns whether the router can send requests of its own, also within a transaction.
    pub(super) fn is_answered(&self) -> bool {
        self.exchange.owed.is_empty() && self.responses.is_between_messages()
    }

    pub(super) fn lose_server(&mut self) -> Loss {
        let exchange = &mut self.exchange;
        (exchange.errand, exchange.objection, exchange.is_errand_done) = (None, None, false);
        if exchange.is_opaque || !self.responses.is_between_messages() {
            return Loss::Unspeakable;
        }
        let mut recent = exchange.answered;
        for owed in &exchange.owed {
            match owed {
                Owed::Execute(kind) | Owed::Query(kind) => recent.add(*kind),
                Owed::Call => recent.add(Kind::Other),
                _ => {}
            }
            if owed.ends_batch() {
                recent.end_batch();
            }
        }
        let is_lost = matches!(exchange.course, Course::Lost(_));
        let is_rolled_back = recent.is_rolled_back(exchange.status);
        let is_whole = self.requests.is_between_messages();
        let loss = match (exchange.lone.take().filter(|_| is_whole), exchange.status) {
            _ if exchange.course == Course::Committed => return Loss::UnknownOutcome,
            _ if is_whole && exchange.is_at_rest() => Loss::Harmless(Vec::new()),
            (Some(lone), Status::Idle) => Loss::Harmless(lone.bytes),
            (Some(lone), _) if is_lost || is_rolled_back => Loss::Replaceable(lone.bytes),
            (Some(lone), _) if exchange.course == Course::Committing => Loss::Commit(lone.bytes),
            _ if is_rolled_back && is_whole && !recent.is_rollback() => {
                return Loss::Replaceable(Vec::new());
            }
            _ if is_rolled_back || is_lost => return Loss::RolledBack,
            _ => return Loss::UnknownOutcome,
        };
        exchange.owed.clear();
        (
            exchange.spare_ready,
            exchange.is_in_batch,
            exchange.last_executed,
        ) = (0, false, None);
        loss
    }
}

#[derive(Debug, Default)]
pub(super) struct Exchange {
    pub(super) state: State,
    pub(super) writing: Writing,
    owed: VecDeque<Owed>,
    /// The last `ReadyForQuery` reported a transaction, or a `Bind` has begun one since.
    is_in_transaction: bool,
    /// After an error in the extended protocol, the server skips everything up to `Sync`, even a `Query`.
    is_skipping: bool,
    /// The last request needs a further one before the server must respond.
    is_in_batch: bool,
    is_copying_in: bool,
    /// The number of `Sync` messages from a failed copy. The server answers those that the copy had not read.
    spare_ready: usize,
    /// The last portal with its statement.
    bound: Option<(Name, Name)>,
    /// The portal of the last `Bind` that was sent, with the kind of its statement. After an error, that `Bind` may not have run.
    portal: Option<(Name, Kind)>,
    /// The status in the last `ReadyForQuery`, and what was answered after it.
    status: Status,
    answered: Recent,
    has_failed: bool,
    /// The last statement of the batch that the client is sending.
    last_executed: Option<Kind>,
    lone: Option<Lone>,
    pub(super) course: Course,
    pub(super) policy: Policy,
    /// The number of transactions that have ended.
    pub(super) transactions: u64,
    pub(super) is_opaque: bool,
    /// A request waits for the end of the hold, or for earlier responses.
    pub(super) is_blocked: bool,
    /// One transaction may begin despite the hold.
    pub(super) may_begin_one: bool,
    /// The server may keep responses back until it gets `Flush` or `Sync`.
    is_unflushed: bool,
    pub(super) backlog: Backlog,
    pub(super) errand: Option<Errand>,
    /// The next request was translated, or needs no id.
    pub(super) is_errand_done: bool,
    pub(super) objection: Option<Objection>,
    /// A standby has the commit that the next warning is about.
    pub(super) is_confirmed: bool,
    pub(super) has_terminated: bool,
}

impl Exchange {
    pub(super) fn give_up(&mut self, obstacle: Obstacle) {
        self.is_opaque = true;
        self.owed = VecDeque::new();
        self.state.prevent(obstacle);
    }

    fn is_at_rest(&self) -> bool {
        self.owed.is_empty() && !(self.is_in_transaction || self.is_skipping || self.is_opaque)
    }

    /// Returns whether the server owes the client a response, or waits for the rest of a batch.
    pub(super) fn has_open_request(&self) -> bool {
        !self.owed.is_empty() || self.is_in_batch && !self.is_at_rest()
    }

    pub(super) fn take_unflushed(&mut self) -> bool {
        std::mem::take(&mut self.is_unflushed)
    }

    /// Records that the server has worked off the backlog, and has reported `status`.
    pub(super) fn clear_backlog(&mut self, status: Status) {
        self.backlog = Backlog::default();
        (self.status, self.is_in_transaction) = (status, status != Status::Idle);
        (self.is_in_batch, self.spare_ready) = (false, 0);
    }

    /// Records that the server has failed a request of the router within the client's batch.
    pub(super) fn skip_batch(&mut self) {
        (self.is_skipping, self.has_failed) = (true, true);
    }

    /// Records that the server has a failed block, and answers the open requests with `error`. Returns whether the server must skip
    /// the rest of a batch.
    pub(super) fn fail_open_requests(&mut self, error: &[u8], out: &mut Vec<u8>) -> bool {
        (self.status, self.is_in_transaction, self.answered) =
            (Status::Failed, true, Recent::default());
        self.spare_ready = 0;
        while let Some(owed) = self.owed.front() {
            let (tag, body) = match self.has_failed && owed.ends_batch() {
                true => (response::READY_FOR_QUERY, &[Status::Failed as u8][..]),
                false => (response::ERROR, error),
            };
            wire::put(out, tag, &[body]);
            self.response(tag, body);
        }
        self.is_skipping
    }
}
