//! Returns WAL to `pg_wal` that PostgreSQL has archived and removed, and that the salvage and pg_rewind read.
//!
//! `restore_command` never writes into the data directory. A tool may keep files of its own beside its target, and pg_rewind fails halfway
//! if those change. A segment gets its name only when it is complete and durable.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::Lsn;
use tempfile::TempDir;
use tokio::time::Instant;

use super::records::Record;
use super::segments::Segments;
use crate::archive::run_restore_command;
use crate::config::files::data_file_mode;
use crate::wal::history::{Lineage, OPEN, fork, timeline_of_segment};
use crate::wal::pages::begins_at;
use crate::wal::segment_name;
use crate::{Error, OperationLimit, Server};

/// Maximum time to fetch one segment. It allows for a tool's own retries.
const FETCH_TIMEOUT: Duration = Duration::from_secs(300);
/// Segments that one run of pg_waldump searches for a checkpoint. Each run also reads the next one, in which its last record may end.
const SEARCH_SEGMENTS: u64 = 8;
/// The name of an incomplete copy. PostgreSQL removes files with this prefix after a crash.
const INCOMPLETE: &str = "xlogtemp.fetched";

impl Server {
    /// Fetches the WAL that a rewind to a source with this history reads.
    pub(crate) async fn fetch_wal_for_rewind(
        &self,
        source: &Lineage,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let control = self.control_file(until.deadline).await?;
        let mut segments = self.segments(&control, until.deadline).await?;
        match fork(&segments.lineage, source) {
            Some((_, at)) if at != OPEN => self.fetch_removed_wal(&mut segments, at, until).await,
            _ => Ok(()),
        }
    }

    /// Fetches the segment of this position in a source's history into a temporary directory, if there is a `restore_command`.
    pub(crate) async fn fetch_segment_of_source(
        &self,
        source: &Lineage,
        position: Lsn,
        size: u64,
        until: &OperationLimit,
    ) -> Result<Option<(TempDir, PathBuf)>, Error> {
        let Some(command) = self.command_to_fetch(until).await else {
            return Ok(None);
        };
        let timeline = timeline_of_segment(source, position, size);
        let name = format!("{:08X}{}", timeline.0, segment_name(position, size));
        self.download(&command, name, position.0 / size, size, until)
            .await
            .map(Some)
    }

    async fn command_to_fetch(&self, until: &OperationLimit) -> Option<String> {
        let configured = self.withheld_restore_command(until.deadline);
        Some(self.restore_command(&configured.await.unwrap_or_default()))
            .filter(|it| !it.is_empty())
    }

    /// Extends `segments` back to the last checkpoint before `fork`, if there is a `restore_command`. After an error, `segments` includes
    /// the files that were fetched.
    pub(super) async fn fetch_removed_wal(
        &self,
        segments: &mut Segments,
        fork: Lsn,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let Some(command) = self.command_to_fetch(until).await else {
            return Ok(());
        };
        // The checkpoint begins in a segment before this one.
        let mut searched = fork.0.div_ceil(segments.size).min(segments.last + 1);
        while searched > 0 {
            while segments.first >= searched {
                self.fetch_segment(&command, segments, segments.first - 1, until)
                    .await?;
                segments.first -= 1;
            }
            let first = searched.saturating_sub(SEARCH_SEGMENTS).max(segments.first);
            let mut is_found = false;
            let search = |record: Record<'_>| {
                is_found |= record.lsn < fork
                    && matches!(record.kind, "CHECKPOINT_ONLINE" | "CHECKPOINT_SHUTDOWN");
            };
            let range = (Lsn(first * segments.size), searched);
            self.read_records(segments, range, Some("XLOG"), search, until)
                .await?;
            if is_found {
                break;
            }
            searched = first;
        }
        Ok(())
    }

    /// Fetches a segment, unless `pg_wal` has it.
    async fn fetch_segment(
        &self,
        command: &str,
        segments: &Segments,
        number: u64,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let target = segments.path(number);
        let existing = target.clone();
        if self
            .disk("looking for WAL", until.deadline, move || {
                Ok(existing.exists())
            })
            .await?
        {
            return Ok(());
        }
        let fetched = self.download(command, segments.name(number), number, segments.size, until);
        let (directory, fetched) = fetched.await?;
        let finish = move |data_dir: &Path| {
            let result = install(&fetched, &target, data_file_mode(data_dir));
            drop(directory);
            result.map_err(Error::file("write", target))
        };
        self.in_data_dir("copying WAL from the archive", until.deadline, finish)
            .await
    }

    /// Fetches a segment into a temporary directory, and returns both.
    async fn download(
        &self,
        command: &str,
        name: String,
        number: u64,
        size: u64,
        until: &OperationLimit,
    ) -> Result<(TempDir, PathBuf), Error> {
        let until = &OperationLimit {
            deadline: until.deadline.min(Instant::now() + FETCH_TIMEOUT),
            cancel: until.cancel.clone(),
        };
        // A container may have no writable directory for temporary files.
        let prepare = |data_dir: &Path| {
            tempfile::tempdir()
                .or_else(|error| data_dir.parent().map_or(Err(error), tempfile::tempdir_in))
                .map_err(Error::file("create a directory in", std::env::temp_dir()))
        };
        let directory = self
            .in_data_dir("preparing a directory for WAL", until.deadline, prepare)
            .await?;
        let data_dir = &self.settings().data_dir;
        run_restore_command(command, &name, data_dir, directory.path(), until).await?;
        let verify = move || {
            let fetched = directory.path().join(&name);
            let is_complete = fetched.metadata().is_ok_and(|it| it.len() == size);
            if !is_complete || !begins_at(&fetched, number * size) {
                return Err(Error::NotPossible(format!(
                    "restore_command has returned an incomplete or wrong file for {name}"
                )));
            }
            Ok((directory, fetched))
        };
        self.disk("reading WAL from the archive", until.deadline, verify)
            .await
    }
}

fn install(fetched: &Path, target: &Path, mode: u32) -> io::Result<()> {
    let incomplete = target.with_file_name(INCOMPLETE);
    let copy = || {
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(mode)
            .open(&incomplete)?;
        io::copy(&mut File::open(fetched)?, &mut file)?;
        file.sync_all()?;
        std::fs::rename(&incomplete, target)
    };
    copy().inspect_err(|_| _ = std::fs::remove_file(&incomplete))
}
