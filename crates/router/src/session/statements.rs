//! The statements that a client has prepared with `Parse`, and their preparation on another server.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::script::{Reply, Script};
use super::words::{self, Effect, Stateful};
use crate::wire;

/// Maximum size of the definitions that a session keeps. A further statement does not survive a move.
const MAX_KEPT_BYTES: usize = 4 << 20;
/// Takes the name of a statement that did not survive, so that `DEALLOCATE` works and `EXECUTE` fails.
const PLACEHOLDER: &[u8] = b"SELECT 'this statement did not survive a change of the server'::pg_catalog.text::pg_catalog.int4\0\0\0";

/// Digests of the types of a statement, as far as the client has seen them. A driver keeps using them to decode rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Shape {
    parameters: Option<u64>,
    columns: Option<u64>,
}

impl Shape {
    /// Records the first `ParameterDescription`, and the first `RowDescription` or `NoData`.
    pub(super) fn learn(&mut self, tag: u8, body: &[u8]) {
        let mut digest = DefaultHasher::new();
        match tag {
            b't' if self.parameters.is_none() => {
                body.hash(&mut digest);
                self.parameters = Some(digest.finish());
            }
            b'T' | b'n' if self.columns.is_none() => {
                let mut rest = body.get(2..).unwrap_or_default();
                while let Some((name, after)) = wire::string(rest)
                    && let Some((column, after)) = after.split_at_checked(18)
                {
                    // The type with its size and modifier, but neither the table nor the format.
                    (name, &column[6..16]).hash(&mut digest);
                    rest = after;
                }
                self.columns = Some(digest.finish());
            }
            _ => {}
        }
    }

    fn agrees_with(self, actual: Self) -> bool {
        self.parameters
            .is_none_or(|_| self.parameters == actual.parameters)
            && self.columns.is_none_or(|_| self.columns == actual.columns)
    }
}

#[derive(Debug, Default)]
pub(super) struct Statement {
    /// The text and the parameter types. It is empty if the statement cannot be prepared again.
    pub(super) definition: Vec<u8>,
    pub(super) effect: Effect,
    pub(super) shape: Shape,
    /// The server has the placeholder under this name.
    pub(super) is_lost: bool,
}

impl Statement {
    fn text(&self) -> &[u8] {
        wire::string(&self.definition).unwrap_or_default().0
    }
}

/// The statements by name. The unnamed one has the empty name.
#[derive(Debug, Default)]
pub(super) struct Statements {
    by_name: BTreeMap<Vec<u8>, Statement>,
    kept_bytes: usize,
}

impl Statements {
    pub(super) fn get(&mut self, name: &[u8]) -> Option<&mut Statement> {
        self.by_name.get_mut(name)
    }

    pub(super) fn insert(&mut self, name: Vec<u8>, mut statement: Statement) {
        self.remove(&name);
        if self.kept_bytes + statement.definition.len() > MAX_KEPT_BYTES {
            statement.definition = Vec::new();
        }
        self.kept_bytes += statement.definition.len();
        self.by_name.insert(name, statement);
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        if let Some(statement) = self.by_name.remove(name) {
            self.kept_bytes -= statement.definition.len();
        }
    }

    /// Forgets the named statements that the server no longer has.
    pub(super) fn retain(&mut self, exists: impl Fn(&[u8]) -> bool) {
        self.by_name
            .retain(|name, _| name.is_empty() || exists(name));
        self.count_bytes();
    }

    pub(super) fn is_half_full(&self) -> bool {
        self.kept_bytes > MAX_KEPT_BYTES / 2
    }

    /// Gives up the texts that depend on the encoding or on the meaning of a backslash, after one of these has changed.
    pub(super) fn forget_ambiguous_texts(&mut self) {
        for statement in self.by_name.values_mut() {
            if statement
                .text()
                .iter()
                .any(|byte| *byte == b'\\' || !byte.is_ascii())
            {
                statement.definition = Vec::new();
            }
        }
        self.count_bytes();
    }

    pub(super) fn search_again(&mut self, routines: &Stateful) {
        for statement in self.by_name.values_mut() {
            match statement.definition.is_empty() {
                true => routines
                    .values()
                    .for_each(|effect| statement.effect.include(effect)),
                false => statement.effect = words::search(statement.text(), routines),
            }
        }
    }

    /// Adds requests with one reply for each statement.
    pub(super) fn prepare(&self, script: &mut Script) {
        for (name, statement) in &self.by_name {
            script.prepare(
                name,
                if statement.definition.is_empty() {
                    PLACEHOLDER
                } else {
                    &statement.definition
                },
            );
            script.sync();
        }
    }

    /// Reads the replies to [`Self::prepare`], and returns whether it must be repeated because a statement has failed or has other types.
    pub(super) fn check(&mut self, replies: &[Reply]) -> bool {
        let mut has_failed = false;
        for (statement, reply) in self.by_name.values_mut().zip(replies) {
            if reply.error.is_some()
                || !statement.definition.is_empty() && !statement.shape.agrees_with(reply.shape)
            {
                statement.definition = Vec::new();
                has_failed = true;
            }
            statement.is_lost = statement.definition.is_empty();
        }
        self.count_bytes();
        has_failed
    }

    fn count_bytes(&mut self) {
        self.kept_bytes = self
            .by_name
            .values()
            .map(|statement| statement.definition.len())
            .sum();
    }
}
