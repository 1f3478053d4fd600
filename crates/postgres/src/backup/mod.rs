//! Backups with pgBackRest: its repository, what can be restored from it, the choice of the next backup, and the replay of a copy.
//!
//! [`catalog`], [`lineage`], [`coverage`], [`expiry`], and [`plan`] decide from the repository's content and its known [`damage`], without I/O.

mod branches;
mod catalog;
mod copy;
mod coverage;
mod damage;
mod dropped;
mod exchange;
mod expiry;
mod lineage;
mod plan;
mod reader;
mod release;
mod replay;
mod repository;
mod retention;
mod segment;
mod stage;
#[cfg(test)]
mod tests;
mod wal_file;

pub use branches::Branch;
pub use catalog::{Backup, BackupKind, Catalog};
pub use copy::{FetchError, RestoredCopy, tablespaces};
pub use coverage::{Coverage, GAP_DELAY, Gap};
pub use exchange::{Data, Directories, Places, Presence};
pub use lineage::Lineage;
pub use plan::{RestorePlan, Target};
pub use reader::ArchiveReader;
pub use release::Outdated;
pub use replay::{Replay, ReplayState};
pub use repository::{Repository, run};
pub use stage::{ReplayEnd, Stage};
pub use wal_file::WalFile;

/// Formats a time for messages and for PostgreSQL.
pub fn utc(time: jiff::Timestamp) -> String {
    time.strftime("%F %T%.f+00").to_string()
}
