//! Records a client's messages, or keeps them back.

use super::{Errand, Exchange, Owed};
use crate::session::effect::Effect;
use crate::session::frame::{Message, Reader, Verdict, name};
use crate::session::kind::Kind;
use crate::session::obstacle::Obstacle;
use crate::session::statements::Statement;
use crate::session::transaction::{Course, Lone};
use crate::session::words;
use crate::wire::{self, Status, request};

/// Maximum number of open requests among which the `Parse` of a statement or the `Bind` of a portal is sought.
const MAX_LOOKBACK: usize = 256;
/// Maximum number of requests without a response. It limits the memory of a pipeline that the client does not read.
const MAX_OWED: usize = 100_000;

/// What is known of the statement that a message names.
#[derive(Clone, Copy, Default)]
struct Subject {
    kind: Option<Kind>,
    signals: bool,
}

pub(super) struct Requests<'a> {
    pub(super) exchange: &'a mut Exchange,
    pub(super) is_holding: bool,
}

impl Reader for Requests<'_> {
    fn needs_body(&self, tag: u8) -> bool {
        !request::begins_nothing(tag)
    }

    fn message(&mut self, message: Message<'_>) -> Verdict {
        let exchange = &mut *self.exchange;
        if exchange.is_opaque {
            return Verdict::Forward;
        }
        // The treatment of a later batch depends on whether this one ends the transaction.
        let is_holding = self.is_holding || exchange.course != Course::Usual;
        exchange.is_blocked = is_holding && !exchange.passes_hold(message.tag);
        if !exchange.is_blocked && exchange.offer(&message).is_none() {
            exchange.give_up(Obstacle::Protocol);
        }
        if exchange.is_blocked || exchange.errand.is_some() {
            return Verdict::Keep;
        }
        match message.tag {
            request::QUERY | request::PARSE => Verdict::ForwardText,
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

impl Exchange {
    /// Returns whether a request is needed to reach the next boundary. After `Sync` or `Query`, only the response can tell.
    fn passes_hold(&self, tag: u8) -> bool {
        match self.owed.is_empty() {
            true => tag == request::TERMINATE || self.may_begin_one || !self.is_at_rest(),
            false => self.is_in_batch || request::begins_nothing(tag),
        }
    }

    /// Finds the statement that a `Bind` would use. A `Parse` in an earlier batch may fail, and leave another one under the name.
    fn subject_of(&mut self, name: &[u8]) -> Subject {
        let of = |statement: &Statement| Subject {
            kind: Some(statement.kind),
            signals: statement.effect.signals,
        };
        let unknown = Subject {
            kind: Some(Kind::Other),
            signals: false,
        };
        let mut is_same_batch = true;
        for (distance, owed) in self.owed.iter().rev().enumerate() {
            match owed {
                Owed::Parse(parsed, statement) if parsed == name && is_same_batch => {
                    return of(statement);
                }
                Owed::Parse(parsed, statement) if parsed == name => {
                    return Subject {
                        kind: unknown.kind,
                        ..of(statement)
                    };
                }
                _ if distance == MAX_LOOKBACK => return unknown,
                _ => is_same_batch &= !owed.ends_batch(),
            }
        }
        self.state
            .statements
            .get(name)
            .map_or(unknown, |statement| of(statement))
    }

    /// Finds what an `Execute` would run. A `Bind` in an earlier batch may fail, and leave another portal under the name.
    fn kind_of_portal(&self, name: &[u8]) -> Kind {
        let mut is_same_batch = true;
        for (distance, owed) in self.owed.iter().rev().enumerate() {
            match owed {
                Owed::Bind { .. } if is_same_batch => break,
                Owed::Bind { .. } => return Kind::Other,
                _ if distance == MAX_LOOKBACK => return Kind::Other,
                _ => is_same_batch &= !matches!(owed, Owed::Sync),
            }
        }
        match &self.portal {
            Some((portal, kind)) if **portal == *name => *kind,
            _ => Kind::Other,
        }
    }

    /// Records a request unless it needs an errand first. Returns `None` if it is malformed.
    fn offer(&mut self, message: &Message<'_>) -> Option<()> {
        let Message {
            tag,
            body,
            is_whole,
            ..
        } = *message;
        let (mut subject, mut effect, mut pending) = (Subject::default(), Effect::default(), None);
        match (tag, body) {
            (request::QUERY | request::PARSE, _) if is_whole => {
                let (statement, text) = if tag == request::PARSE {
                    name(body)?
                } else {
                    (&b""[..], body)
                };
                let text = wire::string(text)?.0;
                effect = self.state.search(text);
                subject = Subject {
                    kind: Some(Kind::of(text)),
                    signals: effect.signals && statement.is_empty(),
                };
                if effect.executes {
                    let mut names = words::executed_statements(text).into_iter();
                    pending = names.find(|name| self.state.statements.is_pending(name));
                }
            }
            (request::QUERY | request::PARSE | request::FUNCTION_CALL, _) => {
                subject.kind = Some(Kind::Other)
            }
            (request::BIND, _) => {
                let statement = name(name(body)?.1)?.0;
                subject = self.subject_of(statement);
                pending = self
                    .state
                    .statements
                    .is_pending(statement)
                    .then(|| statement.to_vec());
            }
            (request::DESCRIBE, [request::OF_STATEMENT, rest @ ..]) => {
                let statement = name(rest)?.0;
                pending = self
                    .state
                    .statements
                    .is_pending(statement)
                    .then(|| statement.to_vec());
            }
            (request::EXECUTE, _) => subject.kind = Some(self.kind_of_portal(name(body)?.0)),
            _ => {}
        }
        let is_first = self.owed.is_empty() && (!self.is_in_batch || self.is_at_rest());
        let is_lone_commit =
            is_first && self.status == Status::InBlock && subject.kind == Some(Kind::Commit);
        self.errand = match pending {
            _ if !self.backlog.is_empty() && tag != request::TERMINATE => Some(Errand::CatchUp),
            _ if self.could_escape(tag, subject.kind) => Some(Errand::Refuse),
            _ if self.is_skipping => None,
            Some(statement) => Some(Errand::Prepare(statement)),
            None if self.is_errand_done => None,
            None if subject.signals && is_whole => Some(Errand::Translate),
            None if is_lone_commit
                && self.policy.identifies_commits
                && self.course == Course::Usual =>
            {
                Some(Errand::Identify)
            }
            None => None,
        };
        if self.errand.is_some() {
            return Some(());
        }
        self.is_errand_done = false;
        let lone = if is_first {
            subject.kind.and_then(Lone::new)
        } else {
            self.lone.take()
        };
        self.lone = lone
            .filter(|_| is_whole)
            .and_then(|lone| lone.with(tag, body, subject.kind));
        self.request(message, subject.kind.unwrap_or_default(), effect)
    }

    /// Returns whether the transaction is lost, and the message could end it in a way that the router cannot report.
    fn could_escape(&self, tag: u8, kind: Option<Kind>) -> bool {
        let executes = matches!(
            tag,
            request::QUERY | request::EXECUTE | request::FUNCTION_CALL
        );
        matches!(self.course, Course::Lost(_))
            && !self.is_skipping
            && match (self.last_executed, kind) {
                (Some(last), _) if last.ends_block() => !request::begins_nothing(tag),
                (_, Some(Kind::Other)) | (Some(_), Some(Kind::Commit)) => executes,
                _ => false,
            }
    }

    fn request(&mut self, message: &Message<'_>, kind: Kind, effect: Effect) -> Option<()> {
        let Message {
            tag,
            body,
            is_whole,
            ..
        } = *message;
        self.is_in_batch = !request::ends_batch(tag);
        self.is_unflushed = self.is_in_batch;
        self.last_executed = self.last_executed.filter(|_| self.is_in_batch);
        let owed = match tag {
            request::QUERY => {
                self.state.query(effect);
                Owed::Query(kind)
            }
            request::PARSE => {
                let (name, definition) = name(body)?;
                Owed::Parse(
                    name.to_vec(),
                    Box::new(self.state.parse(
                        if is_whole { definition } else { b"" },
                        kind,
                        effect,
                    )),
                )
            }
            request::BIND => {
                let (portal, rest) = name(body)?;
                let (statement, values) = name(rest)?;
                let values = if self.state.needs_values { values } else { b"" };
                self.portal = (!self.is_skipping).then(|| (portal.into(), kind));
                Owed::Bind {
                    portal: portal.into(),
                    statement: statement.into(),
                    values: values.into(),
                }
            }
            request::DESCRIBE | request::CLOSE => {
                match (tag, *body.first()?, name(body.get(1..)?)?.0.to_vec()) {
                    (request::DESCRIBE, request::OF_STATEMENT, name) => {
                        Owed::DescribeStatement(name)
                    }
                    (request::DESCRIBE, _, name) => Owed::DescribePortal(name),
                    (_, of, name) => Owed::Close((of == request::OF_STATEMENT).then_some(name)),
                }
            }
            request::EXECUTE => {
                self.last_executed = Some(kind);
                Owed::Execute(kind)
            }
            request::SYNC => Owed::Sync,
            request::FUNCTION_CALL => {
                self.state.query(effect);
                self.state.note_change();
                Owed::Call
            }
            request::COPY_DONE | request::COPY_FAIL if !self.owed.is_empty() => Owed::CopyEnd,
            request::COPY_DONE | request::COPY_FAIL | request::COPY_DATA | request::FLUSH => {
                return Some(());
            }
            request::TERMINATE => {
                self.has_terminated = true;
                return Some(());
            }
            _ => return None,
        };
        self.is_skipping &= tag != request::SYNC;
        if !self.is_skipping {
            self.owed.push_back(owed);
        }
        (self.owed.len() <= MAX_OWED).then_some(())
    }
}
