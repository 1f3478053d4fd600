//! What the router knows of a session's state, and whether that knowledge is current. A lost server cannot be asked.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::effect::Effect;
use super::frame;
use super::kind::Kind;
use super::obstacle::Obstacle;
use super::parameters::{Context, Parameters};
use super::routines::Routines;
use super::snapshot::Snapshot;
use super::statements::{Statement, Statements};
use super::vocabulary::Vocabulary;
use super::words::{self, Place};
use crate::lineage::Durability;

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
    /// A statement takes the name of a setting as a parameter.
    has_name_parameters: bool,
    /// The values of each `Bind` may name a setting.
    pub(super) needs_values: bool,
    pub(super) words: Vocabulary,
    /// The long text that is being searched can run its literals.
    is_long_text_dynamic: bool,
    /// A statement has run since the last `ReadyForQuery`, so `parameters` may be outdated.
    has_run: bool,
    /// The contexts of the `PREPARE` commands.
    prepare_contexts: Vec<Option<Context>>,
    /// The session may have taken an advisory lock since the last probe.
    has_locked: bool,
    /// The kind of explicit lock that the open transaction may have taken. Locks on rows do not count, because most transactions have them.
    pub(super) transaction_lock: Option<Obstacle>,
    /// The client has inserted a row, and is known to ask for its id in another request.
    pub(super) awaits_id: bool,
    /// The number of transactions since the last possible change.
    pub(super) unchanging_transactions: u32,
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

    /// Describes an obstacle of this session, with the word or routine that has caused it.
    pub(super) fn explain(&self, obstacle: Obstacle) -> String {
        match self
            .past
            .cause
            .as_ref()
            .filter(|_| self.past.obstacle == Some(obstacle))
        {
            Some(cause) => format!("{obstacle}, through {cause:?}"),
            None => obstacle.to_string(),
        }
    }

    /// Returns the weakest `synchronous_commit` that the session may have set.
    pub(super) fn durability(&self) -> Durability {
        self.past.durability
    }

    pub(super) fn may_hold_lock(&self) -> bool {
        self.has_locked || self.snapshot.obstacle == Some(Obstacle::AdvisoryLock)
    }

    /// Returns the custom settings for which a probe asks. SQL that the router has not seen may have set any that something reads.
    pub(super) fn names(&self) -> Vec<&str> {
        let read = self
            .past
            .read_names
            .iter()
            .chain(&self.routines.names)
            .filter(|_| self.past.runs_text);
        self.past
            .names
            .iter()
            .chain(read)
            .map(String::as_str)
            .collect()
    }

    /// Returns the settings under which the server would parse a statement now, if they are known.
    pub(super) fn context(&self) -> Option<Context> {
        (!self.has_run).then(|| self.parameters.context.clone())
    }

    pub(super) fn search(&mut self, text: &[u8]) -> Effect {
        words::search(text, &self.routines.named, Place::Request, |word| {
            self.words.add(word)
        })
    }

    pub(super) fn note_change(&mut self) {
        self.is_changed = true;
        self.past.changes = true;
        self.unchanging_transactions = 0;
    }

    /// Records a `Query` with this effect.
    pub(super) fn query(&mut self, mut effect: Effect) {
        if !effect.name_parameters.is_empty() {
            effect.prevent(Obstacle::ComputedName);
            effect.blame(b"set_config");
        }
        self.run(effect);
    }

    /// Searches a piece of a text that is too long to keep. Its literals cannot be distinguished from its code.
    pub(super) fn long_text(&mut self, piece: &[u8]) {
        let mut effect = words::scan(piece, &self.routines.named, Place::Request, |word| {
            self.words.add(word)
        });
        self.is_long_text_dynamic |= effect.runs_text || words::has_do_block(piece);
        if self.is_long_text_dynamic {
            effect = words::scan(piece, &self.routines.named, Place::Body, |_| {});
        }
        if effect.obstacle.is_some() || !effect.name_parameters.is_empty() {
            effect.obstacle = Some(Obstacle::LongRequest);
        }
        self.run(effect);
    }

    /// Returns the statement of a `Parse`. `definition` is empty if the message is too long to keep.
    pub(super) fn parse(&mut self, definition: &[u8], kind: Kind, mut effect: Effect) -> Statement {
        self.has_name_parameters |= !effect.name_parameters.is_empty();
        self.needs_values |= self.has_name_parameters || effect.runs_text;
        // `EXECUTE` can run the statement without a `Bind`.
        self.past.changes |= effect.is_stateful();
        effect.executes |= definition.is_empty();
        Statement {
            definition: definition.to_vec(),
            kind,
            effect,
            generation: self.words.generation,
            ..Statement::default()
        }
    }

    /// Records a completed `Bind`. `values` is the part after the names, if [`Self::needs_values`] was set.
    pub(super) fn bind(&mut self, statement: &[u8], values: &[u8]) {
        let mut effect = match self.statements.get(statement) {
            Some(statement) => {
                if statement.definition.is_empty() {
                    self.words.add_all();
                } else if std::mem::replace(&mut statement.generation, self.words.generation)
                    != self.words.generation
                {
                    words::scan(
                        statement.text(),
                        &self.routines.named,
                        Place::Request,
                        |word| self.words.add(word),
                    );
                }
                statement.effect.clone()
            }
            // `PREPARE` has created it.
            None => Effect {
                executes: true,
                ..Effect::default()
            },
        };
        if effect.runs_text {
            for text in frame::bound_values(values)
                .unwrap_or_default()
                .into_iter()
                .flatten()
            {
                effect.include(&words::search(
                    text,
                    &self.routines.named,
                    Place::Body,
                    |_| {},
                ));
            }
        }
        for number in std::mem::take(&mut effect.name_parameters) {
            match parameter(values, number) {
                Some(name) if Durability::is_setting(name) => {
                    effect.durability = Durability::Unflushed
                }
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
        if effect.runs_text || effect.executes && !self.prepare_contexts.is_empty() {
            self.words.add_all();
        }
        self.past.asks_id |= effect.asks_id;
        self.awaits_id &= !effect.asks_id;
        effect.include(&self.routines.implicit);
        self.apply(&effect);
    }

    fn apply(&mut self, effect: &Effect) {
        let (names, read_names) = (self.past.names.len(), self.past.read_names.len());
        self.past.include(effect);
        self.has_locked |= effect.locks;
        self.transaction_lock = self.transaction_lock.or(effect.transaction_lock);
        // Even `SET LOCAL` defines a custom setting for the rest of the session, with an empty value.
        if effect.changes
            || self.past.names.len() > names
            || self.past.runs_text && self.past.read_names.len() > read_names
            || self.past.changes && (effect.reverts || effect.executes)
        {
            self.is_changed = true;
            self.unchanging_transactions = 0;
        }
    }

    /// Records the tag of a `CommandComplete`.
    pub(super) fn complete(&mut self, tag: &[u8]) {
        let end = tag
            .iter()
            .position(|byte| *byte == 0 || byte.is_ascii_digit());
        let command = tag[..end.unwrap_or(tag.len())].trim_ascii_end();
        match command {
            b"PREPARE" if !self.prepare_contexts.contains(&self.context()) => {
                self.prepare_contexts.push(self.context())
            }
            b"PREPARE" | b"BEGIN" => {}
            _ => self.has_run = true,
        }
        self.awaits_id |= self.past.asks_id && command == b"INSERT";
        match command {
            b"SELECT" | b"INSERT" | b"UPDATE" | b"DELETE" | b"MERGE" | b"COPY" | b"FETCH"
            | b"MOVE" | b"DECLARE CURSOR" | b"BEGIN" | b"START TRANSACTION" | b"COMMIT"
            | b"ROLLBACK" | b"SAVEPOINT" | b"RELEASE" | b"SHOW" | b"EXPLAIN" | b"NOTIFY"
            | b"TRUNCATE TABLE" | b"SET CONSTRAINTS" => {}
            b"LOCK TABLE" => self.transaction_lock = Some(Obstacle::TableLock),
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
        self.transaction_lock = None;
        self.is_long_text_dynamic = false;
        self.unchanging_transactions = self.unchanging_transactions.saturating_add(1);
    }

    /// Records a `ReadyForQuery`, before which the server has reported its parameters.
    pub(super) fn ready(&mut self) {
        self.has_run = false;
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
        self.past.durability = self.past.durability.max(snapshot.durability());
        self.snapshot = snapshot;
        if !self.snapshot.has_prepares() {
            self.prepare_contexts.clear();
        } else if self.snapshot.has_prepared_literal()
            && self.prepare_contexts.iter().any(|it| *it != self.context())
        {
            self.snapshot.obstacle.get_or_insert(Obstacle::Statement);
        }
        self.has_locked = false;
        self.statements.retain(|name| statements.contains(name));
        self.is_changed = false;
    }

    /// Continues with newer routines. An active session may already have called a new one.
    pub(super) fn adopt(&mut self, routines: Arc<Routines>) {
        if Arc::ptr_eq(&routines, &self.routines) {
            return;
        }
        let added = routines.added_since(&self.routines, &self.words);
        if self.is_active {
            self.apply(&added);
        }
        self.is_changed |= self.past.runs_text && routines.names != self.routines.names;
        if routines.named != self.routines.named {
            self.statements.search_again(&routines.named);
        }
        self.routines = routines;
    }
}

/// Returns a parameter from the part of a `Bind` after the names.
fn parameter(bind: &[u8], number: usize) -> Option<&[u8]> {
    let values = frame::bound_values(bind)?;
    Some(values.get(number.checked_sub(1)?)?.unwrap_or_default())
}
