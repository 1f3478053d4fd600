//! The last WAL of a silent leader: when it arrived here, and its copy from a standby that has more of it.

use std::time::Duration;

use primacy_model::{ConnUrl, Lsn};
use tokio::time::{Instant, sleep};

use crate::{Error, RecoveryTarget, Server};

/// Time between checks of the received position.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A receiver that has just started reports its own start as the last message, but it has no sender yet.
const LAST_MESSAGE: &str = "SELECT sender_host, sender_port, \
     extract(epoch FROM pg_catalog.clock_timestamp() - last_msg_receipt_time) \
     FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'";

impl Server {
    /// Returns the time since the WAL receiver's last message from `sender`. It is unknown after the system time was set back.
    pub async fn last_message_age(&self, sender: &ConnUrl, deadline: Instant) -> Option<Duration> {
        let rows = self.query(LAST_MESSAGE, deadline).await.ok()?;
        let row = rows.first()?;
        let is_sender = row.get(0)? == sender.host && row.get(1)?.parse() == Ok(sender.port);
        let age = Duration::try_from_secs_f64(row.get(2)?.parse().ok()?);
        age.ok().filter(|_| is_sender)
    }

    /// Streams from `source` until the WAL up to `end` has arrived. The stream continues afterwards, also after an error.
    pub async fn stream_until(
        &self,
        source: &RecoveryTarget,
        end: Lsn,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.apply_follow_reload(source, deadline).await?;
        let sql = format!("SELECT pg_catalog.pg_last_wal_receive_lsn() >= '{end}'");
        while Instant::now() + POLL_INTERVAL < deadline {
            let rows = self.query(&sql, deadline).await?;
            if rows.first().is_some_and(|row| row.get(0) == Some("t")) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Error::deadline(format!("the stream of WAL up to {end}")))
    }
}
