//! Matches the server's responses to the client's requests, to know when a session is at a *boundary*: between transactions, with
//! nothing owed. Only there can it be held, probed, or moved.
//!
//! If a message does not fit, the tracker gives up, and the session is relayed until its server ends.

use std::collections::VecDeque;

use super::frame::{self, Frames, Message, Reader, Verdict};
use super::obstacle::Obstacle;
use super::state::State;
use super::statements::Statement;
use super::words::{self, MAX_NAME_BYTES};
use crate::wire;

/// Maximum number of requests without a response. It limits the memory of a pipeline that the client does not read.
const MAX_OWED: usize = 100_000;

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
    Execute,
    /// The name of the statement, unless a portal is closed.
    Close(Option<Vec<u8>>),
    Sync,
    Query,
    Call,
    /// The end of the client's data for a copy. It has no response.
    CopyEnd,
}

/// What the loss of the server means for a session.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// Nothing was open, except for these bytes: a `BEGIN` that got no response.
    Harmless(Vec<u8>),
    Transaction,
    UnknownOutcome,
    /// The client may be in the middle of a message, so it cannot be sent an error.
    Unspeakable,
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

    pub(super) fn lose_server(&mut self) -> Loss {
        let exchange = &mut self.exchange;
        if exchange.is_opaque || !self.responses.is_between_messages() {
            Loss::Unspeakable
        } else if !self.requests.is_between_messages() {
            Loss::UnknownOutcome
        } else if exchange.is_at_rest() || !exchange.lone_begin.is_empty() {
            exchange.owed.clear();
            exchange.spare_ready = 0;
            Loss::Harmless(std::mem::take(&mut exchange.lone_begin))
        } else if exchange.owed.is_empty() {
            Loss::Transaction
        } else {
            Loss::UnknownOutcome
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Exchange {
    pub(super) state: State,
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
    /// The only open request, if it is a `BEGIN` without any response.
    lone_begin: Vec<u8>,
    /// The number of transactions that have ended.
    pub(super) transactions: u64,
    pub(super) is_opaque: bool,
    /// A request waits for the end of the hold.
    pub(super) is_blocked: bool,
    /// The next request uses a statement that did not survive a move.
    pub(super) uses_lost_statement: bool,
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

    /// Returns whether a request is needed to reach the next boundary. After `Sync` or `Query`, only the response can tell.
    fn passes_hold(&self, tag: u8) -> bool {
        match self.owed.is_empty() {
            true => tag == b'X' || !self.is_at_rest(),
            false => self.is_in_batch || b"dcfHSX".contains(&tag),
        }
    }

    /// Records a request, or returns `None` if it is malformed.
    fn request(&mut self, message: &Message<'_>) -> Option<()> {
        let Message {
            tag,
            body,
            is_whole,
            ..
        } = *message;
        let is_first = self.is_at_rest();
        self.lone_begin.clear();
        self.is_in_batch = !b"SQF".contains(&tag);
        let owed = match tag {
            b'Q' if is_whole => {
                let text = wire::string(body)?.0;
                self.state.query(text);
                if is_first && words::is_begin(text) {
                    wire::put(&mut self.lone_begin, tag, &[body]);
                }
                Owed::Query
            }
            b'Q' => Owed::Query,
            b'P' => {
                let (name, definition) = name(body)?;
                if let Some(replaced) = self.state.statements.get(name) {
                    replaced.is_lost = false;
                }
                Owed::Parse(
                    name.to_vec(),
                    Box::new(self.state.parse(if is_whole { definition } else { b"" })),
                )
            }
            b'B' => {
                let (portal, rest) = name(body)?;
                let (statement, values) = name(rest)?;
                let values = if self.state.has_name_parameters {
                    values
                } else {
                    b""
                };
                Owed::Bind {
                    portal: portal.into(),
                    statement: statement.into(),
                    values: values.into(),
                }
            }
            b'D' | b'C' => match (tag, body.first()?, name(body.get(1..)?)?.0.to_vec()) {
                (b'D', b'S', name) => Owed::DescribeStatement(name),
                (b'D', _, name) => Owed::DescribePortal(name),
                (_, kind, name) => Owed::Close((*kind == b'S').then_some(name)),
            },
            b'E' => Owed::Execute,
            b'S' => Owed::Sync,
            b'F' => {
                self.state.query(b"");
                self.state.note_change();
                Owed::Call
            }
            b'c' | b'f' if !self.owed.is_empty() => Owed::CopyEnd,
            b'c' | b'f' | b'd' | b'H' => return Some(()),
            b'X' => {
                self.has_terminated = true;
                return Some(());
            }
            _ => return None,
        };
        self.is_skipping &= tag != b'S';
        if !self.is_skipping {
            self.owed.push_back(owed);
        }
        (self.owed.len() <= MAX_OWED).then_some(())
    }

    fn is_lost_statement(&mut self, message: &Message<'_>) -> bool {
        let statement = match (message.tag, message.body) {
            (b'B', body) => name(body).and_then(|(_, rest)| name(rest)),
            (b'D', [b'S', rest @ ..]) => name(rest),
            _ => None,
        };
        statement
            .and_then(|(name, _)| self.state.statements.get(name))
            .is_some_and(|statement| statement.is_lost)
    }

    /// Records a response, or returns `None` if no request explains it.
    fn response(&mut self, tag: u8, body: &[u8]) -> Option<()> {
        match tag {
            b'N' | b'A' => return Some(()),
            b'S' => {
                self.state.report(body);
                return Some(());
            }
            b'Z' if self.spare_ready > 0 && !matches!(self.owed.front(), Some(Owed::Sync)) => {
                self.spare_ready -= 1;
                self.is_skipping = false;
                self.is_in_transaction = body != b"I";
                return Some(());
            }
            b'Z' => {}
            _ => self.spare_ready = 0,
        }
        self.lone_begin.clear();
        let is_done = match (tag, self.owed.front()?) {
            (b'D' | b'd' | b'c' | b'H', Owed::Query | Owed::Execute)
            | (b'T' | b'I', Owed::Query)
            | (b'V', Owed::Call) => false,
            (b'1', Owed::Parse(..))
            | (b'2', Owed::Bind { .. })
            | (b'3', Owed::Close(_))
            | (b'I' | b's', Owed::Execute) => true,
            (b't' | b'T' | b'n', Owed::DescribeStatement(name)) => {
                if let Some(statement) = self.state.statements.get(name) {
                    statement.shape.learn(tag, body);
                }
                tag != b't'
            }
            (b'T' | b'n', Owed::DescribePortal(name)) => {
                if let Some((_, statement)) = self
                    .bound
                    .as_ref()
                    .filter(|(portal, _)| portal[..] == name[..])
                    && let Some(statement) = self.state.statements.get(statement)
                {
                    statement.shape.learn(tag, body);
                }
                true
            }
            (b'G', Owed::Query | Owed::Execute) => {
                self.is_copying_in = true;
                false
            }
            (b'C', owed @ (Owed::Query | Owed::Execute)) => {
                let is_done = matches!(owed, Owed::Execute);
                self.state.complete(body);
                self.end_copy();
                is_done
            }
            (b'E', owed) => {
                let skips = !matches!(owed, Owed::Query | Owed::Call | Owed::Sync);
                if matches!(owed, Owed::Parse(name, _) if name.is_empty()) {
                    self.state.statements.remove(b"");
                }
                self.spare_ready = self.end_copy();
                if skips {
                    let sync = self.owed.iter().position(|owed| matches!(owed, Owed::Sync));
                    self.is_skipping = sync.is_none();
                    self.owed.drain(..sync.unwrap_or(self.owed.len()));
                }
                false
            }
            (b'Z', Owed::Sync | Owed::Query | Owed::Call) => {
                self.is_in_transaction = body != b"I";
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

    fn finish_request(&mut self) {
        match self.owed.pop_front() {
            Some(Owed::Parse(name, statement)) => {
                self.bound = None;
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
            Some(Owed::Close(Some(name))) => self.state.statements.remove(&name),
            Some(Owed::Query) => self.state.statements.remove(b""),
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

/// Splits off the name of a statement or portal, as far as PostgreSQL compares it.
fn name(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (name, rest) = wire::string(bytes)?;
    Some((&name[..name.len().min(MAX_NAME_BYTES)], rest))
}

struct Requests<'a> {
    exchange: &'a mut Exchange,
    is_holding: bool,
}

impl Reader for Requests<'_> {
    fn needs_body(tag: u8) -> bool {
        matches!(tag, b'Q' | b'P' | b'B' | b'D' | b'C')
    }

    fn message(&mut self, message: Message<'_>) -> Verdict {
        let exchange = &mut *self.exchange;
        if exchange.is_opaque {
            return Verdict::Forward;
        }
        exchange.is_blocked = self.is_holding && !exchange.passes_hold(message.tag);
        exchange.uses_lost_statement = !exchange.is_blocked && exchange.is_lost_statement(&message);
        if exchange.is_blocked || exchange.uses_lost_statement {
            return Verdict::Keep;
        }
        if exchange.request(&message).is_none() {
            exchange.give_up(Obstacle::Protocol);
        }
        match message.tag {
            b'Q' | b'P' => Verdict::ForwardText,
            _ => Verdict::Forward,
        }
    }

    fn text(&mut self, piece: &[u8]) {
        self.exchange.state.long_text(piece);
    }

    fn malformed(&mut self) {
        self.exchange.give_up(Obstacle::Protocol);
    }
}

impl Reader for Exchange {
    fn needs_body(tag: u8) -> bool {
        !matches!(tag, b'D' | b'd')
    }

    #[inline]
    fn message(&mut self, message: Message<'_>) -> Verdict {
        let Message {
            tag,
            body,
            is_last,
            is_whole,
        } = message;
        if self.is_opaque || tag == b'D' && !self.owed.is_empty() {
            return Verdict::Forward;
        }
        if is_last && is_whole && frame::ends_backend(tag, body) {
            return Verdict::Keep;
        }
        if self.response(tag, body).is_none() {
            self.give_up(Obstacle::Protocol);
        }
        Verdict::Forward
    }

    fn malformed(&mut self) {
        self.give_up(Obstacle::Protocol);
    }
}
