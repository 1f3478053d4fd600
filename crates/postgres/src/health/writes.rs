//! Finds out whether the running server can write, without a write to its databases. No HA rule depends on the results.
//!
//! The trials are part of each round of [`crate::health::probe`]. A trial that has no result leaves the previous one, which then becomes too old.

mod disks;
mod transactions;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::{Error, Server};

pub(crate) use self::disks::TABLESPACES_TIMEOUT;
pub use self::disks::{DiskError, DiskFault, DiskUse};
pub use self::transactions::Transactions;
pub(crate) use self::transactions::{SIGNS, Signs};

/// Maximum time to wait for a trial before a checkpoint or a rewind. A full or read-only disk refuses at once.
const REQUIRED_TRIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The latest result of each trial, and its time. All are `None` while no postmaster runs.
#[derive(Clone, Debug, Default)]
pub struct WriteTrials {
    /// The directories of the data and of the WAL.
    pub directories: Option<(Instant, Vec<DiskError>)>,
    pub tablespaces: Option<(Instant, Vec<DiskError>)>,
    pub transactions: Option<(Instant, Transactions)>,
}

impl WriteTrials {
    pub fn disk_errors(&self) -> impl Iterator<Item = &DiskError> {
        let results = self.directories.iter().chain(&self.tablespaces);
        results.flat_map(|(_, errors)| errors)
    }

    /// Returns why the primary commits no writing transaction.
    pub fn refusal(&self) -> Option<Transactions> {
        let (_, found) = self.transactions?;
        (!matches!(found, Transactions::Accepted | Transactions::Unknown)).then_some(found)
    }
}

#[derive(Default)]
pub(crate) struct Writes {
    results: watch::Sender<WriteTrials>,
    /// Held by the thread of a requested trial, so that a hung disk blocks only one.
    requested: Arc<tokio::sync::Mutex<()>>,
    /// Held by the thread that tries the tablespaces, for the same reason.
    tablespaces: parking_lot::Mutex<()>,
    /// When that thread began, while it runs.
    tablespaces_since: parking_lot::Mutex<Option<Instant>>,
    default_mode: tokio::sync::Mutex<Option<transactions::DefaultMode>>,
    /// The wait for a standby that the last trial has found, and when it was first seen.
    wait: parking_lot::Mutex<Option<(u128, Instant)>>,
}

impl Server {
    /// Returns the latest results. The receiver is notified only when an error begins or ends.
    pub fn write_trials(&self) -> watch::Receiver<WriteTrials> {
        self.inner.writes.results.subscribe()
    }

    /// Returns for how long a disk of the data, the WAL, or a tablespace has not completed a trial.
    pub(crate) fn disk_silence(&self) -> Duration {
        let tablespaces = self
            .inner
            .writes
            .tablespaces_since
            .lock()
            .map(|it| it.elapsed());
        tablespaces.max(self.probes().disk).unwrap_or_default()
    }

    /// Repeats the trials now, if a postmaster runs.
    pub async fn try_writes(&self, deadline: Instant) {
        if self.last_postmaster().is_none() {
            return;
        }
        let transactions = async {
            let rows = self.query(&format!("SELECT {SIGNS}"), deadline).await;
            if let Some(signs) = rows.ok().and_then(|it| Signs::read(it.first()?, 0)) {
                self.try_transactions(signs, deadline).await;
            }
        };
        tokio::join!(self.try_disks(deadline), transactions);
    }

    /// Fails if a disk refuses a write now. One that is only slow passes.
    pub(crate) async fn require_writable_disks(&self) -> Result<(), Error> {
        self.try_disks(Instant::now() + REQUIRED_TRIAL_TIMEOUT)
            .await;
        let trials = self.write_trials().borrow().clone();
        if self.last_postmaster().is_none() {
            self.forget_write_trials();
        }
        trials.disk_errors().next().map_or(Ok(()), |error| {
            let (directory, text) = (error.directory.display(), &error.text);
            Err(Error::NotPossible(format!(
                "cannot write to {directory}: {text}"
            )))
        })
    }

    async fn try_disks(&self, deadline: Instant) {
        let disks = async {
            let turn = Arc::clone(&self.inner.writes.requested).lock_owned().await;
            let (done, ended) = oneshot::channel::<()>();
            let _ = self.spawn_disk_trial((), (turn, done));
            let _ = ended.await;
        };
        let _ = timeout_at(deadline, disks).await;
    }

    pub(crate) fn forget_write_trials(&self) {
        self.record_trial(|trials| *trials = WriteTrials::default());
    }

    fn record_trial(&self, record: impl FnOnce(&mut WriteTrials)) {
        let errors = |it: &WriteTrials| (Vec::from_iter(it.disk_errors().cloned()), it.refusal());
        self.inner.writes.results.send_if_modified(|trials| {
            let before = errors(trials);
            record(trials);
            errors(trials) != before
        });
    }
}
