//! What the catalog of a database has shown of its unlogged tables, which each promotion and each crash empties.

use std::collections::BTreeMap;
use std::time::Instant;

use super::script::Row;

/// Returns the name of an unlogged table, and of one that may hold rows. A sequence counts too, unless it only numbers a table's rows.
///
/// `pg_relation_size` needs no privilege, but would wait for an exclusive lock, whose holder may be loading the table.
pub(super) const QUERY: &str = "SELECT min(oid::regclass::text), min(oid::regclass::text) FILTER (WHERE CASE
        WHEN oid IN (SELECT relation FROM pg_lock_status() WHERE mode = 'AccessExclusiveLock') THEN true ELSE pg_relation_size(oid) > 0 END)
    FROM pg_class c WHERE relpersistence = 'u' AND (relkind = 'r' OR relkind = 'S' AND NOT EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND refclassid = classid))";

/// The result of [`QUERY`].
#[derive(Debug)]
struct Survey {
    began: Instant,
    any: Option<String>,
    filled: Option<String>,
}

/// The last survey in each generation of the primary.
#[derive(Debug, Default)]
pub(super) struct UnloggedTables(BTreeMap<usize, Survey>);

impl UnloggedTables {
    pub(super) fn record(&mut self, generation: usize, began: Instant, row: &Row) {
        let name = |column: usize| {
            let name = row.get(column).filter(|it| !it.is_empty())?;
            Some(String::from_utf8_lossy(name).into_owned())
        };
        let (any, filled) = (name(0), name(1));
        self.0.insert(generation, Survey { began, any, filled });
    }

    pub(super) fn surveyed_at(&self) -> Option<Instant> {
        self.latest().map(|it| it.began)
    }

    /// Names a table that held rows at the last survey.
    pub(super) fn filled(&self) -> Option<String> {
        self.latest()?.filled.clone()
    }

    /// Returns whether the tables were still empty after `time`, and before the generation that has emptied them.
    pub(super) fn were_empty(&self, time: Instant, emptied_in: usize) -> bool {
        self.last_before(emptied_in)
            .is_some_and(|it| it.filled.is_none() && it.began >= time)
    }

    /// Names a table that may have lost rows. Unless [`Self::were_empty`], each one that exists may have.
    pub(super) fn suspect(&self, emptied_in: usize) -> Option<String> {
        let any = self.latest()?.any.clone()?;
        let filled = self
            .last_before(emptied_in)
            .and_then(|it| it.filled.clone());
        Some(filled.unwrap_or(any))
    }

    fn latest(&self) -> Option<&Survey> {
        self.0.values().next_back()
    }

    fn last_before(&self, generation: usize) -> Option<&Survey> {
        Some(self.0.range(..generation).next_back()?.1)
    }
}
