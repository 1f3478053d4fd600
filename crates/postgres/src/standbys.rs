//! The primary's connections to its standbys, for which commits may wait.

use primacy_model::StandbyConnection;
use tokio::time::Instant;

use crate::{Error, Server};

impl Server {
    /// Returns the connections to all standbys that receive WAL as it is written.
    pub async fn standby_connections(
        &self,
        deadline: Instant,
    ) -> Result<Vec<StandbyConnection>, Error> {
        let sql = "SELECT pid, application_name, sync_state IN ('sync', 'quorum') AND sent_lsn > flush_lsn, flush_lsn, reply_time \
             FROM pg_catalog.pg_stat_replication WHERE state = 'streaming' AND flush_lsn IS NOT NULL";
        let rows = self.query(sql, deadline).await?;
        let connection = |row: &tokio_postgres::SimpleQueryRow| {
            Some(StandbyConnection {
                pid: row.get(0)?.parse().ok()?,
                application_name: row.get(1)?.to_owned(),
                holds_up_commits: row.get(2) == Some("t"),
                flushed: row.get(3)?.parse().ok()?,
                last_message: row.get(4).unwrap_or_default().to_owned(),
            })
        };
        Ok(rows.iter().filter_map(connection).collect())
    }

    /// Signals the walsender of a connection to end. Returns false if the connection is no longer listed. A live standby reconnects.
    ///
    /// A walsender whose socket is full blocks while it sends its last message, and ends only at a second signal.
    pub async fn end_standby_connection(
        &self,
        connection: &StandbyConnection,
        deadline: Instant,
    ) -> Result<bool, Error> {
        // The PID may have been reused, so compare the flush position too.
        let sql = format!(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_replication \
             WHERE pid = {} AND flush_lsn = '{}'",
            connection.pid, connection.flushed
        );
        Ok(!self.query(&sql, deadline).await?.is_empty())
    }
}
