//! Restores the privileges of the routers' role. They belong to the database `postgres`, so they disappear if a restore drops that
//! database, and each login through a router would then wait.

use std::sync::Arc;
use std::time::Duration;

use primacy_model::{WalStatus, chain};
use primacy_postgres::Server;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::clock::within;
use crate::published::StatusSnapshot;

/// Minimum time between two tests, each of which is a query. It also limits the time of a repair.
const TEST_INTERVAL: Duration = Duration::from_secs(5);

/// Tests the privileges after a pass of the HA loop, for as long as the agent runs.
pub(crate) async fn keep(server: Server, mut snapshots: watch::Receiver<Arc<StatusSnapshot>>) {
    let mut last_error = None;
    while snapshots.changed().await.is_ok() {
        let status = Arc::clone(&snapshots.borrow_and_update());
        let is_primary = status
            .observation
            .wal
            .as_ref()
            .is_some_and(WalStatus::is_primary);
        if !is_primary
            || status.global.pause
            || status.job.is_some()
            || !status.holds_lock(Instant::now())
        {
            continue;
        }
        let result = server.restore_router_grants(within(TEST_INTERVAL)).await;
        if matches!(result, Ok(true)) {
            tracing::warn!(
                "the routers' role had lost its privileges in the database postgres, and has them again"
            );
        }
        let error = result.err().map(|it| chain(&it));
        if let Some(error) = error.as_ref().filter(|_| error != last_error) {
            tracing::info!("cannot test or restore the privileges of the routers' role: {error}");
        }
        last_error = error;
        sleep(TEST_INTERVAL).await;
    }
}
