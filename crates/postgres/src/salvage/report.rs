//! `report.json`: what was lost, what is saved, and what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_model::{LostCommits, Lsn, Promotion, Saved, Timeline, chain};
use serde::{Deserialize, Serialize};

use super::places::Operation;
use crate::Error;

/// Maximum number of tables that a summary names.
const NAMED_TABLES: usize = 2;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    pub(super) format: u32,
    pub(super) system: String,
    pub(super) timeline: u32,
    pub(super) lsn: String,
    pub(super) leader: String,
    pub(super) promotion: Promotion,
    pub(super) saved_at: Timestamp,
    pub(super) attempts: u32,
    pub(super) finished: bool,
    pub(super) commits: Option<u64>,
    pub(super) first_commit: Option<Timestamp>,
    pub(super) last_commit: Option<Timestamp>,
    /// The position of the last commit, if a history file can show that a later leader has all of them.
    pub(super) last_commit_lsn: Option<String>,
    pub(super) incomplete: Vec<Gap>,
    /// The names of the files.
    pub(super) wal: Vec<String>,
    pub(super) tables: Vec<Table>,
    /// Created, altered, truncated, or rewritten.
    pub(super) changed_tables: BTreeSet<Name>,
    pub(super) dropped_tables: BTreeSet<Name>,
    pub(super) catalogs: BTreeSet<Name>,
    /// Prepared transactions that are still pending on the leader.
    pub(super) prepared: Vec<Prepared>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Name {
    pub(super) database: String,
    /// With its schema, and quoted as in SQL.
    pub(super) name: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Table {
    /// The first part of its files' names.
    pub(super) number: usize,
    #[serde(flatten)]
    pub(super) name: Name,
    pub(super) encoding: String,
    pub(super) new: Rows,
    pub(super) old: Rows,
    /// Rows that lost transactions have changed, and whose state at the divergence the leader does not have.
    pub(super) missing_old_rows: BTreeMap<Operation, u64>,
}

/// The content of one file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Rows {
    pub(super) rows: BTreeMap<Operation, u64>,
    /// Names and types.
    #[serde(skip)]
    pub(super) columns: Vec<(String, String)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Prepared {
    pub(super) database: String,
    pub(super) gid: String,
    pub(super) xid: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Gap {
    pub(super) missing: Missing,
    /// A database or a table, if the gap concerns only that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) of: Option<String>,
    pub(super) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Missing {
    Count,
    Wal,
    Rows,
    NewRows,
    OldRows,
}

impl Report {
    /// Records and logs the error, if there is one.
    pub(super) fn note<T>(
        &mut self,
        missing: Missing,
        of: Option<&str>,
        result: Result<T, Error>,
    ) -> Option<T> {
        let error = match result {
            Ok(value) => return Some(value),
            Err(error) => error,
        };
        let (reason, what) = (
            chain(&error),
            match missing {
                Missing::Count => "count the commits",
                Missing::Wal => "save all WAL",
                Missing::Rows => "save all rows",
                Missing::NewRows => "save the new rows",
                Missing::OldRows => "save the old rows",
            },
        );
        let place = of.map(|it| format!(" in {it}")).unwrap_or_default();
        let [what, cause] =
            [&format!("{what}{place}"), &reason].map(|it| it.replace(char::is_control, " "));
        tracing::warn!("before the repair of diverged data, the agent cannot {what}: {cause}");
        self.incomplete.push(Gap {
            missing,
            of: of.map(str::to_owned),
            reason,
        });
        None
    }

    pub(super) fn last_commit_position(&self) -> Option<(Timeline, Lsn)> {
        Some((
            Timeline(self.timeline),
            self.last_commit_lsn.as_ref()?.parse().ok()?,
        ))
    }

    pub(super) fn summary(&self, directory: Option<&Path>) -> LostCommits {
        let count = |it: &Table| {
            let counts = it.new.rows.values().chain(it.old.rows.values());
            counts.sum::<u64>()
        };
        let tables = self.tables.iter();
        let tables = tables.sorted_by_key(|it| std::cmp::Reverse(count(it)));
        let names = tables.map(|it| &it.name).chain(&self.changed_tables);
        let names = names
            .chain(&self.dropped_tables)
            .unique_by(|it| (&it.database, &it.name));
        let all = names.collect_vec();
        let mut names = all.iter().map(|it| {
            let name = it.name.strip_prefix("public.").unwrap_or(&it.name);
            match all.iter().all(|other| other.database == it.database) {
                true => name.to_owned(),
                false => format!("{name} ({})", it.database),
            }
        });
        let lacks = |missing| self.incomplete.iter().any(|it| it.missing == missing);
        let has_rows = self.tables.iter().any(|it| count(it) > 0);
        LostCommits {
            leader: self.leader.clone(),
            count: self.commits,
            period: self.first_commit.zip(self.last_commit),
            promotion: self.promotion,
            tables: names.by_ref().take(NAMED_TABLES).collect(),
            more_tables: names.len(),
            prepared: self.prepared.len(),
            saved: match self.incomplete.is_empty() {
                true if self.promotion == Promotion::Unconfirmed => Saved::Rows,
                _ if has_rows => Saved::SomeRows,
                _ if self.wal.is_empty() => Saved::Nothing,
                _ if lacks(Missing::Wal) => Saved::SomeWal,
                _ => Saved::Wal,
            },
            directory: directory.map(|it| it.display().to_string()),
        }
    }
}
