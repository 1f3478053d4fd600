//! What the client's recent requests can have done to its transaction.
//!
//! A block commits only on a request. If the router has written none that could, and has closed the connection, the transaction is rolled
//! back. That holds in every mode of replication, and for a deposed primary that still runs.

use super::kind::Kind;
use crate::wire::{self, Status, request};

/// The statements that were sent after the request that got the last `ReadyForQuery`, answered or not.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Recent {
    first: Option<Kind>,
    has_more: bool,
    /// A statement after the first is not plain.
    has_other: bool,
    /// The batch of the first statement has ended.
    is_batch_over: bool,
    has_second_batch: bool,
}

impl Recent {
    pub(super) fn add(&mut self, kind: Kind) {
        self.has_more = self.first.is_some();
        self.has_other |= self.has_more && kind != Kind::Plain;
        self.has_second_batch |= self.is_batch_over;
        self.first.get_or_insert(kind);
    }

    pub(super) fn end_batch(&mut self) {
        self.is_batch_over = self.first.is_some();
    }

    /// Returns whether the requests belong to a block, and cannot have committed. `status` is that of the last `ReadyForQuery`.
    pub(super) fn is_rolled_back(self, status: Status) -> bool {
        match (status, self.first) {
            // If a `BEGIN` fails, the server skips the rest of its batch, but runs the next one in autocommit.
            (Status::Idle, first) => {
                first == Some(Kind::Begin) && !self.has_other && !self.has_second_batch
            }
            (_, None | Some(Kind::Plain)) => !self.has_other,
            (_, Some(Kind::Rollback)) => !self.has_more,
            _ => false,
        }
    }

    pub(super) fn is_rollback(self) -> bool {
        self.first == Some(Kind::Rollback)
    }
}

/// The only open request, if it is a begin, commit, or rollback without any response. Only such a request is ever sent twice.
#[derive(Debug)]
pub(super) struct Lone {
    pub(super) kind: Kind,
    pub(super) bytes: Vec<u8>,
    has_executed: bool,
    is_complete: bool,
}

impl Lone {
    pub(super) fn new(kind: Kind) -> Option<Self> {
        (kind == Kind::Begin || kind.ends_block()).then(|| Self {
            kind,
            bytes: Vec::new(),
            has_executed: false,
            is_complete: false,
        })
    }

    /// Adds a message, or returns `None` if it belongs to another statement.
    pub(super) fn with(mut self, tag: u8, body: &[u8], kind: Option<Kind>) -> Option<Self> {
        let belongs = match tag {
            request::SYNC | request::FLUSH => true,
            request::DESCRIBE => !self.has_executed,
            _ => !self.has_executed && kind == Some(self.kind),
        };
        if !belongs || self.is_complete {
            return None;
        }
        self.has_executed |= matches!(tag, request::QUERY | request::EXECUTE);
        self.is_complete = request::ends_batch(tag);
        wire::put(&mut self.bytes, tag, &[body]);
        Some(self)
    }
}

/// How the router treats the open transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Course {
    #[default]
    Usual,
    /// The server has a failed block in its place. Each error, and the response to a commit, becomes this `ErrorResponse`.
    Lost(Vec<u8>),
    /// The router has read its id, and the commit follows.
    Committing,
    /// It has committed on a server that was lost. The commit is repeated in an empty block, for its response.
    Committed,
}

/// What the loss of the server means for a session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// Nothing was open, except for these bytes: a `BEGIN` that got no response.
    Harmless(Vec<u8>),
    /// The transaction is rolled back, and a failed block can replace it. These bytes are its unanswered end.
    Replaceable(Vec<u8>),
    /// The transaction is rolled back, and the session cannot continue.
    RolledBack,
    /// These bytes are a commit without a response.
    Commit(Vec<u8>),
    UnknownOutcome,
    /// The client may be in the middle of a message, so it cannot be sent an error.
    Unspeakable,
}
