//! Waits for the replay of a successor, while the stop can still be given up.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{SENDERS_TIMEOUT, Successors};
use crate::{Error, Server};

/// Time between two queries. The routers hold their clients meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A standby reports its replay when it receives WAL, and when it has replayed all of it.
const POSITIONS: &str = "\
SELECT application_name, replay_lsn - '0/0', pg_catalog.pg_current_wal_flush_lsn() - '0/0' FROM pg_catalog.pg_stat_replication";

impl Server {
    /// Waits until a successor has replayed the present WAL, except for `margin` bytes. Succeeds at once if their positions are unknown.
    ///
    /// # Errors
    /// [`Error::SuccessorLags`] after the deadline.
    pub async fn await_successor(
        &self,
        successors: &Successors,
        margin: u64,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Successors::OneOf(names) = successors else {
            return Ok(());
        };
        let mut target = None;
        while let Some((replayed, end)) = self.best_replay(names).await {
            let backlog = target.get_or_insert(end).saturating_sub(replayed);
            if backlog <= margin {
                break;
            }
            if Instant::now() >= deadline {
                return Err(Error::SuccessorLags { backlog });
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the furthest replay of these standbys, and the end of the WAL.
    async fn best_replay(&self, names: &[String]) -> Option<(u64, u64)> {
        let rows = self
            .query(POSITIONS, Instant::now() + SENDERS_TIMEOUT)
            .await
            .ok()?;
        let is_named = |name: &str| names.iter().any(|it| it.eq_ignore_ascii_case(name));
        rows.iter()
            .filter(|row| row.get(0).is_some_and(is_named))
            .filter_map(|row| Some((row.get(1)?.parse().ok()?, row.get(2)?.parse().ok()?)))
            .max()
    }
}
