//! What a text may do to its session.

use std::sync::Arc;

use super::cursor::is_word;
use super::obstacle::Obstacle;
use crate::lineage::Durability;

/// Maximum number of custom settings in a text or a session.
const MAX_NAMES: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effect {
    pub(super) changes: bool,
    /// It may undo earlier changes, as `RESET` does.
    pub(super) reverts: bool,
    /// It may run a prepared statement by name.
    pub(super) executes: bool,
    /// It may run dynamic SQL that is not written in it.
    pub(super) runs_text: bool,
    /// It may take an advisory lock for the session.
    pub(super) locks: bool,
    /// The kind of explicit lock that it may take for the transaction.
    pub(super) transaction_lock: Option<Obstacle>,
    /// It calls `lastval` or `currval`.
    pub(super) asks_id: bool,
    /// It cancels or terminates a backend.
    pub(super) signals: bool,
    /// It has a `SET` that is not limited to the transaction, possibly that of an `UPDATE`.
    pub(super) mentions_set: bool,
    /// The weakest `synchronous_commit` that it may set.
    pub(super) durability: Durability,
    /// An obstacle that no probe can see.
    pub(super) obstacle: Option<Obstacle>,
    /// The word or routine in the text that has the obstacle.
    pub(super) cause: Option<Arc<str>>,
    /// The names of custom settings, sorted. PostgreSQL cannot list them.
    pub(super) names: Vec<String>,
    /// The custom settings that it only reads, sorted.
    pub(super) read_names: Vec<String>,
    /// The parameters whose values are names of settings, counted from 1.
    pub(super) name_parameters: Vec<usize>,
}

impl Effect {
    /// Adds what lasts of the effect of a routine or a request.
    pub(super) fn include(&mut self, other: &Effect) {
        self.changes |= other.changes;
        self.reverts |= other.reverts;
        self.runs_text |= other.runs_text;
        self.locks |= other.locks;
        self.durability = self.durability.max(other.durability);
        self.transaction_lock = self.transaction_lock.or(other.transaction_lock);
        if self.obstacle.is_none() {
            (self.obstacle, self.cause) = (other.obstacle, other.cause.clone());
        }
        for name in &other.read_names {
            self.add_read_name(name.as_bytes());
        }
        for name in &other.names {
            self.add_name(name.as_bytes());
        }
    }

    pub(super) fn is_stateful(&self) -> bool {
        self.changes || self.reverts || self.obstacle.is_some()
    }

    /// Returns whether a session must notice the use of a routine with this effect.
    pub(super) fn matters(&self) -> bool {
        self.is_stateful()
            || self.transaction_lock.is_some()
            || !self.names.is_empty()
            || self.durability != Durability::Replicated
    }

    /// Names the cause of an obstacle that has none yet.
    pub(super) fn blame(&mut self, word: &[u8]) {
        if self.obstacle.is_some() && self.cause.is_none() {
            self.cause = Some(String::from_utf8_lossy(word).into());
        }
    }

    pub(super) fn prevent(&mut self, obstacle: Obstacle) {
        self.obstacle.get_or_insert(obstacle);
    }

    pub(super) fn add_name(&mut self, name: &[u8]) {
        if name.eq_ignore_ascii_case(b"seed") {
            self.prevent(Obstacle::Seed);
        }
        if !name.contains(&b'.') {
            return;
        }
        if !is_name(name) {
            self.prevent(Obstacle::ComputedName);
        } else if !insert(&mut self.names, name) {
            self.prevent(Obstacle::ManyNames);
        }
    }

    pub(super) fn add_read_name(&mut self, name: &[u8]) {
        if name.contains(&b'.') && is_name(name) {
            insert(&mut self.read_names, name);
        }
    }
}

fn is_name(name: &[u8]) -> bool {
    name.iter()
        .all(|byte| is_word(*byte) || b".$".contains(byte))
}

/// Returns `false` if the list is full.
fn insert(names: &mut Vec<String>, name: &[u8]) -> bool {
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();
    match names.binary_search(&name) {
        Ok(_) => {}
        Err(_) if names.len() == MAX_NAMES => return false,
        Err(at) => names.insert(at, name),
    }
    true
}
