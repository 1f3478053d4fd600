//! Makes subscriptions wait for the synchronous standbys. That runs beside the HA loop, because it may wait for locks.
//!
//! PostgreSQL's default for a subscription is `synchronous_commit = off`. It then confirms rows to its publisher before a standby has
//! them, and the publisher never sends them again. Nobody gets `local` by default, so that value remains the operator's choice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{WalStatus, chain};
use primacy_postgres::Server;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::clock::within;
use crate::published::StatusSnapshot;

/// Maximum time for the subscriptions of one database. The server cancels each statement after two seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Changes the subscriptions that the HA loop has observed, for as long as the agent runs.
pub(crate) async fn keep_synchronous(
    server: Server,
    mut snapshots: watch::Receiver<Arc<StatusSnapshot>>,
) {
    // The errors of the last attempt, by database, so that the log has each of them once.
    let mut logged = BTreeMap::new();
    while snapshots.changed().await.is_ok() {
        let status = Arc::clone(&snapshots.borrow_and_update());
        if !guarantees_commits(&status) {
            continue;
        }
        let (databases, mut errors) = (
            server.databases_with_asynchronous_subscriptions(),
            BTreeMap::new(),
        );
        for database in &databases {
            let changed = server.make_subscriptions_synchronous(database, within(CHANGE_TIMEOUT));
            let Err(error) = changed.await.map_err(|error| chain(&error)) else {
                continue;
            };
            if logged.get(database) != Some(&error) {
                tracing::warn!(
                    "cannot set synchronous_commit = on for the subscriptions in database {database}: {error}"
                );
            }
            errors.insert(database.clone(), error);
        }
        logged = errors;
        if !logged.is_empty() {
            sleep(status.global.loop_wait).await;
        }
    }
}

/// Returns whether this member manages the primary of a cluster in synchronous mode.
fn guarantees_commits(status: &StatusSnapshot) -> bool {
    let wal = status.observation.wal.as_ref();
    status.global.synchronous_mode != SynchronousMode::Off
        && !status.global.pause
        && status.holds_lock(Instant::now())
        && wal.is_some_and(WalStatus::is_primary)
}
