//! Chooses the backup for a target, and refuses a target that the archive cannot reach.
//!
//! pgBackRest chooses a backup by its time alone, and PostgreSQL follows the highest timeline in the archive. After an earlier restore,
//! that fails, or silently returns other data than the cluster had at that time. A replay without a target ends at the first file that it
//! cannot get, and calls that success. So every plan has a target: the end of the archive is the position of its last record.

use std::fmt;

use jiff::{SignedDuration, Timestamp};
use primacy_model::Period;
use primacy_model::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

use super::coverage::Chain;
use super::lineage::Restore;
use super::{Backup, Catalog, Coverage, WalFile, utc};
use crate::Error;

/// The point at which a replay ends. The marker of a restore stores it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The end of the archive.
    Latest,
    /// The same, unless the caller replaces it with the time of a primary.
    Now,
    Time(Timestamp),
    /// The first record at or after this position is the last one.
    Lsn(Lsn),
    BeforeLsn(Lsn),
    Xid(u32),
    BeforeXid(u32),
    Name(String),
}

#[derive(Clone, Debug)]
pub struct RestorePlan {
    pub backup: Backup,
    pub timeline: Timeline,
    /// What the operator has asked for.
    pub wanted: Target,
    /// The same, in a form that PostgreSQL recognizes.
    pub(super) target: Target,
    /// The time of the last commit, if the target is the end of the archive, and that is known.
    pub last_commit: Option<Timestamp>,
    /// The target is a time in a restorable period, so WAL that is not archived yet does not matter.
    pub is_in_period: bool,
    /// The last earlier backup that leads to the target, and shares no file with this one.
    pub alternative: Option<String>,
    /// The WAL comes only from the backup's repository.
    pub uses_one_repository: bool,
    /// For each earlier timeline, the first file that is not part of this one.
    pub(super) forks: Vec<WalFile>,
    segment_size: u64,
}

impl RestorePlan {
    /// Returns the files at which a replay may have failed. `last` is the last one that it has fetched.
    pub(super) fn suspects(&self, last: Option<WalFile>) -> [WalFile; 2] {
        let (last, size) = (last.unwrap_or(self.backup.first_file), self.segment_size);
        [last, self.file(last.segment(size) + 1)]
    }

    fn file(&self, segment: u64) -> WalFile {
        let size = self.segment_size;
        let ancestor = self.forks.iter().find(|it| segment < it.segment(size));
        WalFile::of_segment(
            ancestor.map_or(self.timeline, |it| it.timeline),
            segment,
            size,
        )
    }

    /// Returns the file that replay reads before this one, unless this one has the end of the backup.
    pub(super) fn file_before(&self, file: WalFile) -> Option<WalFile> {
        let size = self.segment_size;
        let segment = file.segment(size).checked_sub(1)?;
        (segment >= self.backup.last_file.segment(size)).then(|| self.file(segment))
    }
}

impl Target {
    pub fn is_end(&self) -> bool {
        matches!(self, Target::Latest | Target::Now)
    }

    /// Returns whether a backup is known to end after this target.
    fn precedes(&self, backup: &Backup) -> bool {
        match self {
            Target::Time(time) => *time < backup.end,
            Target::Lsn(position) | Target::BeforeLsn(position) => *position < backup.end_position,
            _ => false,
        }
    }

    /// Returns whether a replay stops before this commit.
    pub(super) fn excludes(&self, xid: u32, at: Timestamp) -> bool {
        matches!(self, Target::Time(time) if at > *time) || *self == Target::BeforeXid(xid)
    }

    pub(super) fn settings(&self) -> Vec<(&'static str, String)> {
        let target = match self {
            Target::Latest | Target::Now => return Vec::new(),
            Target::Time(time) => ("recovery_target_time", utc(*time)),
            Target::Lsn(it) | Target::BeforeLsn(it) => ("recovery_target_lsn", it.to_string()),
            Target::Xid(it) | Target::BeforeXid(it) => ("recovery_target_xid", it.to_string()),
            Target::Name(name) => ("recovery_target_name", name.clone()),
        };
        let is_inclusive = !matches!(self, Target::BeforeLsn(_) | Target::BeforeXid(_));
        vec![
            target,
            ("recovery_target_inclusive", is_inclusive.to_string()),
        ]
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Latest | Target::Now => f.write_str("the end of the archive"),
            Target::Time(time) => f.write_str(&utc(*time)),
            Target::Lsn(position) => write!(f, "the position {position}"),
            Target::BeforeLsn(position) => write!(f, "the moment before the position {position}"),
            Target::Xid(xid) => write!(f, "the end of the transaction {xid}"),
            Target::BeforeXid(xid) => {
                write!(f, "the moment before the end of the transaction {xid}")
            }
            Target::Name(name) => write!(f, "the restore point {name:?}"),
        }
    }
}

fn refusal<T>(text: String) -> Result<T, Error> {
    Err(Error::NotPossible(text))
}

impl Catalog {
    /// Returns the last backup before `time`, whatever its timeline.
    pub fn last_before(&self, time: Option<Timestamp>) -> Result<&Backup, Error> {
        let found = (self.backups.iter()).rfind(|it| time.is_none_or(|time| it.end <= time));
        match (found, self.backups.first()) {
            (Some(backup), _) => Ok(backup),
            (None, Some(first)) => refusal(format!(
                "no backup is that old. Choose a time from {} on",
                utc(first.end)
            )),
            (None, None) => refusal("the repository has no backup".into()),
        }
    }

    /// Returns a backup of the system whose archive has the target. Each major upgrade begins another one.
    pub fn near(&self, target: &Target, label: Option<&str>) -> Result<&Backup, Error> {
        match (label, target) {
            (Some(label), _) => match self.backups.iter().find(|it| it.label == label) {
                Some(backup) => Ok(backup),
                None => refusal(format!(
                    "the repository has no backup {label:?}. `primacy backup list` shows the labels"
                )),
            },
            (None, Target::Time(time)) => self.last_before(Some(*time)),
            (None, _) => match self.last_before(None)? {
                last if last.archive == self.archive => Ok(last),
                last => refusal(format!(
                    "there is no backup since the major upgrade. For the data from before it, add --backup {}",
                    last.label
                )),
            },
        }
    }
}

impl Coverage {
    /// `is_named` says that the operator has chosen the timeline. With a `label`, replay decides whether the target can be reached.
    pub fn plan(
        &self,
        wanted: &Target,
        label: Option<&str>,
        is_named: bool,
    ) -> Result<RestorePlan, Error> {
        match wanted {
            _ if is_named => {}
            Target::Time(time) => self.require_one_history(*time)?,
            Target::Lsn(it) | Target::BeforeLsn(it) => self.require_one_meaning(Some(*it))?,
            Target::Xid(_) | Target::BeforeXid(_) => self.require_one_meaning(None)?,
            Target::Latest | Target::Now | Target::Name(_) => {}
        }
        let chains = self.chains();
        let chain_of = |backup: &Backup| {
            chains
                .iter()
                .find(|it| it.backups.iter().any(|it| it.label == backup.label))
        };
        let mut fitting = (self.backups.iter().rev())
            .filter(|it| !wanted.precedes(it) && label.is_none_or(|label| it.label == label));
        let timeline = self.lineage.timeline;
        let usable = fitting
            .clone()
            .find(|it| !it.is_damaged && chain_of(it).is_some());
        let Some(backup) = usable.or_else(|| fitting.next()) else {
            return refusal(match label {
                Some(label) => format!(
                    "the backup {label} ended after that target, or does not lead to timeline {timeline}. Choose another one, or add --timeline"
                ),
                None => format!(
                    "no backup from before that target leads to timeline {timeline}. `primacy backup list` shows their timelines, and --timeline chooses one"
                ),
            });
        };
        if backup.is_damaged && label.is_none() {
            return refusal(format!(
                "the backup {0} has damaged pages, and no other one can be used. To restore it nevertheless, add --backup {0}",
                backup.label
            ));
        }
        let tail = chain_of(backup).and_then(|it| self.tails.get(&self.end_of(it)));
        // Only the other site knows which part of this WAL the cluster has kept.
        let is_demoted = !self.will_grow && tail.is_some_and(|it| it.found.ends_with_shutdown);
        if is_demoted && !is_named && !wanted.is_end() {
            return refusal(format!(
                "this site was demoted. After a split brain or a test, its archive has commits that the cluster has given up. Restore from \
                 the repository of the other site, or add --timeline {timeline} to accept the data of this archive"
            ));
        }
        let target = match self.resolve(wanted, backup, chain_of(backup), is_named) {
            Err(_) if label.is_some() && !wanted.is_end() => wanted.clone(),
            result => result?,
        };
        let tail = tail.filter(|it| wanted.is_end() && !it.is_partial);
        let covers =
            |it: &Period| matches!(wanted, Target::Time(time) if (it.from..=it.to).contains(time));
        let earlier = chain_of(backup).into_iter().flat_map(|it| &it.backups);
        let mut earlier = earlier.filter(|it| it.end < backup.end && !it.is_damaged);
        let alternative =
            earlier.rfind(|it| it.parts().all(|part| backup.parts().all(|own| own != part)));
        Ok(RestorePlan {
            alternative: alternative.map(|it| it.label.clone()),
            uses_one_repository: false,
            is_in_period: self.periods().iter().any(covers),
            last_commit: tail.and_then(|it| it.found.last_commit).map(|it| it.at),
            backup: backup.clone(),
            timeline,
            wanted: wanted.clone(),
            target,
            forks: self.lineage.forks(backup.timeline, self.segment_size),
            segment_size: self.segment_size,
        })
    }

    /// Returns the target for PostgreSQL, unless the WAL after the backup is known to end before it.
    fn resolve(
        &self,
        wanted: &Target,
        backup: &Backup,
        chain: Option<&Chain>,
        is_named: bool,
    ) -> Result<Target, Error> {
        let (gap, timeline) = (self.gap_after(backup), self.lineage.timeline);
        let mut obstacle = gap.map(|it| format!("the archive lacks {it}"));
        let Some((end, tail)) = chain
            .map(|it| self.end_of(it))
            .and_then(|it| Some((it, self.tails.get(&it)?)))
        else {
            return refusal(format!(
                "the backup {} cannot be used: {}",
                backup.label,
                obstacle.unwrap_or_default()
            ));
        };
        obstacle = tail.error.clone().or(obstacle);
        let has_passed = wanted.is_end() || matches!(wanted, Target::Time(_));
        if self.will_grow && has_passed && obstacle.is_none() {
            return Ok(wanted.clone());
        }
        if end <= self.lineage.begin() {
            obstacle.get_or_insert(format!("the archive has no WAL of timeline {timeline}"));
        }
        let (last_record, commit) = (tail.found.last_record, tail.found.last_commit);
        let is_certain = tail.error.is_none() && !tail.is_partial;
        match wanted {
            Target::Latest | Target::Now => {
                if let (None, Some(position)) = (&obstacle, last_record)
                    && !tail.found.ends_with_shutdown
                {
                    return Ok(Target::Lsn(position));
                }
            }
            // PostgreSQL recognizes a time only by a later commit.
            Target::Time(time) => match commit {
                Some(it) if it.at == *time => return Ok(Target::Lsn(it.position)),
                _ if !is_certain || commit.is_some_and(|it| it.at > *time) => {
                    return Ok(wanted.clone());
                }
                _ => {}
            },
            Target::Lsn(position) | Target::BeforeLsn(position) if *position >= end => {}
            _ => return Ok(wanted.clone()),
        }
        let ending = match commit {
            Some(it) if !tail.is_partial => format!("ends with a commit at {}", utc(it.at)),
            _ => format!("ends at {}", last_record.unwrap_or(end)),
        };
        let named = if is_named {
            format!(" --timeline {timeline}")
        } else {
            String::new()
        };
        let shorter = last_record.filter(|it| *it >= backup.end_position);
        let shorter = shorter.map(|it| {
            format!(
                "--to-lsn {it} --backup {} --timeline {timeline}",
                backup.label
            )
        });
        refusal(match (obstacle, shorter) {
            (Some(obstacle), Some(shorter)) => format!(
                "{obstacle}. The WAL before that {ending}. Repair the archive, or accept the data up to there with `{shorter}`"
            ),
            (Some(obstacle), None) => {
                format!("{obstacle}. Repair the archive, or choose an earlier target")
            }
            (None, Some(shorter)) if tail.found.ends_with_shutdown => format!(
                "this site was demoted, and its archive {ending}. Later commits are in the other site and its archive. After a split \
                 brain or a test, this archive also has commits that the cluster has given up. \
                 To accept the data up to the demotion, use `{shorter}`"
            ),
            (None, _) => format!(
                "the archived WAL of timeline {timeline} {ending}, before that target. For all of it, use `--to latest --backup {}{named}`",
                backup.label
            ),
        })
    }

    /// Refuses a position, or else any transaction, while the archive has discarded WAL that uses the same numbers.
    fn require_one_meaning(&self, position: Option<Lsn>) -> Result<(), Error> {
        let repeats = |restore: &Restore| {
            let discarded = restore.position..self.discarded_end(restore);
            position.map_or(!discarded.is_empty(), |it| discarded.contains(&it))
        };
        match self.lineage.restores().filter(repeats).last() {
            None => Ok(()),
            Some(restore) => refusal(format!(
                "after an earlier restore, the cluster has used the positions and transaction ids from {} on again. Add --timeline {} \
                 for the discarded ones, or --timeline {} for the present ones",
                restore.position, restore.from, self.lineage.timeline
            )),
        }
    }

    /// Refuses a time that a restore has discarded, because two timelines have data for it.
    fn require_one_history(&self, time: Timestamp) -> Result<(), Error> {
        for restore in self.lineage.restores() {
            let after_last_commit = || {
                let tail = self
                    .tails
                    .get(&restore.position)
                    .filter(|_| !restore.is_discarded)?;
                match tail.found.last_commit {
                    Some(it) => it.at.checked_add(SignedDuration::from_micros(1)).ok(),
                    None => self.backups.first().map(|it| it.end),
                }
            };
            if let Some((from, to)) = restore
                .at
                .or_else(after_last_commit)
                .zip(self.promoted_by(&restore))
                && (from..to).contains(&time)
            {
                let mut earlier = (self.stored_at.range(restore.from..))
                    .filter(|it| *it.0 < restore.to && *it.1 <= time);
                let then = earlier.next_back().map_or(restore.from, |it| *it.0);
                return refusal(format!(
                    "an earlier restore has discarded the period from {} to {}. Add --timeline {then} for the discarded data, or \
                     --timeline {} for the result of that restore",
                    utc(from),
                    utc(to),
                    self.lineage.timeline
                ));
            }
        }
        Ok(())
    }
}
