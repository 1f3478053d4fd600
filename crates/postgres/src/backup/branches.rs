//! Finds the histories that compete with one timeline.
//!
//! A failover or a restore may leave archived commits behind, but that branch ends before its successor begins. A branch that has
//! continued belongs to a second server, such as a test copy. The numbers of the timelines do not show which of the two is production.

use std::fmt;

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use primacy_model::{Lsn, Timeline};

use super::coverage::distances;
use super::segment::Commit;
use super::{ArchiveReader, Catalog, Lineage, WalFile, utc};
use crate::Error;

/// Maximum time for which a deposed primary still writes commits. It is twice the usual lease, and so allows for different clocks.
const OVERLAP_MARGIN: SignedDuration = SignedDuration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Branch {
    pub timeline: Timeline,
    /// `None` if no commit was found, or a file could not be read.
    pub last_commit: Option<Timestamp>,
    last_backup: Option<Timestamp>,
}

impl Branch {
    /// Returns whether this branch has continued beside `other`, which has left it by the time `parted`.
    fn competes_with(&self, other: &Branch, parted: Option<Timestamp>) -> bool {
        let has_overlapped = |parted| {
            self.last_backup > Some(parted)
                || (self.last_commit).is_some_and(|it| it.duration_since(parted) > OVERLAP_MARGIN)
        };
        self.last_commit > other.last_commit.max(other.last_backup)
            || parted.is_some_and(has_overlapped)
    }
}

impl ArchiveReader {
    /// Returns the branches that `lineage` lacks, the highest timeline first. The files must have been listed.
    pub async fn branches_beside(
        &self,
        catalog: &Catalog,
        lineage: &Lineage,
    ) -> Result<Vec<Branch>, Error> {
        let size = self.segment_size;
        let files = (self.listing.files.iter().copied())
            .filter(|it| lineage.file(it.segment(size), size) != *it);
        let groups = files
            .into_group_map_by(|it| it.timeline)
            .into_iter()
            .sorted()
            .rev()
            .collect_vec();
        let mut branches = Vec::new();
        for (timeline, files) in groups {
            // The file of a fork begins with commits that both have.
            let commit = self
                .last_commit(&files)
                .await?
                .filter(|it| Some(it.position) >= lineage.end_of(timeline));
            let backup = (catalog.backups.iter()).rfind(|it| {
                it.archive == self.archive && it.timeline == timeline && !lineage.contains(it)
            });
            branches.push(Branch {
                timeline,
                last_commit: commit.map(|it| it.at),
                last_backup: backup.map(|it| it.start),
            });
        }
        Ok(branches)
    }

    /// Returns the branch of `lineage` and those that compete with it, or nothing if none does.
    pub async fn rivals(&self, catalog: &Catalog, lineage: &Lineage) -> Result<Vec<Branch>, Error> {
        let (others, size) = (
            self.branches_beside(catalog, lineage).await?,
            self.segment_size,
        );
        if others.is_empty() {
            return Ok(others);
        }
        let files = (self.listing.files.iter().copied())
            .filter(|it| lineage.file(it.segment(size), size) == *it)
            .collect_vec();
        let backups = (catalog.backups.iter())
            .filter(|it| it.archive == self.archive && lineage.contains(it))
            .collect_vec();
        let own = Branch {
            timeline: lineage.timeline,
            last_commit: self.last_commit(&files).await?.map(|it| it.at),
            last_backup: backups
                .last()
                .filter(|it| it.timeline == lineage.timeline)
                .map(|it| it.start),
        };
        let (mut rivals, mut continued) = (Vec::new(), Vec::new());
        for other in others {
            let theirs = self.lineage(catalog, Some(other.timeline)).await?;
            let is_only_own = |it: Timeline| it != theirs.timeline && theirs.end_of(it).is_none();
            let timelines = lineage
                .history
                .iter()
                .map(|it| it.timeline)
                .chain([lineage.timeline]);
            let stored = timelines
                .filter(|it| is_only_own(*it))
                .filter_map(|it| self.listing.stored_at.get(&it).copied());
            // A copied repository has later times than its backups.
            let parted = stored
                .chain(
                    backups
                        .iter()
                        .filter(|it| is_only_own(it.timeline))
                        .map(|it| it.start),
                )
                .min();
            if !continued.contains(&other.timeline) && other.competes_with(&own, parted) {
                continued.extend(theirs.history.iter().map(|it| it.timeline));
                rivals.push(other);
            }
        }
        if !rivals.is_empty() {
            rivals.insert(0, own);
        }
        Ok(rivals)
    }

    /// Searches these files from their end. Fails if none of them can be read.
    async fn last_commit(&self, files: &[WalFile]) -> Result<Option<Commit>, Error> {
        let indexes = distances()
            .map_while(|it| (files.len() as u64).checked_sub(it + 1))
            .chain([0])
            .dedup();
        let sampled = indexes
            .filter_map(|it| files.get(it as usize).copied())
            .collect_vec();
        let (mut has_read, mut failure) = (false, None);
        for file in sampled {
            match self.summarize(file, self.end_of(file)).await {
                Ok(summary) if summary.last_commit.is_some() => return Ok(summary.last_commit),
                Ok(_) => has_read = true,
                Err(error) => {
                    failure = Some(format!(
                        "the WAL file {file} in the repository cannot be read: {error}"
                    ))
                }
            }
        }
        // One damaged file is no sign of a failing repository.
        match failure.filter(|_| !has_read && files.len() > 1) {
            Some(text) => Err(Error::NotPossible(text)),
            None => Ok(None),
        }
    }

    pub(super) fn end_of(&self, file: WalFile) -> Lsn {
        Lsn((file.segment(self.segment_size) + 1).saturating_mul(self.segment_size))
    }
}

impl fmt::Display for Branch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [commit, backup] =
            [self.last_commit, self.last_backup].map(|it| it.map_or("none".into(), utc));
        write!(
            f,
            "--timeline {}    last commit: {commit}, last backup of its own: {backup}",
            self.timeline
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_branch_that_has_continued_competes() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let branch = |commit, backup: Option<i64>| Branch {
            timeline: Timeline(1),
            last_commit: Some(at(commit)),
            last_backup: backup.map(at),
        };
        // The higher timeline begins at second 1000.
        for (what, lower, higher, expected) in [
            ("a restore", branch(990, Some(900)), 2000, false),
            ("a deposed primary", branch(1020, None), 2000, false),
            ("a stray promotion", branch(1020, None), 999, true),
            ("a busy test copy", branch(1500, None), 2000, true),
            ("a backup beside it", branch(1020, Some(1010)), 2000, true),
        ] {
            assert_eq!(
                lower.competes_with(&branch(higher, None), Some(at(1000))),
                expected,
                "{what}"
            );
        }
    }
}
