//! The backups of a stanza, and the one that is due.

use jiff::{SignedDuration, Timestamp};
use primacy_model::{Lsn, Timeline};
use serde_json::Value;

use super::Lineage;

/// Maximum age of the full backup below a differential one. It is less than a week, so that the full ones keep their weekday.
const FULL_MAX_AGE: SignedDuration = SignedDuration::from_hours(7 * 24 - 12);

/// The content of a stanza in the first repository, where pgBackRest writes its backups.
#[derive(Clone, Debug)]
pub struct Catalog {
    pub(super) repository: u64,
    /// The system identifier for which the stanza accepts WAL.
    pub(super) system: String,
    /// The directory of that WAL.
    pub archive: String,
    /// The oldest first.
    pub backups: Vec<Backup>,
}

#[derive(Clone, Debug)]
pub struct Backup {
    pub label: String,
    /// `full`, `diff`, or `incr`.
    pub kind: String,
    pub system: String,
    pub major: u32,
    /// The directory of its WAL, such as `15-1`.
    pub archive: String,
    pub timeline: Timeline,
    pub end_position: Lsn,
    pub start: Timestamp,
    /// The earliest time to which it can be restored.
    pub end: Timestamp,
    pub database_bytes: u64,
    pub stored_bytes: u64,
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
            Some(Backup {
                label: it["label"].as_str()?.into(),
                kind: it["type"].as_str()?.into(),
                system: system["system-id"].to_string(),
                major: system["version"].as_str()?.parse().ok()?,
                archive: archive(system)?,
                timeline: Timeline(
                    u32::from_str_radix(it["archive"]["stop"].as_str()?.get(..8)?, 16).ok()?,
                ),
                // pgBackRest reports it from version 2.38 on.
                end_position: it["lsn"]["stop"]
                    .as_str()
                    .and_then(|it| it.parse().ok())
                    .unwrap_or_default(),
                start: time("start", 0)?,
                end: time("stop", 1)?,
                database_bytes: it["info"]["size"].as_u64()?,
                stored_bytes: it["info"]["repository"]["delta"].as_u64()?,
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
            backups: backups.filter_map(backup).collect(),
        })
    }

    pub fn system(&self) -> &str {
        &self.system
    }

    /// Returns the backups of a server's data since its last upgrade or restore.
    pub fn current(&self, system: &str, lineage: &Lineage) -> Vec<&Backup> {
        let first = lineage.restores().last().map(|it| it.to);
        let is_current = |it: &&Backup| {
            it.system == system
                && it.archive == self.archive
                && lineage.contains(it)
                && Some(it.timeline) >= first
        };
        self.backups.iter().filter(is_current).collect()
    }

    /// Returns whether no backup has ended since this minute of the day last came.
    pub fn is_due(&self, system: &str, lineage: &Lineage, daily: u16, now: Timestamp) -> bool {
        let scheduled =
            now.as_second() - (now.as_second() - 60 * i64::from(daily)).rem_euclid(86_400);
        self.current(system, lineage)
            .iter()
            .all(|it| it.end.as_second() < scheduled)
    }

    /// Returns whether the next backup may expire others. For a week after a restore or an upgrade, a second attempt may need any of them.
    pub fn may_expire(&self, system: &str, lineage: &Lineage, now: Timestamp) -> bool {
        let current = self.current(system, lineage);
        let is_old = |it: &&Backup| now.duration_since(it.start) >= FULL_MAX_AGE;
        current.len() == self.backups.len() || current.iter().any(is_old)
    }

    pub fn next_kind(&self, system: &str, lineage: &Lineage, now: Timestamp) -> BackupKind {
        let base = self
            .backups
            .iter()
            .rfind(|it| it.kind == "full")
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
