//! Waits for the replay of a successor, while the stop can still be given up.

use std::time::Duration;

use primacy_model::MemberName;
use tokio::time::{Instant, sleep};

use super::{SENDERS_TIMEOUT, Successors};
use crate::{Error, Server};

/// Time between two queries. The routers hold their clients meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A standby reports its replay when it receives WAL, and when it has replayed all of it. There is a row even without a standby.
const POSITIONS: &str = "\
SELECT own - '0/0', application_name, flush_lsn - '0/0', replay_lsn - '0/0'
FROM pg_catalog.pg_current_wal_flush_lsn() own LEFT JOIN pg_catalog.pg_stat_replication ON true";

impl Server {
    /// Waits until a successor has confirmed the present WAL, and has replayed it except for `margin` bytes. A failed query ends the wait.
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
        let is_successor = |name: &str| {
            names
                .iter()
                .any(|it| MemberName::from(it.as_str()).matches_application_name(name))
        };
        let mut end = None;
        while let Ok(rows) = self
            .query(POSITIONS, Instant::now() + SENDERS_TIMEOUT)
            .await
        {
            for row in &rows {
                let position = |column| row.get(column)?.parse::<u64>().ok();
                end = end.or(position(0));
                if row.get(1).is_some_and(is_successor)
                    && position(2) >= end
                    && position(3).map(|it| it.saturating_add(margin)) >= end
                {
                    return Ok(());
                }
            }
            if Instant::now() >= deadline {
                return Err(Error::SuccessorLags);
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
