//! The backups of a stanza, and the one that is due.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use primacy_model::{Lsn, Timeline};
use serde_json::Value;

use super::{Lineage, WalFile};

/// Maximum age of the full backup below a differential one. It is less than a week, so that the full ones keep their weekday.
pub(super) const FULL_MAX_AGE: SignedDuration = SignedDuration::from_hours(7 * 24 - 12);

/// PostgreSQL's default.
const USUAL_SEGMENT_SIZE: u64 = 16 << 20;

/// The content of a stanza in one repository.
#[derive(Clone, Debug)]
pub struct Catalog {
    pub repository: u64,
    /// The system identifier for which the stanza accepts WAL.
    pub(super) system: String,
    /// The directory of that WAL.
    pub archive: String,
    /// The oldest first.
    pub backups: Vec<Backup>,
    /// The number of other backups, which have no WAL. The retention counts them too.
    pub(super) offline_backups: usize,
    /// The known damage, as in [`primacy_model::BackupResults::damaged`].
    pub(super) damaged: BTreeSet<String>,
}

#[derive(Clone, Debug)]
pub struct Backup {
    pub repository: u64,
    pub label: String,
    /// `full`, `diff`, or `incr`.
    pub kind: String,
    pub system: String,
    pub major: u32,
    /// The directory of its WAL, such as `15-1`.
    pub archive: String,
    pub timeline: Timeline,
    /// The WAL without which it is inconsistent.
    pub(super) first_file: WalFile,
    pub(super) last_file: WalFile,
    pub(super) start_position: Lsn,
    pub end_position: Lsn,
    pub start: Timestamp,
    /// The earliest time to which it can be restored.
    pub end: Timestamp,
    pub database_bytes: u64,
    pub stored_bytes: u64,
    /// pgBackRest has found pages with a wrong checksum in it.
    pub is_damaged: bool,
    /// The earlier backups whose files it needs.
    pub(super) references: Vec<String>,
    /// Files that it needs are missing or damaged. Only [`Catalog::examine`] finds that.
    pub is_broken: bool,
}

impl Backup {
    /// Returns the labels of the backups from which a restore reads.
    pub fn parts(&self) -> impl Iterator<Item = &String> {
        self.references.iter().chain([&self.label])
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupKind {
    Full,
    Differential,
}

impl Catalog {
    /// Reads a stanza in the output of `pgbackrest info`.
    pub(super) fn parse(stanza: &Value) -> Option<Self> {
        let key = &stanza["repo"][0]["key"];
        let systems = stanza["db"]
            .as_array()?
            .iter()
            .filter(|it| it["repo-key"] == *key);
        let archive =
            |system: &Value| Some(format!("{}-{}", system["version"].as_str()?, system["id"]));
        // An offline backup has no WAL, and so no timeline.
        let backup = |it: &Value| {
            let system = systems
                .clone()
                .find(|system| system["id"] == it["database"]["id"])?;
            let time = |name: &str, rounding| {
                Timestamp::from_second(it["timestamp"][name].as_i64()? + rounding).ok()
            };
            let file = |name: &str| WalFile::parse(it["archive"][name].as_str()?);
            // pgBackRest reports them from version 2.38 on.
            let position = |name: &str| it["lsn"][name].as_str()?.parse().ok();
            Some(Backup {
                repository: key.as_u64()?,
                label: it["label"].as_str()?.into(),
                kind: it["type"].as_str()?.into(),
                system: system["system-id"].to_string(),
                major: system["version"].as_str()?.parse().ok()?,
                archive: archive(system)?,
                timeline: file("stop")?.timeline,
                first_file: file("start")?,
                last_file: file("stop")?,
                start_position: position("start").unwrap_or_default(),
                end_position: position("stop").unwrap_or_default(),
                start: time("start", 0)?,
                end: time("stop", 1)?,
                database_bytes: it["info"]["size"].as_u64()?,
                stored_bytes: it["info"]["repository"]["delta"].as_u64()?,
                is_damaged: it["error"] == true,
                references: serde_json::from_value(it["reference"].clone()).unwrap_or_default(),
                is_broken: false,
            })
        };
        let backups = stanza["backup"]
            .as_array()?
            .iter()
            .filter(|it| it["database"]["repo-key"] == *key);
        let last = systems.clone().max_by_key(|it| it["id"].as_u64())?;
        Some(Catalog {
            repository: key.as_u64()?,
            system: last["system-id"].to_string(),
            archive: archive(last)?,
            offline_backups: backups.clone().filter(|it| backup(it).is_none()).count(),
            backups: backups.filter_map(backup).collect(),
            damaged: BTreeSet::new(),
        })
    }

    pub fn system(&self) -> &str {
        &self.system
    }

    /// Returns the size of a WAL file. pgBackRest does not report it, but only one size fits the backups' files and positions.
    pub(super) fn segment_size(&self, archive: &str) -> u64 {
        let backups = self.backups.iter().filter(|it| it.archive == archive);
        let places = backups.flat_map(|it| {
            [
                (it.first_file, it.start_position),
                (it.last_file, it.end_position),
            ]
        });
        let fits = |size: &u64| {
            (places.clone()).all(|(file, position)| {
                position
                    .0
                    .checked_sub(file.segment(*size).saturating_mul(*size))
                    .is_some_and(|it| it <= *size)
            })
        };
        let mut sizes = [USUAL_SEGMENT_SIZE]
            .into_iter()
            .chain((20..=30).map(|it| 1 << it));
        sizes.find(fits).unwrap_or(USUAL_SEGMENT_SIZE)
    }

    /// Returns the usable backups of a server's data since its last upgrade or restore.
    pub fn current(&self, system: &str, lineage: &Lineage) -> Vec<&Backup> {
        let mut backups = self.taken_of(system, lineage);
        backups.retain(|it| !it.is_broken);
        backups
    }

    /// Returns the last backup of a server's data, if it is broken.
    pub fn broken_last(&self, system: &str, lineage: &Lineage) -> Option<&Backup> {
        self.taken_of(system, lineage)
            .pop()
            .filter(|it| it.is_broken)
    }

    pub(super) fn taken_of(&self, system: &str, lineage: &Lineage) -> Vec<&Backup> {
        let first = lineage.restores().last().map(|it| it.to);
        let is_current = |it: &&Backup| {
            it.system == system
                && it.archive == self.archive
                && lineage.contains(it)
                && Some(it.timeline) >= first
        };
        self.backups.iter().filter(is_current).collect()
    }

    /// Returns whether no backup has ended since this minute of the day last came, or the last one is broken.
    pub fn is_due(&self, system: &str, lineage: &Lineage, daily: u16, now: Timestamp) -> bool {
        let scheduled =
            now.as_second() - (now.as_second() - 60 * i64::from(daily)).rem_euclid(86_400);
        self.current(system, lineage)
            .iter()
            .all(|it| it.end.as_second() < scheduled)
            || self.broken_last(system, lineage).is_some()
    }

    pub fn next_kind(&self, system: &str, lineage: &Lineage, now: Timestamp) -> BackupKind {
        let base = self
            .backups
            .iter()
            .rfind(|it| it.kind == "full")
            .filter(|_| self.broken_last(system, lineage).is_none())
            .filter(|it| now.duration_since(it.start) < FULL_MAX_AGE);
        match base.is_some_and(|base| {
            self.current(system, lineage)
                .iter()
                .any(|it| it.label == base.label)
        }) {
            true => BackupKind::Differential,
            false => BackupKind::Full,
        }
    }
}
