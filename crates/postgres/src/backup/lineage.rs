//! Timelines, and the backup from which a time can be reached.
//!
//! pgBackRest chooses a backup by its time alone, and PostgreSQL follows the highest timeline in the archive. After an earlier restore,
//! that fails, or silently returns other data than the cluster had at that time.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::Timeline;
use tokio::time::Instant;

use super::{Backup, Catalog, utc};
use crate::{Error, HistoryLine, Server};

/// Maximum time to read a small local file.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A timeline with its ancestors.
#[derive(Clone, Debug)]
pub struct Lineage {
    pub timeline: Timeline,
    pub history: Vec<HistoryLine>,
}

/// A history file in the archive.
#[derive(Clone, Debug)]
pub struct ArchivedTimeline {
    pub lineage: Lineage,
    /// When each history file of the archive was stored.
    pub stored_at: BTreeMap<Timeline, Timestamp>,
}

/// A change of timeline at a recovery target.
pub(super) struct Restore {
    from: Timeline,
    pub(super) to: Timeline,
    /// The time of the first commit that was discarded, if the target was a time.
    at: Option<Timestamp>,
}

#[derive(Clone, Debug)]
pub struct RestorePlan {
    pub backup: Backup,
    pub timeline: Timeline,
    /// `None` is the end of the archive.
    pub time: Option<Timestamp>,
    pub(super) repository: u64,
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

    pub(super) fn contains(&self, backup: &Backup) -> bool {
        // A restore copies the whole history of its target timeline, so a later line can have a lower position.
        let from_own = (self.history.iter()).skip_while(|it| it.timeline != backup.timeline);
        let end = from_own.map(|it| it.switch_lsn).min();
        backup.timeline == self.timeline || end.is_some_and(|end| backup.end_position <= end)
    }

    /// Returns whether one of these timelines is later than `timeline`, and began with a restore.
    pub fn is_restored_after(&self, timeline: Timeline) -> bool {
        self.restores().any(|it| it.to > timeline)
    }

    /// PostgreSQL does not translate the reasons in a history file.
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
            .filter_map(|(line, to)| match line.reason.split_once(' ')? {
                ("before" | "after" | "at" | "reached", target) => Some(Restore {
                    from: line.timeline,
                    to,
                    at: target.parse().ok(),
                }),
                _ => None,
            })
    }
}

impl Catalog {
    /// Returns the last backup before `time`, whatever its timeline. Its archive has the WAL of that time.
    pub fn last_before(&self, time: Option<Timestamp>) -> Result<&Backup, Error> {
        let found = self
            .backups
            .iter()
            .rfind(|it| time.is_none_or(|time| it.end <= time));
        found.ok_or_else(|| {
            Error::NotPossible(match self.backups.first() {
                Some(first) => format!(
                    "no backup is that old. Choose a time from {} on",
                    utc(first.end)
                ),
                None => "the repository has no backup".into(),
            })
        })
    }

    /// Chooses the backup for `time` on this timeline. `is_named` says that the operator has chosen the timeline.
    pub fn plan(
        &self,
        time: Option<Timestamp>,
        archived: &ArchivedTimeline,
        is_named: bool,
    ) -> Result<RestorePlan, Error> {
        let (lineage, archive) = (&archived.lineage, &self.last_before(time)?.archive);
        let timeline = lineage.timeline;
        let mut backups = self
            .backups
            .iter()
            .filter(|it| it.archive == *archive && lineage.contains(it));
        for Restore { from, to, at } in lineage.restores().filter(|_| !is_named) {
            // A copied repository has later times than its backups.
            let later = backups
                .clone()
                .filter(|it| it.timeline >= to)
                .map(|it| it.start);
            let ended = later.chain(archived.stored_at.get(&to).copied()).min();
            if let (Some(time), Some(at), Some(ended)) = (time, at, ended)
                && (at..=ended).contains(&time)
            {
                let mut earlier = archived
                    .stored_at
                    .range(from..to)
                    .filter(|it| *it.1 <= time);
                let then = earlier.next_back().map_or(from, |it| *it.0);
                return Err(Error::NotPossible(format!(
                    "an earlier restore has discarded the period from {} to {}. Add --timeline {then} for the discarded data, or \
                     --timeline {timeline} for the result of that restore",
                    utc(at),
                    utc(ended)
                )));
            }
        }
        let backup = backups.rfind(|it| time.is_none_or(|time| it.end <= time));
        let missing = || {
            Error::NotPossible(format!(
                "no backup from before that time leads to timeline {timeline}. `primacy backup list` shows their timelines"
            ))
        };
        Ok(RestorePlan {
            backup: backup.ok_or_else(missing)?.clone(),
            timeline,
            time,
            repository: self.repository,
        })
    }
}
