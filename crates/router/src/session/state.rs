//! What the router knows of a session's state, and whether that knowledge is current. A lost server cannot be asked.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::frame;
use super::obstacle::Obstacle;
use super::routines::Routines;
use super::snapshot::Snapshot;
use super::statements::{Statement, Statements};
use super::words::{self, Effect};
use crate::wire;

/// The values of `ParameterStatus` messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Parameters(Vec<Box<[u8]>>);

impl Parameters {
    pub(super) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.0.iter().find_map(|body| {
            body.strip_prefix(name)?
                .strip_prefix(b"\0")?
                .strip_suffix(b"\0")
        })
    }

    pub(super) fn record(&mut self, body: &[u8]) {
        let name = |body| wire::string(body).unwrap_or_default().0;
        match self.0.iter().position(|known| name(known) == name(body)) {
            Some(at) => self.0[at] = body.into(),
            None => self.0.push(body.into()),
        }
    }

    /// Takes the values of `actual`, and appends a message for each one that differs.
    pub(super) fn update(&mut self, actual: Self, out: &mut Vec<u8>) {
        for body in actual.0.iter().filter(|body| !self.0.contains(body)) {
            wire::put(out, b'S', &[body]);
        }
        *self = actual;
    }
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) statements: Statements,
    pub(super) snapshot: Snapshot,
    /// What the client has been sent.
    pub(super) parameters: Parameters,
    pub(super) routines: Arc<Routines>,
    /// The sum of the effects of all requests.
    past: Effect,
    /// The snapshot may be outdated.
    pub(super) is_changed: bool,
    /// A request has run since the routines were verified and the snapshot was read.
    pub(super) is_active: bool,
    /// The tag `SET` would mean a change: the open requests have more than `SET LOCAL`.
    may_set: bool,
    /// A statement takes the name of a setting as a parameter, so the values of each `Bind` are needed.
    pub(super) has_name_parameters: bool,
}

impl State {
    /// Returns why the session would be closed if its server were lost now.
    pub(super) fn obstacle(&self) -> Option<Obstacle> {
        self.known_obstacle()
            .or(self.is_changed.then_some(Obstacle::Changed))
    }

    /// Returns why the session would be closed in a planned stop, as of the last probe.
    pub(super) fn known_obstacle(&self) -> Option<Obstacle> {
        self.past.obstacle.or(self.snapshot.obstacle)
    }

    /// Returns whether no probe could make the session movable again.
    pub(super) fn is_pinned(&self) -> bool {
        self.past.obstacle.is_some()
    }

    pub(super) fn prevent(&mut self, obstacle: Obstacle) {
        self.past.prevent(obstacle);
    }

    pub(super) fn names(&self) -> &[String] {
        &self.past.names
    }

    pub(super) fn note_change(&mut self) {
        self.is_changed = true;
        self.past.changes = true;
    }

    pub(super) fn query(&mut self, text: &[u8]) {
        let mut effect = words::search(text, &self.routines.named);
        if !effect.name_parameters.is_empty() {
            effect.prevent(Obstacle::ComputedName);
        }
        self.run(effect);
    }

    /// Searches a piece of a text that is too long to keep. A name could be cut, so any change ends the ability to move.
    pub(super) fn long_text(&mut self, piece: &[u8]) {
        let mut effect = words::search(piece, &self.routines.named);
        if effect.changes {
            effect.prevent(Obstacle::LongRequest);
        }
        self.run(effect);
    }

    /// Returns the statement of a `Parse`. `definition` is empty if the message is too long to keep.
    pub(super) fn parse(&mut self, definition: &[u8]) -> Statement {
        let effect = words::search(
            wire::string(definition).unwrap_or_default().0,
            &self.routines.named,
        );
        self.has_name_parameters |= !effect.name_parameters.is_empty();
        // `EXECUTE` can run the statement without a `Bind`.
        self.past.changes |= effect.is_stateful();
        Statement {
            definition: definition.to_vec(),
            effect,
            ..Statement::default()
        }
    }

    /// Records a completed `Bind`. `values` is the part after the names, if [`Self::has_name_parameters`] was set.
    pub(super) fn bind(&mut self, statement: &[u8], values: &[u8]) {
        let mut effect = match self.statements.get(statement) {
            Some(statement) => statement.effect.clone(),
            // `PREPARE` has created it.
            None => Effect {
                executes: true,
                ..Effect::default()
            },
        };
        for number in std::mem::take(&mut effect.name_parameters) {
            match parameter(values, number) {
                Some(name) => effect.add_name(name),
                None => effect.prevent(Obstacle::ComputedName),
            }
        }
        self.run(effect);
    }

    fn run(&mut self, mut effect: Effect) {
        self.is_active = true;
        self.may_set |= effect.mentions_set;
        if effect.executes && self.has_name_parameters {
            effect.prevent(Obstacle::ComputedName);
        }
        effect.include(&self.routines.implicit);
        self.apply(&effect);
    }

    fn apply(&mut self, effect: &Effect) {
        let names = self.past.names.len();
        self.past.include(effect);
        // Even `SET LOCAL` defines a custom setting for the rest of the session, with an empty value.
        self.is_changed |= effect.changes
            || self.past.names.len() > names
            || self.past.changes && (effect.reverts || effect.executes);
    }

    /// Records the tag of a `CommandComplete`.
    pub(super) fn complete(&mut self, tag: &[u8]) {
        let end = tag
            .iter()
            .position(|byte| *byte == 0 || byte.is_ascii_digit());
        match tag[..end.unwrap_or(tag.len())].trim_ascii_end() {
            b"SELECT" | b"INSERT" | b"UPDATE" | b"DELETE" | b"MERGE" | b"COPY" | b"FETCH"
            | b"MOVE" | b"DECLARE CURSOR" | b"BEGIN" | b"START TRANSACTION" | b"COMMIT"
            | b"ROLLBACK" | b"SAVEPOINT" | b"RELEASE" | b"SHOW" | b"EXPLAIN" | b"LOCK TABLE"
            | b"NOTIFY" | b"TRUNCATE TABLE" | b"SET CONSTRAINTS" => {}
            b"SET" if !self.may_set => {}
            b"RESET" | b"UNLISTEN" | b"CLOSE CURSOR" | b"CLOSE CURSOR ALL" => {
                self.is_changed |= self.past.changes
            }
            b"LOAD" => self.prevent(Obstacle::Library),
            _ => self.note_change(),
        }
    }

    /// Records that no request and no transaction is open.
    pub(super) fn rest(&mut self) {
        self.may_set = false;
    }

    /// Records a `ParameterStatus` that the client gets.
    pub(super) fn report(&mut self, body: &[u8]) {
        if body.starts_with(b"client_encoding\0")
            || body.starts_with(b"standard_conforming_strings\0")
        {
            self.statements.forget_ambiguous_texts();
        }
        self.parameters.record(body);
    }

    /// Takes the result of a probe.
    pub(super) fn refresh(&mut self, snapshot: Snapshot, statements: &BTreeSet<Vec<u8>>) {
        self.snapshot = snapshot;
        self.statements.retain(|name| statements.contains(name));
        self.is_changed = false;
    }

    /// Continues with newer routines. An active session may already have called each new one.
    pub(super) fn adopt(&mut self, routines: Arc<Routines>) {
        if Arc::ptr_eq(&routines, &self.routines) {
            return;
        }
        let added = routines.added_since(&self.routines);
        if self.is_active {
            self.apply(&added);
        }
        if added.is_stateful() {
            self.statements.search_again(&routines.named);
        }
        self.routines = routines;
    }
}

/// Returns a parameter from the part of a `Bind` after the names.
fn parameter(bind: &[u8], number: usize) -> Option<&[u8]> {
    let (formats, rest) = bind.split_first_chunk()?;
    let values = frame::values(rest.get(2 * usize::from(u16::from_be_bytes(*formats))..)?)?;
    Some(values.get(number.checked_sub(1)?)?.unwrap_or_default())
}
