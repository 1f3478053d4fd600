//! Backups with pgBackRest: its repository, the choice of the next backup and of the one to restore, and the replay of a copy.
//!
//! The repository is the only state. [`catalog`] and [`lineage`] decide from its content, without I/O.

mod catalog;
mod copy;
mod exchange;
mod lineage;
mod release;
mod replay;
mod repository;
#[cfg(test)]
mod tests;

pub use catalog::{Backup, BackupKind, Catalog};
pub use copy::{RestoredCopy, tablespaces};
pub use exchange::{Data, Directories, Places, Presence};
pub use lineage::{ArchivedTimeline, Lineage, RestorePlan};
pub use release::Outdated;
pub use replay::{Replay, ReplayState};
pub use repository::{Repository, run};

/// Formats a time for messages and for PostgreSQL.
pub fn utc(time: jiff::Timestamp) -> String {
    time.strftime("%F %T%.f+00").to_string()
}
