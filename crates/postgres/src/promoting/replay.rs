//! Removes obstacles that keep WAL replay from finishing before a promotion.
//!
//! PostgreSQL replays all received WAL before it accepts writes. Even during a promotion, a query can block replay for
//! `max_standby_streaming_delay`, and up to version 12 a paused replay stays paused. The startup process may also sleep for
//! `wal_retrieve_retry_interval` if the request arrives at the wrong moment.

use std::time::Duration;

use itertools::Itertools;
use primacy_model::Process;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};
use tokio_postgres::SimpleQueryRow;

use crate::process::postmaster;
use crate::{Error, Server};

/// Time between checks while waiting for a process to react.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The first major version in which a promotion ends a pause of replay, and `pg_stat_activity` shows that replay waits for
/// queries.
const PROMOTION_ENDS_PAUSE: u32 = 13;
/// The condition on the startup process in `pg_stat_activity` while replay waits for a reader's snapshot or pinned page. PostgreSQL 19 has
/// renamed `BufferPin`.
pub(crate) const AWAITS_READER: &str =
    "(wait_event IN ('BufferPin', 'BufferCleanup') OR wait_event LIKE 'RecoveryConflict%')";

impl Server {
    /// Resumes WAL replay if it is paused. Must be called before the promotion is requested: PostgreSQL refuses it later, and
    /// a replay that paused because of parameters that are too low would never end. Returns whether it was paused.
    pub async fn resume_paused_replay(&self, deadline: Instant) -> Result<bool, Error> {
        // The configured address may be another server's while this one does not run.
        self.running(deadline).await?;
        let sql =
            "SELECT pg_catalog.pg_wal_replay_resume() WHERE pg_catalog.pg_is_wal_replay_paused()";
        Ok(!self.query(sql, deadline).await?.is_empty())
    }

    /// Wakes the startup process, which may have missed the request for a promotion. With `end_blockers`, first ends what
    /// keeps it from replaying, and logs a warning for each session. Returns false once recovery has ended.
    pub async fn wake_startup_process(
        &self,
        end_blockers: bool,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let Process::Running(postmaster) = self.process(deadline).await? else {
            return Ok(false);
        };
        let settings = self.settings();
        let startup = || postmaster::startup_process(postmaster.pid, &settings);
        if end_blockers {
            let major = self.memory(|memory| memory.major);
            let old = major.is_some_and(|major| major < PROMOTION_ENDS_PAUSE);
            if old && self.resume_paused_replay(deadline).await? {
                tracing::warn!("replay was paused and delayed the promotion: resumed it");
            }
            self.end_replay_blockers("the promotion", deadline).await?;
        }
        let Some(startup) = startup() else {
            return Ok(false);
        };
        // SIGHUP makes the startup process reread its configuration and check for the promotion request.
        self.signal(startup.identity, Signal::HUP)?;
        // Its only children are recovery commands. Killing one would stop PostgreSQL.
        let command = postmaster::descendants(startup.identity.pid);
        match command.first() {
            Some(pid) if end_blockers => Err(Error::NotPossible(format!(
                "process {pid} has not ended, which runs restore_command or recovery_end_command"
            ))),
            _ => Ok(true),
        }
    }
}

impl Server {
    /// Ends the sessions for which replay waits, and logs a warning for each. `delayed` names the operation that needs the replay.
    pub(crate) async fn end_replay_blockers(
        &self,
        delayed: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Process::Running(postmaster) = self.process(deadline).await? else {
            return Ok(());
        };
        let old = self
            .memory(|memory| memory.major)
            .is_some_and(|major| major < PROMOTION_ENDS_PAUSE);
        while let Some(startup) = postmaster::startup_process(postmaster.pid, &self.settings()) {
            let sql = end_blocking_sessions(old && startup.waits_for_queries);
            let ended = self.query(&sql, deadline).await?;
            if ended.is_empty() {
                break;
            }
            for session in &ended {
                tracing::warn!(
                    "replay waited for {}, which delayed {delayed}: ended the session",
                    describe(session)
                );
            }
            self.wait_for_end(&ended, deadline).await?;
            // The startup process checks these sessions at intervals of up to a second. Until it does, younger sessions appear to block it.
            self.signal(startup.identity, Signal::HUP)?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until terminated sessions have released what replay waits for.
    async fn wait_for_end(
        &self,
        sessions: &[SimpleQueryRow],
        deadline: Instant,
    ) -> Result<(), Error> {
        let pids = sessions.iter().filter_map(|row| row.get(0)).join(", ");
        let sql = format!("SELECT pid FROM pg_catalog.pg_stat_activity WHERE pid IN ({pids})");
        while !self.query(&sql, deadline).await?.is_empty() {
            if Instant::now() >= deadline {
                return Err(Error::deadline(
                    "the end of the sessions that replay waits for",
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Returns the statement that terminates the sessions for which replay waits, and shows them.
fn end_blocking_sessions(waits_for_queries: bool) -> String {
    let columns = "pid, usename, datname, application_name, client_addr, \
        pg_catalog.date_trunc('second', pg_catalog.clock_timestamp() - xact_start), pg_catalog.pg_terminate_backend(pid)";
    blocking_sessions(columns, waits_for_queries)
}

/// Returns a query for these columns of the sessions for which replay waits.
///
/// Those that hold a lock which replay needs are known. Otherwise replay waits for old snapshots or for pages in use, and
/// PostgreSQL does not report whose: the sessions with the oldest snapshot go first, since younger ones may not be in the way.
pub(crate) fn blocking_sessions(columns: &str, waits_for_queries: bool) -> String {
    format!(
        "WITH startup AS ( \
             SELECT pid, {waits_for_queries} OR {AWAITS_READER} AS waits_for_queries \
             FROM pg_catalog.pg_stat_activity WHERE backend_type = 'startup' \
         ), lock_holders AS ( \
             SELECT held.pid FROM startup \
             JOIN pg_catalog.pg_locks wanted ON wanted.pid = startup.pid AND NOT wanted.granted \
             JOIN pg_catalog.pg_locks held ON held.granted AND held.pid <> wanted.pid \
                 AND held.locktype = wanted.locktype AND held.database = wanted.database \
                 AND held.relation = wanted.relation \
         ), readers AS ( \
             SELECT session.pid, pg_catalog.age(session.backend_xmin) AS age \
             FROM startup, pg_catalog.pg_stat_activity session \
             WHERE startup.waits_for_queries AND NOT EXISTS (SELECT FROM lock_holders) \
                 AND session.backend_type = 'client backend' AND session.backend_xmin IS NOT NULL \
                 AND session.pid <> pg_catalog.pg_backend_pid() \
         ) \
         SELECT {columns} FROM pg_catalog.pg_stat_activity \
         WHERE pid IN (SELECT pid FROM lock_holders) \
             OR pid IN (SELECT pid FROM readers WHERE age = (SELECT pg_catalog.max(age) FROM readers))"
    )
}

/// Names a session without its query, which may contain secrets.
fn describe(session: &SimpleQueryRow) -> String {
    let column = |index: usize| session.get(index).filter(|text| !text.is_empty());
    format!(
        "process {} (user {}, database {}, application {}, client {}, in its transaction for {})",
        column(0).unwrap_or("?"),
        column(1).unwrap_or("?"),
        column(2).unwrap_or("?"),
        column(3).unwrap_or("unnamed"),
        column(4).unwrap_or("local"),
        column(5).unwrap_or("an unknown time"),
    )
}
