//! The statements that a client has prepared with `Parse`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use super::effect::Effect;
use super::kind::Kind;
use super::parameters::Context;
use super::script::Script;
use super::words::{self, Place, Stateful};
use crate::wire;

/// Maximum size of the definitions that a session keeps. A further statement does not survive a move.
const MAX_KEPT_BYTES: usize = 4 << 20;
/// Takes the name of a statement until it is prepared again, so that `DEALLOCATE` works, and a second `Parse` and `EXECUTE` fail.
const PLACEHOLDER: &[u8] = b"SET \"the router prepares this statement at its next use\" = 0\0";
/// One parameter of the type `void`, which no real statement has.
pub(super) const PLACEHOLDER_TYPES: &[u8] = b"\0\x01\0\0\x08\xe6";

/// Returns a digest of the body of a `RowDescription` or `NoData`.
pub(super) fn digest_columns(body: &[u8]) -> u64 {
    let mut digest = DefaultHasher::new();
    let mut rest = body.get(2..).unwrap_or_default();
    while let Some((name, after)) = wire::string(rest)
        && let Some((column, after)) = after.split_at_checked(18)
    {
        // The type with its size and modifier, but neither the table nor the format.
        (name, &column[6..16]).hash(&mut digest);
        rest = after;
    }
    digest.finish()
}

pub(super) fn has_literal(text: &[u8]) -> bool {
    text.contains(&b'\'')
        || text
            .windows(2)
            .any(|pair| pair[0] == b'$' && !pair[1].is_ascii_digit())
}

#[derive(Debug, Default)]
pub(super) struct Statement {
    /// The text and the parameter types. It is empty if the statement cannot be prepared again.
    pub(super) definition: Vec<u8>,
    pub(super) kind: Kind,
    pub(super) effect: Effect,
    /// The parameter types that the client has seen. PostgreSQL never changes them.
    pub(super) types: Option<Box<[u8]>>,
    /// A digest of the columns that the client has seen. A driver keeps using them to decode rows.
    pub(super) columns: Option<u64>,
    /// The settings at its `Parse`, if they are known.
    pub(super) context: Option<Context>,
    /// The generation of the session's vocabulary that has its words.
    pub(super) generation: usize,
    /// The server has only the placeholder.
    pub(super) is_pending: bool,
}

impl Statement {
    pub(super) fn text(&self) -> &[u8] {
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
                    .used
                    .values()
                    .chain(routines.written.values())
                    .for_each(|effect| statement.effect.include(effect)),
                false => {
                    statement.effect =
                        words::search(statement.text(), routines, Place::Request, |_| {})
                }
            }
        }
    }

    /// Adds requests that reserve the names on a new server.
    pub(super) fn reserve(&mut self, script: &mut Script) {
        for (name, statement) in &mut self.by_name {
            statement.is_pending = true;
            if !name.is_empty() {
                script.prepare(name, &[PLACEHOLDER, PLACEHOLDER_TYPES].concat());
            }
        }
    }

    pub(super) fn is_pending(&self, name: &[u8]) -> bool {
        self.by_name
            .get(name)
            .is_some_and(|statement| statement.is_pending)
    }

    fn count_bytes(&mut self) {
        self.kept_bytes = self
            .by_name
            .values()
            .map(|statement| statement.definition.len())
            .sum();
    }
}
