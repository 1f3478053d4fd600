//! The primary's connections to its standbys, for which commits may wait.

use primacy_model::StandbyConnection;
use procfs::process::{FDTarget, Process};
use tokio::time::Instant;

use crate::{Error, Server};

/// Retransmissions in a row after which a connection counts as broken. They take at least 1.4 s.
const MAX_RETRANSMISSIONS: u32 = 3;

/// A column with the process ids of the walsenders that were signaled to exit, and that block on their last message.
///
/// Such a walsender reads no new settings, and ignores `wal_sender_timeout`. The checkpointer signals only once for a slot beyond
/// `max_slot_wal_keep_size`, and then waits. Meanwhile it frees no commit from an earlier `synchronous_standby_names`.
/// WAL is sent without blocking, so `ClientWrite` shows a message. A logical walsender may also block on a notice of its plugin.
pub(crate) const STUCK_WALSENDERS: &str = "(SELECT string_agg(pid::text, ',') FROM pg_catalog.pg_stat_get_activity(NULL) \
     WHERE wait_event = 'ClientWrite' \
     AND pid IN (SELECT pid FROM pg_catalog.pg_stat_get_wal_senders() WHERE state IN ('catchup', 'streaming')) \
     AND (datid IS NULL OR EXISTS (SELECT FROM pg_catalog.pg_stat_get_activity(NULL) \
         WHERE backend_type = 'checkpointer' AND wait_event = 'ReplicationSlotDrop')))";

/// Returns whether the peer of one of the process's TCP connections has missed this many retransmissions in a row. Blocks.
pub(crate) fn retransmits(pid: i32, times: u32) -> Option<bool> {
    let files = Process::new(pid).ok()?.fd().ok()?.flatten();
    let sockets = Vec::from_iter(files.filter_map(|file| match file.target {
        FDTarget::Socket(inode) => Some(inode.to_string()),
        _ => None,
    }));
    // procfs omits the column of the retransmissions.
    let is_broken = |line: &str| match Vec::from_iter(line.split_whitespace()).get(6..10) {
        Some([count, _, _, inode]) => {
            sockets.iter().any(|it| it == inode)
                && u32::from_str_radix(count, 16).is_ok_and(|it| it >= times)
        }
        _ => false,
    };
    let tables = ["tcp", "tcp6"].map(|it| std::fs::read_to_string(format!("/proc/{pid}/net/{it}")));
    Some(tables.iter().flatten().any(|it| it.lines().any(is_broken)))
}

impl Server {
    /// Returns whether the packets of this connection are lost, as after the standby's host has given up the address.
    /// A host with a slow disk still acknowledges them.
    pub async fn is_cut_off(&self, connection: &StandbyConnection) -> bool {
        let pid = connection.pid;
        matches!(
            tokio::task::spawn_blocking(move || retransmits(pid, MAX_RETRANSMISSIONS)).await,
            Ok(Some(true))
        )
    }

    /// Returns the connections to all standbys that receive WAL as it is written.
    pub async fn standby_connections(
        &self,
        deadline: Instant,
    ) -> Result<Vec<StandbyConnection>, Error> {
        let sql = "SELECT pid, application_name, sync_state IN ('sync', 'quorum'), flush_lsn, reply_time, sent_lsn > flush_lsn \
             FROM pg_catalog.pg_stat_replication WHERE state = 'streaming' AND flush_lsn IS NOT NULL";
        let rows = self.query_prepared(sql, deadline).await?;
        let connection = |row: &tokio_postgres::SimpleQueryRow| {
            let has_unconfirmed_wal = row.get(5) == Some("t");
            Some(StandbyConnection {
                pid: row.get(0)?.parse().ok()?,
                application_name: row.get(1)?.to_owned(),
                has_unconfirmed_wal,
                holds_up_commits: has_unconfirmed_wal && row.get(2) == Some("t"),
                flushed: row.get(3)?.parse().ok()?,
                last_message: row.get(4).unwrap_or_default().to_owned(),
            })
        };
        Ok(rows.iter().filter_map(connection).collect())
    }

    /// Writes a commit record, which the standbys of an idle primary can confirm. An empty transaction waits for no standby, and the
    /// WAL writer flushes it within `wal_writer_delay`.
    pub async fn write_empty_commit(&self, deadline: Instant) -> Result<(), Error> {
        let sql = "SELECT pg_catalog.txid_current()";
        self.query(sql, deadline).await.map(drop)
    }

    /// Sends the second signal to the walsenders in a value of [`STUCK_WALSENDERS`].
    pub(crate) async fn end_stuck_walsenders(&self, pids: &str, deadline: Instant) {
        tracing::info!(
            "walsender {pids} cannot exit, because its consumer does not read: signaling it again"
        );
        let sql = format!(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_replication WHERE pid IN ({pids})"
        );
        if let Err(error) = self.query(&sql, deadline).await {
            tracing::warn!("cannot terminate walsender {pids}: {error}");
        }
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
