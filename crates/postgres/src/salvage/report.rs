//! `report.json`: what was lost, what is saved, and what is missing.

use std::path::Path;

use jiff::Timestamp;
use primacy_model::{LostCommits, Promotion, Saved, chain};
use serde::{Deserialize, Serialize};

use crate::Error;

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
    pub(super) incomplete: Vec<Gap>,
    /// The names of the files.
    pub(super) wal: Vec<String>,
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

    pub(super) fn summary(&self, directory: Option<&Path>) -> LostCommits {
        let lacks = |missing| self.incomplete.iter().any(|it| it.missing == missing);
        LostCommits {
            leader: self.leader.clone(),
            count: self.commits,
            period: self.first_commit.zip(self.last_commit),
            promotion: self.promotion,
            saved: match () {
                _ if self.wal.is_empty() => Saved::Nothing,
                _ if lacks(Missing::Wal) => Saved::SomeWal,
                _ => Saved::Wal,
            },
            directory: directory.map(|it| it.display().to_string()),
            ..LostCommits::default()
        }
    }
}
