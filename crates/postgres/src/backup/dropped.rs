//! Finds a `DROP DATABASE` that a replay has run although it began after the target.
//!
//! PostgreSQL stops before the first commit after a time. This statement removes the files before its commit, and no rollback returns them.

use std::fs::File;
use std::path::Path;

use primacy_model::Lsn;
use tokio::process::Command;

use super::copy::SCRIPT;
use super::segment::{Summary, summarize};
use super::{RestorePlan, RestoredCopy, Target, WalFile, run};
use crate::Error;

/// The number of files at the end that are searched. The removal is the last record before the commit.
const LAST_FILES: usize = 2;

impl RestoredCopy {
    /// Returns a position at which the replay would still have had the database, if it has removed one. `last` is its last file.
    pub async fn before_drop(
        &self,
        plan: &RestorePlan,
        last: Option<WalFile>,
    ) -> Result<Option<Lsn>, Error> {
        if !matches!(plan.target, Target::Time(_) | Target::BeforeXid(_)) {
            return Ok(None);
        }
        // XLOG_DBASE_DROP
        let removal = if plan.backup.major < 15 { 0x10 } else { 0x20 };
        let mut has_dropped = false;
        let earlier = |file: &WalFile| plan.file_before(*file);
        for (index, file) in std::iter::successors(last, earlier).enumerate() {
            if index == LAST_FILES && !has_dropped {
                break;
            }
            let summary = self.summarize(file, &plan.target).await?;
            has_dropped |= summary.database_change == Some(removal);
            if let Some(commit) = summary.last_commit {
                return Ok(has_dropped.then_some(commit.position.max(plan.backup.end_position)));
            }
        }
        Ok(has_dropped.then_some(plan.backup.end_position))
    }

    /// Prefers the file in `pg_wal`, which a checkpoint may have removed.
    async fn summarize(&self, file: WalFile, target: &Target) -> Result<Summary, Error> {
        let read = |path: &Path| {
            let input = File::open(path)?;
            let size = input.metadata()?.len().max(1);
            summarize(
                input,
                Lsn(file.segment(size) * size),
                size,
                Lsn(u64::MAX),
                target,
            )
        };
        if let Ok(summary) = read(&self.data().join("pg_wal").join(file.to_string())) {
            return Ok(summary);
        }
        let (path, mut fetch) = (self.directory.join("segment"), Command::new("sh"));
        fetch
            .arg(self.directory.join(SCRIPT))
            .arg(file.to_string())
            .arg(&path);
        run(fetch).await?;
        read(&path).map_err(Error::file("read", &path))
    }
}
