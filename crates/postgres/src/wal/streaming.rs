//! Finds out why a standby receives no WAL.

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::sql::conninfo::Conninfo;
use crate::{Error, Server, WalsenderClient};

impl Server {
    /// Requests the next WAL from the upstream server as the WAL receiver does, whose own error is only in PostgreSQL's log.
    /// Returns the refusal and its remedy. `None` if there is no upstream, or if it sends WAL. `is_remote` means that the
    /// upstream belongs to another cluster.
    pub async fn streaming_problem(
        &self,
        is_remote: bool,
        deadline: Instant,
    ) -> Result<Option<String>, Error> {
        let sql = "SELECT current_setting('primary_conninfo'), current_setting('primary_slot_name'), \
                   GREATEST(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()), GREATEST(timeline_id, min_recovery_end_timeline) \
             FROM pg_control_checkpoint(), pg_control_recovery()";
        let rows = self.query(sql, deadline).await?;
        let value = |column| rows.first().and_then(|row| row.get(column));
        let upstream: Option<Conninfo> = value(0)
            .filter(|conninfo| !conninfo.is_empty())
            .and_then(|conninfo| conninfo.parse().ok());
        let position = value(2).and_then(|lsn| lsn.parse().ok());
        let (Some(upstream), Some(position)) = (upstream, position) else {
            return Ok(None);
        };

        let (timeline, position) = match self.local_identity(deadline).await {
            // The received position may be on a later timeline than this one.
            Ok(identity) => (identity.timeline, identity.lsn),
            // A changed password also prevents this local session. The control file may name an older timeline.
            Err(error) => {
                let recorded = value(3).and_then(|it| Timeline::known(it.parse().ok()?));
                (recorded.ok_or(error)?, position)
            }
        };
        let slot = value(1).unwrap_or_default();
        let replication = &self.settings().replication;
        let requested = async {
            let mut client = WalsenderClient::connect(&upstream, replication, deadline).await?;
            client
                .start_replication(slot, position, timeline, deadline)
                .await
        };
        let refusal = requested.await.err();
        // The own receiver may have taken the slot meanwhile.
        let receiver = "SELECT 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'";
        if matches!(&refusal, Some(Error::Refused { code, .. }) if code == "55006")
            && !self.query(receiver, deadline).await?.is_empty()
        {
            return Ok(None);
        }
        Ok(refusal.map(|error| format!("{error}; {}", remedy(&error, is_remote))))
    }

    /// Logs in to another server for replication. Returns the end of its WAL, and whether it accepts writes.
    /// A server that is not trusted gets no password in clear text.
    pub async fn upstream_position(
        &self,
        upstream: &Conninfo,
        is_trusted: bool,
        deadline: Instant,
    ) -> Result<(Lsn, bool), Error> {
        let mut replication = self.settings().replication.clone();
        if !is_trusted {
            replication
                .options
                .insert("require_auth".into(), "!password".into());
        }
        let mut client = WalsenderClient::connect(upstream, &replication, deadline).await?;
        let identity = client.identify_system(deadline).await?;
        let read_only = client.show("transaction_read_only", deadline).await?;
        Ok((identity.lsn, read_only == "off"))
    }
}

fn remedy(error: &Error, is_remote: bool) -> &'static str {
    let Error::Refused { code, .. } = error else {
        return "check the network, the TLS settings, and whether the upstream server runs";
    };
    match code.as_str() {
        "28000" | "28P01" => {
            "check authentication.replication and the replication lines of pg_hba.conf on the upstream server"
        }
        // cannot_connect_now, and the other shutdowns
        code if code.starts_with("57") => "wait until the upstream server runs again",
        // too_many_connections
        "53300" => "raise max_wal_senders on the upstream server",
        // undefined_object: the slot
        "42704" if is_remote => {
            "add the slot to `slots` of the other cluster, or correct standby_cluster.primary_slot_name"
        }
        "42704" => {
            "the upstream server's agent creates the slot if use_slots is on and max_replication_slots is high enough"
        }
        // object_in_use: the slot
        "55006" if is_remote => {
            "give each standby cluster its own standby_cluster.primary_slot_name, and add it to `slots` of the other cluster"
        }
        "55006" => "another server uses this slot: check that no two members have the same name",
        _ => {
            "run `reinit` for this member, unless restore_command can fetch the missing WAL from an archive"
        }
    }
}
