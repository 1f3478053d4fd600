//! A timeline's history: the backups and the WAL files that belong to it, and the restores that led to it.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::{Backup, WalFile};
use crate::{Error, HistoryLine, Server};

/// Maximum time to read a small local file.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A timeline with its ancestors.
#[derive(Clone, Debug)]
pub struct Lineage {
    pub timeline: Timeline,
    pub history: Vec<HistoryLine>,
}

/// A change of timeline at a recovery target.
pub(super) struct Restore {
    pub(super) from: Timeline,
    pub(super) to: Timeline,
    pub(super) position: Lsn,
    /// The time of the first commit that was discarded, if the target was a time.
    pub(super) at: Option<Timestamp>,
    /// A later restore has returned to an earlier position.
    pub(super) is_discarded: bool,
}

impl Lineage {
    pub async fn of_server(server: &Server, timeline: Timeline) -> Result<Self, Error> {
        let file = server
            .local_history(timeline, Instant::now() + READ_TIMEOUT)
            .await?;
        Ok(Lineage {
            timeline,
            history: file.map(|it| it.0).unwrap_or_default(),
        })
    }

    pub(super) fn begin(&self) -> Lsn {
        self.history.last().map_or(Lsn::ZERO, |it| it.switch_lsn)
    }

    pub(super) fn end_of(&self, ancestor: Timeline) -> Option<Lsn> {
        crate::wal::history::end_of(&self.history, ancestor)
    }

    pub(super) fn contains(&self, backup: &Backup) -> bool {
        backup.timeline == self.timeline
            || self
                .end_of(backup.timeline)
                .is_some_and(|end| backup.end_position <= end)
    }

    /// Returns the file that has a segment of this history. The segment of a fork is that of the later timeline.
    pub(super) fn file(&self, segment: u64, size: u64) -> WalFile {
        let later = self
            .history
            .iter()
            .rev()
            .take_while(|it| segment < it.switch_lsn.0 / size);
        WalFile::of_segment(
            later.last().map_or(self.timeline, |it| it.timeline),
            segment,
            size,
        )
    }

    /// Returns the first file of each ancestor from `first` on that does not belong to this history.
    pub(super) fn forks(&self, first: Timeline, size: u64) -> Vec<WalFile> {
        let ancestors = self
            .history
            .iter()
            .map(|it| it.timeline)
            .filter(|it| *it >= first);
        ancestors
            .filter_map(|it| Some(WalFile::of_segment(it, self.end_of(it)?.0 / size, size)))
            .collect()
    }

    /// Returns the ancestors that no restore has ended.
    pub fn continued(&self) -> impl Iterator<Item = Timeline> {
        let ancestors = self.history.iter().map(|it| it.timeline);
        ancestors.filter(|it| self.restores().all(|restore| restore.from != *it))
    }

    /// Returns the timeline that the last restore has begun.
    pub fn last_restored(&self) -> Option<Timeline> {
        self.restores().last().map(|it| it.to)
    }

    /// Returns whether one of these timelines is later than `timeline`, and began with a restore.
    pub fn is_restored_after(&self, timeline: Timeline) -> bool {
        self.restores().any(|it| it.to > timeline)
    }

    pub(super) fn restores(&self) -> impl Iterator<Item = Restore> {
        let successors = self
            .history
            .iter()
            .skip(1)
            .map(|it| it.timeline)
            .chain([self.timeline]);
        self.history
            .iter()
            .zip(successors)
            .filter_map(|(line, to)| {
                Some(Restore {
                    from: line.timeline,
                    to,
                    position: line.switch_lsn,
                    at: line.target()?.parse().ok(),
                    is_discarded: self.end_of(line.timeline) < Some(line.switch_lsn),
                })
            })
    }
}
