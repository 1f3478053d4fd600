//! Decides what may expire, so that each time within the retention stays restorable.
//!
//! pgBackRest counts a damaged backup like any other. If that becomes the oldest one, nothing restores the times up to the next backup.
//! So each limit of the retention is extended back to a good backup. The extension ends when the limit has passed the damage.

#[cfg(test)]
mod tests;

use jiff::{SignedDuration, Timestamp};

use super::catalog::FULL_MAX_AGE;
use super::{Backup, Catalog, Lineage};

/// The kinds of backups. A limit for one kind also counts the kinds before it.
const KINDS: [&str; 3] = ["full", "diff", "incr"];

/// pgBackRest's `retention-*` options for one repository.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Retention {
    pub(super) full: Option<FullRetention>,
    /// The number of full and differential backups among which the differential ones stay.
    pub(super) diff: Option<usize>,
    /// The number of backups of `archive_kind` whose later WAL stays.
    pub(super) archive: Option<usize>,
    pub(super) archive_kind: Option<String>,
    /// Days for which the manifests of expired backups stay.
    pub(super) history: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FullRetention {
    Count(usize),
    /// The last full backup from before that time stays too.
    Days(u32),
}

/// How well a backup restores the times after it. The worst first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Quality {
    Unusable,
    DamagedPages,
    Good,
}

impl Catalog {
    /// Returns the retention with which backups may expire now, or `None` if nothing may expire. The catalog must be examined.
    pub(super) fn safe_retention(
        &self,
        configured: &Retention,
        system: &str,
        lineage: &Lineage,
        now: Timestamp,
    ) -> Option<Retention> {
        if !self.may_expire(system, lineage, now) {
            return None;
        }
        if (self.backups.iter()).all(|it| self.quality(it, lineage) == Quality::Good) {
            return Some(configured.clone());
        }
        // Days become a count, because pgBackRest reads the clock later, when the limit may have reached a damaged backup.
        let full = configured.full.map(|it| self.full_backups_within(it, now));
        let archive_kind = configured.archive_kind.as_deref().unwrap_or("full");
        let extend = |count: Option<usize>, kind| Some(self.extended(count?, kind, lineage));
        Some(Retention {
            full: extend(full, "full").map(FullRetention::Count),
            diff: extend(configured.diff, "diff"),
            archive: extend(configured.archive, archive_kind),
            ..configured.clone()
        })
    }

    /// Returns whether backups may expire. For a week after a restore or an upgrade, a second attempt may need any of them. While the
    /// last one is damaged, the earlier ones may have the only good copy of a table.
    pub(super) fn may_expire(&self, system: &str, lineage: &Lineage, now: Timestamp) -> bool {
        let current = self.current(system, lineage);
        let is_old = |it: &&Backup| now.duration_since(it.start) >= FULL_MAX_AGE;
        (self.taken_of(system, lineage).len() == self.backups.len() || current.iter().any(is_old))
            && current.last().is_some_and(|it| !it.is_damaged)
    }

    fn quality(&self, backup: &Backup, lineage: &Lineage) -> Quality {
        let is_discarded = backup.archive == self.archive && !lineage.contains(backup);
        if backup.is_broken || is_discarded {
            Quality::Unusable
        } else if backup.is_damaged {
            Quality::DamagedPages
        } else {
            Quality::Good
        }
    }

    fn full_backups_within(&self, retention: FullRetention, now: Timestamp) -> usize {
        match retention {
            FullRetention::Count(count) => count,
            FullRetention::Days(days) => {
                let max_age = SignedDuration::from_hours(24 * i64::from(days));
                let full = self.backups.iter().filter(|it| it.kind == "full");
                1 + full
                    .filter(|it| now.duration_since(it.end) < max_age)
                    .count()
            }
        }
    }

    /// Returns how many backups of this kind must stay to restore all times since the oldest of the last `count` ones.
    fn extended(&self, count: usize, kind: &str, lineage: &Lineage) -> usize {
        let rank = |kind: &str| KINDS.iter().position(|it| *it == kind);
        let is_counted = |backup: &Backup| rank(&backup.kind) <= rank(kind);
        let numbered = self.backups.iter().enumerate();
        let counted = numbered.clone().filter(|(_, backup)| is_counted(backup));
        let needed =
            counted
                .clone()
                .nth_back(count.saturating_sub(1))
                .and_then(|(limit, oldest)| {
                    // No replay crosses a major upgrade.
                    let earlier = numbered
                        .take(limit + 1)
                        .filter(|(_, backup)| backup.archive == oldest.archive);
                    let (best, _) = earlier
                        .max_by_key(|(index, backup)| (self.quality(backup, lineage), *index))?;
                    Some(1 + counted.filter(|(index, _)| *index > best).count())
                });
        needed.unwrap_or(count) + self.offline_backups
    }
}
