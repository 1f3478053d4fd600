//! Frees a standby's slot on its upstream from the walsender of a lost host, which would hold it for `wal_sender_timeout`.
//!
//! That host was the previous standby leader, or a member of the same name. The standby acts, because only it knows that the slot is
//! wanted: the upstream would also end connections that merely suffer a short loss of packets.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::sql::connection::{Connection, literal};
use crate::{Conninfo, Error, Server};

/// Time for which a walsender's client must confirm none of the waiting WAL. It allows for several lost packets.
const STALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum time for one attempt, with its login.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// Time between two signals. A walsender whose socket is full ends only at the second one.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);
/// Time until the next attempt if the upstream refuses the login or the signal, which it logs as an error.
const REFUSAL_DELAY: Duration = Duration::from_secs(60);

/// Returns no row while the receiver is connected, because it may hold the slot itself.
const WANTED_SLOT: &str = "SELECT current_setting('primary_conninfo'), current_setting('primary_slot_name') \
     WHERE pg_is_in_recovery() AND current_setting('primary_conninfo') <> '' AND current_setting('primary_slot_name') <> '' \
     AND NOT EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status <> 'connecting')";

impl Server {
    /// Starts an attempt in the background, unless one is running.
    pub(crate) fn claim_slot(&self) {
        if self.memory(|memory| std::mem::replace(&mut memory.is_claiming_slot, true)) {
            return;
        }
        let server = self.clone();
        tokio::spawn(async move {
            if let Err(error) = server.free_slot(Instant::now() + ATTEMPT_TIMEOUT).await {
                tracing::debug!("cannot find out whether a lost host holds the slot: {error}");
                // The classes of SQLSTATE for logins, databases, and privileges.
                if matches!(&error, Error::Refused { code, .. } if matches!(code.get(..2), Some("28" | "3D" | "42")))
                {
                    sleep(REFUSAL_DELAY).await;
                }
            }
            server.memory(|memory| memory.is_claiming_slot = false);
        });
    }

    async fn wanted_slot(&self, deadline: Instant) -> Result<Option<(Conninfo, String)>, Error> {
        let rows = self.query(WANTED_SLOT, deadline).await?;
        Ok(rows
            .first()
            .and_then(|row| Some((row.get(0)?.parse().ok()?, row.get(1)?.into()))))
    }

    async fn free_slot(&self, deadline: Instant) -> Result<(), Error> {
        let wanted = self.wanted_slot(deadline).await?;
        let Some((upstream, slot)) = &wanted else {
            return Ok(());
        };
        let mut target = Conninfo::default();
        for key in ["host", "port", "target_session_attrs"] {
            target.set(key, upstream.get(key).unwrap_or_default());
        }
        // A role may end its own sessions. With a role for rewinds, the superuser often may not log in from other hosts.
        let settings = self.settings();
        let role = match settings.rewind {
            Some(_) => &settings.replication,
            None => &settings.superuser,
        };
        let session = Connection::open(&target, role, "Patroni", true, deadline).await?;
        let source = format!(
            "FROM pg_replication_slots WHERE slot_name = {} AND slot_type = 'physical'",
            literal(slot)
        );
        let state = "active_pid || ' ' || restart_lsn";
        let end = "CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END";
        let sql = format!("SELECT max({state}) {source} AND restart_lsn < {end}");
        let Some(holder) = session.value(&sql, deadline).await? else {
            return Ok(());
        };
        sleep(STALL_TIMEOUT).await;
        let sql = format!(
            "SELECT pg_terminate_backend(active_pid) {source} AND {state} = {}",
            literal(&holder)
        );
        if self.wanted_slot(deadline).await? != wanted
            || session.query(&sql, deadline).await?.is_empty()
        {
            return Ok(());
        }
        tracing::info!(
            "ending the walsender that holds the slot {slot} on the upstream, because its client confirms no WAL"
        );
        while !session.query(&sql, deadline).await?.is_empty() {
            sleep(SIGNAL_INTERVAL).await;
        }
        self.wake(deadline).await
    }
}
