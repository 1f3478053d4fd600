//! What can be restored on one timeline: a backup without errors, and unbroken WAL after it along the timeline's history.
//!
//! The names of the files show the gaps. A period ends at a commit that was read from the WAL, because nothing else proves a time: a file
//! may be stored long after it was filled, and the next commit may wait in a file that is not archived yet.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_model::{Lsn, Period, Timeline};

use super::lineage::Restore;
use super::segment::Summary;
use super::{Backup, Catalog, Lineage, WalFile};
use crate::wal::foreign_timeline::history_file;

/// Time for which a gap must stay the same before it counts. Files overtake each other in a parallel `archive-push`, and after a failover.
pub const GAP_DELAY: Duration = Duration::from_secs(30);

/// The number of files at an end that are searched for a commit one by one. An idle server writes up to two without one.
const DENSE_SEARCH: u64 = 4;

/// Returns the distances from an end at which files are searched for a commit.
pub(super) fn distances() -> impl Iterator<Item = u64> {
    std::iter::successors(Some(0), |it: &u64| match *it < DENSE_SEARCH {
        true => Some(it + 1),
        false => it.checked_mul(2),
    })
}

/// The names in the directory of one system's WAL.
#[derive(Clone, Debug, Default)]
pub(super) struct Listing {
    pub(super) files: BTreeSet<WalFile>,
    /// Those of them that have no content, or that are stored twice. pgBackRest refuses to fetch a file with a duplicate.
    pub(super) unusable: BTreeSet<WalFile>,
    /// When each history file was stored.
    pub(super) stored_at: BTreeMap<Timeline, Timestamp>,
}

/// Files that the archive lacks, although it has later ones. An empty, duplicate, or damaged file counts as missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    Files { first: WalFile, last: WalFile },
    History(Timeline),
}

/// The end of the WAL before a position.
#[derive(Clone, Debug, Default)]
pub(super) struct Tail {
    pub(super) found: Summary,
    /// Some files were not read, so there may be a later commit.
    pub(super) is_partial: bool,
    /// Why a file could not be read. `found` is from earlier files.
    pub(super) error: Option<String>,
}

/// Backups that unbroken WAL connects.
pub(super) struct Chain {
    pub(super) backups: Vec<Backup>,
    pub(super) segments: Range<u64>,
}

pub struct Coverage {
    pub(super) lineage: Lineage,
    pub(super) segment_size: u64,
    pub(super) stored_at: BTreeMap<Timeline, Timestamp>,
    /// The backups that lead to the timeline, even if their WAL is missing. The oldest first.
    pub(super) backups: Vec<Backup>,
    /// The last archived file of each timeline, also of those that this history has discarded.
    last_files: BTreeMap<Timeline, WalFile>,
    /// The numbers of the archived segments.
    runs: Vec<Range<u64>>,
    /// The number after that of the last segment, even if that one is empty or damaged.
    listed_end: u64,
    /// The results of [`Coverage::searches`].
    pub(super) tails: BTreeMap<Lsn, Tail>,
    /// A primary will archive the rest of its WAL before the restore.
    pub will_grow: bool,
}

impl Coverage {
    pub(super) fn new(
        catalog: &Catalog,
        archive: &str,
        lineage: Lineage,
        listing: &Listing,
    ) -> Self {
        let size = catalog.segment_size(archive);
        let own = (listing.files.iter()).filter(|it| lineage.file(it.segment(size), size) == **it);
        let listed_end = own.clone().map(|it| it.segment(size) + 1).max();
        let damaged = catalog.damaged_files(archive);
        let numbers = own
            .filter(|it| !listing.unusable.contains(it) && !damaged.contains(it))
            .map(|it| it.segment(size));
        let runs = numbers
            .sorted()
            .map(|it| it..it + 1)
            .coalesce(|a, b| match a.end == b.start {
                true => Ok(a.start..b.end),
                false => Err((a, b)),
            });
        let backups = (catalog.backups.iter())
            .filter(|it| it.archive == archive && !it.is_broken && lineage.contains(it));
        Coverage {
            runs: runs.collect(),
            listed_end: listed_end.unwrap_or(0),
            last_files: listing.files.iter().map(|it| (it.timeline, *it)).collect(),
            backups: backups.cloned().collect(),
            segment_size: size,
            stored_at: listing.stored_at.clone(),
            tails: BTreeMap::new(),
            will_grow: false,
            lineage,
        }
    }

    fn file(&self, segment: u64) -> WalFile {
        self.lineage.file(segment, self.segment_size)
    }

    fn lacks_history(&self, backup: &Backup) -> bool {
        backup.timeline != self.lineage.timeline
            && !self.stored_at.contains_key(&self.lineage.timeline)
    }

    /// Returns the first gap from the start of a backup on.
    pub fn gap_after(&self, backup: &Backup) -> Option<Gap> {
        if self.lacks_history(backup) {
            return Some(Gap::History(self.lineage.timeline));
        }
        let (size, start) = (
            self.segment_size,
            backup.first_file.segment(self.segment_size),
        );
        let first = (self.runs.iter().find(|it| it.contains(&start))).map_or(start, |it| it.end);
        // The history and the backups prove that files are missing at the end.
        let ends = self.backups.iter().map(|it| it.last_file.segment(size) + 1);
        let known = ends
            .fold(self.lineage.begin().0 / size, u64::max)
            .max(self.listed_end);
        let next = (self.runs.iter().find(|it| it.start > first)).map_or(known, |it| it.start);
        (first < next).then(|| Gap::Files {
            first: self.file(first),
            last: self.file(next - 1),
        })
    }

    pub fn gaps(&self) -> Vec<Gap> {
        self.backups
            .iter()
            .filter_map(|it| self.gap_after(it))
            .dedup()
            .collect()
    }

    /// Returns the backups whose own WAL is complete. A chain begins with the first file of its first backup.
    pub(super) fn chains(&self) -> Vec<Chain> {
        let segment = |file: WalFile| file.segment(self.segment_size);
        let chain = |run: &Range<u64>| {
            let is_within = |it: &&Backup| {
                run.contains(&segment(it.first_file))
                    && run.contains(&segment(it.last_file))
                    && !self.lacks_history(it)
            };
            let backups = self.backups.iter().filter(is_within).cloned().collect_vec();
            Some(Chain {
                segments: segment(backups.first()?.first_file)..run.end,
                backups,
            })
        };
        self.runs.iter().filter_map(chain).collect()
    }

    pub(super) fn end_of(&self, chain: &Chain) -> Lsn {
        Lsn(chain.segments.end.saturating_mul(self.segment_size))
    }

    /// Returns the restores whose timelines fork within a chain.
    fn forks(&self, chain: &Chain) -> Vec<Restore> {
        let is_within = |it: &Restore| {
            !it.is_discarded
                && it.position <= self.end_of(chain)
                && it.position.0 > chain.segments.start * self.segment_size
        };
        self.lineage.restores().filter(is_within).collect()
    }

    /// Returns the positions before which the last commit is needed, each with the files to search in order, and their segments.
    /// The distances double, so a long transaction or a long idle time costs few files.
    pub(super) fn searches(&self) -> Vec<(Lsn, Vec<(u64, WalFile)>)> {
        let mut searches = Vec::new();
        for chain in self.chains() {
            for limit in self
                .forks(&chain)
                .iter()
                .map(|it| it.position)
                .chain([self.end_of(&chain)])
            {
                let last = (limit.0 - 1) / self.segment_size;
                let sampled = distances().map_while(|it| last.checked_sub(it));
                // `backup run` commits after each backup.
                let after_backups = chain
                    .backups
                    .iter()
                    .map(|it| it.last_file.segment(self.segment_size) + 1);
                let segments = sampled
                    .chain(after_backups)
                    .filter(|it| (chain.segments.start..=last).contains(it));
                let files = segments
                    .sorted()
                    .rev()
                    .dedup()
                    .map(|it| (it, self.file(it)));
                searches.push((limit, files.collect()));
            }
        }
        searches
    }

    /// Returns the end of the archived WAL that a restore has discarded.
    pub(super) fn discarded_end(&self, restore: &Restore) -> Lsn {
        let files = self.last_files.range(..restore.to).map(|it| it.1);
        let ends =
            files.map(|it| (it.segment(self.segment_size) + 1).saturating_mul(self.segment_size));
        Lsn(ends.max().unwrap_or(0))
    }

    /// Returns a time by which the timeline of a restore had begun.
    pub(super) fn promoted_by(&self, restore: &Restore) -> Option<Timestamp> {
        // A copied repository has later times than its backups.
        let later = self
            .backups
            .iter()
            .filter(|it| it.timeline >= restore.to)
            .map(|it| it.start);
        later.chain(self.stored_at.get(&restore.to).copied()).min()
    }

    /// Returns the periods in order. They omit the times that a restore has discarded.
    pub fn periods(&self) -> Vec<Period> {
        let mut periods = Vec::new();
        for chain in self.chains() {
            let Some(mut from) = chain
                .backups
                .iter()
                .find(|it| !it.is_damaged)
                .map(|it| it.end)
            else {
                continue;
            };
            let forks = self.forks(&chain);
            let forks = forks.iter().map(|it| (it.position, self.promoted_by(it)));
            for (limit, next) in forks.chain([(self.end_of(&chain), None)]) {
                let commit = self.tails.get(&limit).and_then(|it| it.found.last_commit);
                let to = commit.and_then(|it| Timestamp::from_second(it.at.as_second()).ok());
                periods.extend(to.filter(|to| from <= *to).map(|to| Period {
                    from,
                    to,
                    timeline: self.lineage.timeline,
                }));
                from = next.map_or(from, |it| it.max(from));
            }
        }
        periods
    }

    /// Returns why the end of the WAL could not be read.
    pub fn unreadable_end(&self) -> Option<&str> {
        self.tails.values().next_back()?.error.as_deref()
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Gap::Files { first, last } if first == last => write!(f, "the WAL file {first}"),
            Gap::Files { first, last } => write!(f, "the WAL files {first} to {last}"),
            Gap::History(timeline) => write!(f, "the file {}", history_file(*timeline)),
        }
    }
}
