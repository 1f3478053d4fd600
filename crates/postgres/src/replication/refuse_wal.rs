//! Ends the stream of WAL to a standby for good.
//!
//! A standby that has promised to receive no WAL must keep the promise at once. Two processes could break it:
//!
//! 1. The WAL receiver confirms commits until it ends. Only the startup process ends it after a reload, when it next waits for
//!    WAL. A query, a pause, or `recovery_min_apply_delay` can block that process for hours. So the WAL receiver gets SIGTERM.
//! 2. The startup process starts a new WAL receiver with the settings that it has read. The postmaster signals a reload to all
//!    processes before it accepts another connection. After the response to a new connection, the startup process has read the
//!    new settings if it waits between two attempts, or has replayed WAL since. If something blocks it, it reads them before it
//!    does anything else. A call of `restore_command` is no such proof: after it, the process may start a receiver at once.

use std::time::Duration;

use primacy_model::Readiness;
use tokio::time::{Instant, sleep};

use crate::replication::wal_receiver::end_receiver;
use crate::sql::session::readiness;
use crate::{Error, RecoveryTarget, Server};

/// Time between checks of the processes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Time after which the log names a `restore_command` that delays the end of the stream. Without one, it takes a tenth of this time.
const RESTORE_WARNING_DELAY: Duration = Duration::from_millis(300);

/// The WAL receiver, what the startup process waits for, and how far it has replayed.
const PROCESSES: &str = "SELECT r.pid, \
     s.wait_event_type = 'Lock' OR pg_catalog.lower(s.wait_event) IN ('recoveryretrieveretryinterval', 'recoverypause', \
         'recoveryapplydelay') OR pg_catalog.lower(s.wait_event) LIKE 'recoveryconflict%', \
     pg_catalog.pg_last_wal_replay_lsn() \
     FROM pg_catalog.pg_stat_activity s LEFT JOIN pg_catalog.pg_stat_activity r ON r.backend_type = 'walreceiver' \
     WHERE s.backend_type = 'startup'";

impl Server {
    /// Removes the upstream from the settings and returns when no WAL can arrive from any server. `target` has no primary.
    pub async fn refuse_wal(
        &self,
        target: &RecoveryTarget,
        deadline: Instant,
    ) -> Result<(), Error> {
        let result = self.end_stream(target, deadline).await;
        if result.is_err()
            && Instant::now() >= deadline
            && let Some(pid) = self.running_restore()
        {
            return Err(Error::NotPossible(format!(
                "PostgreSQL waits for restore_command (process {pid}), and may receive WAL after it. Check the archive"
            )));
        }
        result
    }

    async fn end_stream(&self, target: &RecoveryTarget, deadline: Instant) -> Result<(), Error> {
        let target = self.as_started(target);
        self.write_parameters(Some(&target), deadline).await?;
        self.reload(deadline).await?;
        let late = || Error::deadline("the end of the WAL stream".to_owned());
        while readiness(&self.settings(), deadline).await == Readiness::NoAnswer {
            if Instant::now() >= deadline {
                return Err(late());
            }
            sleep(POLL_INTERVAL).await;
        }
        let mut replayed = None;
        let mut warn_at = Some(Instant::now() + RESTORE_WARNING_DELAY);
        loop {
            let rows = self.query(PROCESSES, deadline).await?;
            let Some(row) = rows.first() else {
                return Err(Error::NotPossible("PostgreSQL is not a standby".into()));
            };
            let position = row.get(2).map(str::to_owned);
            let has_read_settings =
                row.get(1) == Some("t") || replayed.get_or_insert(position.clone()) != &position;
            match row.get(0).and_then(|pid| pid.parse().ok()) {
                Some(pid) => end_receiver(pid)?,
                None if has_read_settings => return Ok(()),
                None => {}
            }
            if warn_at.take_if(|at| Instant::now() >= *at).is_some()
                && let Some(pid) = self.running_restore()
            {
                tracing::warn!(
                    "restore_command (process {pid}) delays the failover: PostgreSQL reads no new settings until it ends"
                );
            }
            sleep(POLL_INTERVAL).await;
            if Instant::now() >= deadline {
                return Err(late());
            }
        }
    }
}
