//! Moves the data directory to a newer major version of PostgreSQL, without copying the tables.
//!
//! Each member builds `DATA.new` beside its data directory, with hard links to its own table files. The leader does so with pg_upgrade, and
//! the standbys with the catalogs that they download from the leader. No table file changes until the directories are exchanged, so an undo
//! only deletes. After the exchange, the old directory must never start again: the new server writes to the files that they share.
//!
//! The marker `DATA.upgrade` records the progress, and names every directory that may be deleted. It is durable before the directory exists.

mod after;
mod carry;
mod checks;
mod consequences;
mod convert;
mod exchange;
mod layout;
mod marker;
mod package;
mod prepare;
mod programs;
mod rehearsal;
mod reports;
mod scratch;
mod stage;
mod undo;

use parking_lot::Mutex;
use primacy_model::{UpgradeConversion, UpgradeStep};
use tokio_util::sync::CancellationToken;

pub use checks::{CheckScope, Finding, FindingLevel, UpgradeReport};
pub use marker::UpgradeMarker;
pub use programs::Programs;
pub(crate) use programs::SelectedPrograms;
pub(crate) use scratch::is_scratch_server;

use crate::{Error, OperationLimit, Server, Settings};
use layout::Layout;

/// Held while an upgrade changes files. The thread of a cancelled job must have ended before an undo deletes the job's directories.
static CHANGING_FILES: Mutex<()> = Mutex::new(());

/// The inputs of an upgrade on one member.
#[derive(Clone, Debug)]
pub struct UpgradePlan {
    pub id: String,
    /// The new major version.
    pub to: u32,
    /// This member's settings after the upgrade. The programs are selected by `to`.
    pub target: Settings,
    /// The slots of all members, including the leader, and the permanent physical slots.
    pub physical_slots: Vec<String>,
    /// The slot that other members keep for this one.
    pub own_slot: String,
    /// The logical slots to create again, if the old version is too old for pg_upgrade to migrate them.
    pub recreate_slots: Vec<String>,
    /// The slots of the members.
    pub member_slots: Vec<String>,
    /// The directory that receives the logs of a failed rehearsal.
    pub log_directory: Option<std::path::PathBuf>,
}

/// Lets blocking work notice that its job has ended.
struct Cancellation(CancellationToken);

impl Cancellation {
    fn check(&self) -> Result<(), Error> {
        match self.0.is_cancelled() {
            true => Err(Error::Cancelled {
                what: "the upgrade".into(),
            }),
            false => Ok(()),
        }
    }
}

impl Server {
    /// Runs blocking work on the directories of an upgrade. The work is cancelled when the future is dropped.
    async fn upgrade_files<T: Send + 'static>(
        &self,
        what: &str,
        until: &OperationLimit,
        work: impl FnOnce(&Layout, &Cancellation) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let cancellation = Cancellation(until.cancel.child_token());
        let _on_drop = cancellation.0.clone().drop_guard();
        self.in_data_dir(what, until.deadline, move |data_dir| {
            let _changing = CHANGING_FILES.lock();
            cancellation.check()?;
            work(&Layout::of(data_dir)?, &cancellation)
        })
        .await
    }
}

/// Awaits `work` until the operation is cancelled or its deadline passes.
async fn limited<T>(
    what: &str,
    until: &OperationLimit,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    tokio::select! {
        result = work => result,
        () = until.cancel.cancelled() => Err(Error::Cancelled { what: what.into() }),
        () = tokio::time::sleep_until(until.deadline) => Err(Error::deadline(what)),
    }
}
