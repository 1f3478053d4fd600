//! Answers held requests after a cancel, as a server would whose first query or write was slow.
//!
//! A client need not wait for a response before it sends its next request, so any request may rely on an earlier one. On a direct
//! connection, a cancel has only microseconds to hit a `BEGIN` or a `SET ROLE`. So these never fail alone here: a begin succeeds, and
//! its block fails. If any other request could leave something for the next one, the session ends.

use std::collections::BTreeSet;

use super::{Exchange, Name};
use crate::session::cursor::begins_with;
use crate::session::effect::Effect;
use crate::session::frame::{Frames, Message, Reader, Verdict, name};
use crate::session::kind::Kind;
use crate::session::routines::Routines;
use crate::session::statements::Statement;
use crate::session::words::{self, Place};
use crate::wire::{self, Status, request, response};

pub(in crate::session) const CANCELED: &str = "57014";
/// Maximum number of statements and portals that wait to be closed. It limits the memory of a session without a server.
const MAX_CLOSES: usize = 10_000;

/// What the client has been answered, and its server must do before it gets another request.
#[derive(Debug, Default)]
pub(in crate::session) struct Backlog {
    /// The type and the name from each `Close`.
    pub(in crate::session) closes: BTreeSet<(u8, Name)>,
    pub(in crate::session) has_failed_block: bool,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.closes.is_empty() && !self.has_failed_block
    }
}

/// What a message asks for, if the router can answer it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    /// A begin, with its command tag.
    Begin(&'static str),
    /// Something that may take long, and leaves nothing in the session.
    Passing,
    /// A commit or a rollback. It can only be skipped.
    End,
}

/// How far an interruption has come.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::session) enum Progress {
    /// It needs more of the client's messages.
    Waiting,
    Finished,
    /// The session must end.
    Impossible,
}

/// One cancel of the requests that are held at a boundary.
#[derive(Default)]
pub(in crate::session) struct Interruption {
    frames: Frames,
    batch: Batch,
}

/// What the client has been answered so far.
#[derive(Default)]
struct Batch {
    is_open: bool,
    /// The portal of a begin, with its command tag.
    begin: Option<(Name, &'static str)>,
    /// A begin has succeeded, so the cancel is for the next statement, even if that has not arrived.
    has_begun: bool,
    /// The error was sent. The rest of its batch is skipped.
    has_failed: bool,
    is_impossible: bool,
}

impl Interruption {
    /// Answers the first of the `held` messages into `out`, and returns their length. `routines` are those of the database, if they are known.
    pub(in crate::session) fn answer(
        &mut self,
        exchange: &mut Exchange,
        routines: Option<&Routines>,
        held: &[u8],
        out: &mut Vec<u8>,
    ) -> (usize, Progress) {
        exchange.is_blocked = false;
        exchange.is_errand_done = false;
        let batch = &mut self.batch;
        let mut reader = Answers {
            batch,
            exchange,
            routines,
            out,
        };
        let length = self.frames.scan(held, &mut reader);
        let has_nothing_to_cancel = !batch.has_begun && length == held.len();
        let progress = match () {
            () if batch.is_impossible => Progress::Impossible,
            () if batch.is_open || !self.frames.is_between_messages() => Progress::Waiting,
            () if batch.has_failed || has_nothing_to_cancel => Progress::Finished,
            () => Progress::Waiting,
        };
        (length, progress)
    }

    /// Stops waiting for the statement behind a begin, which a person may type much later. Returns whether the session can continue.
    pub(in crate::session) fn fail_block(&self, exchange: &mut Exchange) -> bool {
        let is_at_boundary = !self.batch.is_open && self.frames.is_between_messages();
        exchange.backlog.has_failed_block |= self.batch.has_begun;
        is_at_boundary
    }
}

struct Answers<'a> {
    batch: &'a mut Batch,
    exchange: &'a mut Exchange,
    routines: Option<&'a Routines>,
    out: &'a mut Vec<u8>,
}

impl Reader for Answers<'_> {
    fn needs_body(&self, tag: u8) -> bool {
        !request::begins_nothing(tag)
    }

    fn message(&mut self, message: Message<'_>) -> Verdict {
        if self.batch.has_failed && !self.batch.is_open {
            return Verdict::Keep;
        }
        if self.answer(&message).is_none() {
            self.batch.is_impossible = true;
            return Verdict::Keep;
        }
        Verdict::Forward
    }

    fn malformed(&mut self) {
        self.batch.is_impossible = true;
    }
}

impl Answers<'_> {
    /// Returns `None` if no answer is safe.
    fn answer(&mut self, message: &Message<'_>) -> Option<()> {
        let Message { tag, body, .. } = *message;
        let is_skipping = self.batch.has_failed;
        match tag {
            request::SYNC => {}
            request::TERMINATE => return None,
            _ if request::begins_nothing(tag) => return Some(()),
            request::CLOSE => {
                self.close(*body.first()?, name(body.get(1..)?)?.0)?;
                if !is_skipping {
                    wire::put(self.out, response::CLOSE_COMPLETE, &[]);
                }
            }
            _ => {
                let work = self.work_of(message)?;
                // Otherwise a later `Bind` would run the statement that this message replaces.
                if (tag == request::QUERY || tag == request::PARSE && body.starts_with(b"\0"))
                    && self.exchange.state.statements.get(b"").is_some()
                {
                    self.close(request::OF_STATEMENT, b"")?;
                }
                match (work, is_skipping) {
                    (Work::Begin(command), false) => self.begin(tag, body, command)?,
                    (Work::Passing, false) => self.fail(),
                    (Work::Passing | Work::End, true) => {}
                    (Work::Begin(_), true) | (Work::End, false) => return None,
                }
            }
        }
        self.batch.is_open = tag != request::SYNC && (is_skipping || !request::ends_batch(tag));
        if !self.batch.is_open {
            self.batch.begin = None;
            self.status().put(self.out);
        }
        Some(())
    }

    fn status(&self) -> Status {
        match self.exchange.backlog.has_failed_block {
            true => Status::Failed,
            false if self.batch.has_begun => Status::InBlock,
            false => Status::Idle,
        }
    }

    fn work_of(&mut self, message: &Message<'_>) -> Option<Work> {
        let statements = &mut self.exchange.state.statements;
        let text = match (message.tag, message.body) {
            (request::QUERY, body) if message.is_whole => wire::string(body)?.0,
            (request::PARSE, body) if message.is_whole => wire::string(name(body)?.1)?.0,
            (request::BIND, body) => match statements.get(name(name(body)?.1)?.0) {
                Some(statement) if !statement.definition.is_empty() => statement.text(),
                // Its `Parse` may have been skipped.
                None if self.batch.has_failed => return Some(Work::Passing),
                _ => return None,
            },
            (request::EXECUTE, portal) | (request::DESCRIBE, [request::OF_PORTAL, portal @ ..]) => {
                return Some(match &self.batch.begin {
                    Some((own, command)) if **own == *name(portal)?.0 => Work::Begin(command),
                    _ => Work::Passing,
                });
            }
            (request::DESCRIBE, _) => return Some(Work::Passing),
            _ => return None,
        };
        match Kind::of(text) {
            Kind::Begin if begins_with(text.trim_ascii(), "start") => {
                Some(Work::Begin("START TRANSACTION"))
            }
            Kind::Begin => Some(Work::Begin("BEGIN")),
            Kind::Commit | Kind::Rollback => Some(Work::End),
            Kind::Plain => {
                let routines = self.routines?;
                let mut effect = words::search(text, &routines.named, Place::Request, |_| {});
                effect.include(&routines.implicit);
                let is_lasting = effect.is_stateful() || !effect.name_parameters.is_empty();
                (!is_lasting).then_some(Work::Passing)
            }
            Kind::Other => None,
        }
    }

    /// Lets one message of a begin succeed.
    fn begin(&mut self, tag: u8, body: &[u8], command: &'static str) -> Option<()> {
        if self.status() != Status::Idle {
            return None;
        }
        match tag {
            request::PARSE => {
                // The server gets the statement before its next use. A name would also need a placeholder there.
                let state = &mut self.exchange.state;
                let statement = Statement {
                    is_pending: true,
                    ..state.parse(body.strip_prefix(b"\0")?, Kind::Begin, Effect::default())
                };
                state.statements.insert(Vec::new(), statement);
                wire::put(self.out, response::PARSE_COMPLETE, &[]);
            }
            request::BIND => {
                self.batch.begin = Some((name(body)?.0.into(), command));
                wire::put(self.out, response::BIND_COMPLETE, &[]);
            }
            request::DESCRIBE => wire::put(self.out, response::NO_DATA, &[]),
            _ => {
                (self.batch.has_begun, self.batch.begin) = (true, None);
                let tag = [command.as_bytes(), b"\0"];
                wire::put(self.out, response::COMMAND_COMPLETE, &tag);
            }
        }
        Some(())
    }

    fn fail(&mut self) {
        self.batch.has_failed = true;
        self.exchange.backlog.has_failed_block |= self.batch.has_begun;
        let message = "canceling statement due to user request";
        wire::put_error(self.out, "ERROR", CANCELED, message);
    }

    fn close(&mut self, of: u8, name: &[u8]) -> Option<()> {
        if of == request::OF_STATEMENT {
            self.exchange.state.statements.remove(name);
        }
        let closes = &mut self.exchange.backlog.closes;
        closes.insert((of, name.into()));
        (closes.len() <= MAX_CLOSES).then_some(())
    }
}
