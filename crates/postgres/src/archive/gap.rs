//! Remembers the WAL that this member knows to be missing in the archive, until another member supplies it.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::Lsn;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::timelines::is_segment;
use super::{CHECK_TIMEOUT, describe};
use crate::{Error, OperationLimit, Server};

/// Time for which a gap is reported. The agent may not see the next base backup, which usually runs daily.
const GAP_MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// Time between two searches for missing WAL in the archive. Each may cost a request to an object store.
const SEARCH_INTERVAL: Duration = Duration::from_secs(20);
/// Starts the next search early.
static FOUND: Notify = Notify::const_new();

/// WAL files that the archive lacks, and that this member cannot archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveGap {
    pub first: String,
    pub last: String,
    pub found_at: Timestamp,
    expires_at: Instant,
    /// The start of the files, if they are a former primary's own. The leader may have them as well.
    own_since: Option<Lsn>,
    /// The archive was asked for the files, if that is possible.
    is_confirmed: bool,
}

impl Server {
    pub(super) fn record_gap(&self, first: &str, last: &str, own_since: Option<Lsn>) {
        let gap = ArchiveGap {
            first: first.to_owned(),
            last: last.to_owned(),
            found_at: Timestamp::now(),
            expires_at: Instant::now() + GAP_MAX_AGE,
            own_since,
            is_confirmed: false,
        };
        self.memory(|memory| {
            memory.archive_gaps.retain(|it| it.last != gap.last);
            memory.archive_gaps.push(gap);
        });
        FOUND.notify_one();
    }

    /// Forgets the gaps that were found before the end of a backup.
    pub fn end_archive_gaps(&self, backup: Timestamp) {
        self.memory(|memory| memory.archive_gaps.retain(|it| it.found_at > backup));
    }

    /// Returns the gaps, the newest last. Omits WAL for which a leader has become responsible.
    pub fn archive_gaps(&self) -> Vec<ArchiveGap> {
        self.memory(|memory| {
            let leaders = memory.archived_by_leader.as_ref().map(|it| it.since);
            let is_open = |gap: &&ArchiveGap| {
                let is_inherited = leaders
                    .zip(gap.own_since)
                    .is_some_and(|(theirs, own)| theirs <= own);
                gap.is_confirmed && !is_inherited
            };
            memory
                .archive_gaps
                .iter()
                .filter(is_open)
                .cloned()
                .collect()
        })
    }

    /// Ends each gap when it expires, or when the archive has its last file. Members archive their files in order.
    pub async fn watch_archive_gaps(self) {
        loop {
            let _ = timeout(SEARCH_INTERVAL, FOUND.notified()).await;
            for gap in self.memory(|memory| memory.archive_gaps.clone()) {
                let has_ended = Instant::now() >= gap.expires_at
                    || self.archive_has(&gap.last).await.unwrap_or_else(|error| {
                        tracing::debug!("cannot ask the archive for WAL: {}", describe(&error));
                        false
                    });
                self.memory(|memory| {
                    memory.archive_gaps.retain_mut(|it| {
                        it.is_confirmed |= it.last == gap.last;
                        it.last != gap.last || !has_ended
                    });
                });
            }
        }
    }

    async fn archive_has(&self, file: &str) -> Result<bool, Error> {
        let until = OperationLimit::deadline(Instant::now() + CHECK_TIMEOUT);
        let commands = self.archive_commands(until.deadline).await;
        if !commands.can_restore() {
            return Ok(false);
        }
        let least = match is_segment(file) {
            true => self.segment_size(until.deadline).await?,
            false => 1,
        };
        let scratch = std::env::temp_dir();
        let length = self.examine_archived(&commands, file, &scratch, &until, |path| {
            Ok(path.metadata()?.len())
        });
        Ok(length.await?.is_some_and(|length| length >= least))
    }
}
