//! Finds out whether the server refuses all writing transactions, or answers none of their commits.
//!
//! The agent's sessions override `default_transaction_read_only`, and the files may differ from the value in effect. So only a new
//! session shows it. A login is costly, and is repeated only after a reload or a change of the defaults of roles and databases.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tokio_postgres::SimpleQueryRow;

use crate::sql::connection::{Connection, SessionOptions};
use crate::{Error, MIN_MAJOR, Server};

/// Time before a failed login is repeated. Each one is an error in PostgreSQL's log.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// Time after which a commit counts as blocked if a synchronous standby has confirmed nothing meanwhile. It is less than one round.
const BLOCKED_DELAY: Duration = Duration::from_secs(4);

/// The columns of [`Signs`]. PostgreSQL stops 3 million transaction ids before the wraparound, or 1 million before version 14. It
/// ignores a database whose `DROP` was interrupted.
pub(crate) const SIGNS: &str = "pg_is_in_recovery(), \
    (SELECT max(age(datfrozenxid)) FROM pg_database WHERE datconnlimit <> -2) >= 2147483640 \
        - CASE WHEN current_setting('server_version_num')::int < 140000 THEN 1000000 ELSE 3000000 END, \
    (extract(epoch FROM pg_conf_load_time()) * 1000000)::bigint + (SELECT coalesce(sum(xmin::text::bigint), 0) \
        FROM pg_db_role_setting WHERE setconfig::text LIKE '%default_transaction_read_only=%'), \
    (SELECT min(backend_xid::text::bigint) FROM pg_stat_activity WHERE wait_event = 'SyncRep') \
        + (SELECT min(flush_lsn - '0/0') + min(replay_lsn - '0/0') FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum'))";

/// Selects whether the server's default is read-only, and whether a role or a database is exempt. The files decide only if the agent's
/// role or database has a default of its own.
const DEFAULT_MODE: &str = "SELECT CASE WHEN source IN ('user', 'database', 'database user') THEN coalesce( \
        (SELECT f.setting FROM pg_file_settings f WHERE lower(f.name) = s.name ORDER BY seqno DESC LIMIT 1), 'off') ELSE setting END::bool, \
    (SELECT bool_or(NOT split_part(c, '=', 2)::bool) FROM pg_db_role_setting, unnest(setconfig) c WHERE starts_with(c, s.name || '=')) \
    FROM pg_settings s WHERE name = 'default_transaction_read_only'";

/// What a primary does with writing transactions. For a standby, it is what the promoted server would do, and never a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transactions {
    Accepted,
    /// `default_transaction_read_only` is on for all roles and databases.
    ReadOnly,
    /// PostgreSQL assigns no more transaction ids.
    Wraparound,
    /// A commit waits for a synchronous standby that is connected, and confirms nothing.
    Blocked,
    /// The login has failed, or only some roles or databases are writable by default.
    Unknown,
}

/// What the open session shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Signs {
    in_recovery: bool,
    is_at_wraparound: bool,
    /// Changes whenever the default of new sessions may have changed.
    version: i64,
    /// Set while a commit waits for a connected standby. Changes when the oldest one ends, or the slowest standby advances.
    wait: Option<u128>,
}

impl Signs {
    /// Reads the columns of [`SIGNS`], which begin at `first`.
    pub(crate) fn read(row: &SimpleQueryRow, first: usize) -> Option<Self> {
        Some(Signs {
            in_recovery: row.get(first)? == "t",
            is_at_wraparound: row.get(first + 1)? == "t",
            version: row.get(first + 2)?.parse().ok()?,
            wait: row.get(first + 3).and_then(|it| it.parse().ok()),
        })
    }
}

/// The result of the last login.
#[derive(Clone, Copy)]
pub(super) struct DefaultMode {
    version: i64,
    found: Transactions,
    /// Set after a failure.
    retry_at: Option<Instant>,
}

impl Server {
    pub(crate) async fn try_transactions(&self, signs: Signs, deadline: Instant) {
        let Ok(mut last) = timeout_at(deadline, self.inner.writes.default_mode.lock()).await else {
            return;
        };
        let known = last.filter(|it| {
            it.version == signs.version && it.retry_at.is_none_or(|at| Instant::now() < at)
        });
        let mode = match known {
            Some(known) => known,
            None => {
                let found = self.default_mode(deadline).await.inspect_err(|error| {
                    tracing::debug!("cannot read default_transaction_read_only: {error}");
                });
                // A busy server may only have been too slow, which is no error in its log.
                let delay = match &found {
                    Err(Error::Refused { .. }) => RETRY_INTERVAL,
                    _ => Duration::ZERO,
                };
                DefaultMode {
                    version: signs.version,
                    retry_at: found.is_err().then(|| Instant::now() + delay),
                    found: found.unwrap_or(Transactions::Unknown),
                }
            }
        };
        *last = Some(mode);
        let found = match (signs.is_at_wraparound, self.is_blocked(signs)) {
            (true, _) => Transactions::Wraparound,
            (_, true) => Transactions::Blocked,
            _ => mode.found,
        };
        // The settings of a standby may change with its promotion.
        let found = match signs.in_recovery && found != Transactions::Accepted {
            true => Transactions::Unknown,
            false => found,
        };
        self.record_trial(|it| it.transactions = Some((Instant::now(), found)));
    }

    fn is_blocked(&self, signs: Signs) -> bool {
        let mut seen = self.inner.writes.wait.lock();
        let same = seen.filter(|(wait, _)| Some(*wait) == signs.wait);
        *seen = same.or(signs.wait.map(|it| (it, Instant::now())));
        same.is_some_and(|(_, since)| since.elapsed() >= BLOCKED_DELAY)
    }

    async fn default_mode(&self, deadline: Instant) -> Result<Transactions, Error> {
        let options = SessionOptions {
            major: self.memory(|memory| memory.major).unwrap_or(MIN_MAJOR),
            superuser: true,
            statement_timeout: true,
            is_writable: false,
        };
        let settings = self.settings();
        let (target, role) = (settings.local_conninfo(), &settings.superuser);
        let session = Connection::open_with(&target, role, "Patroni", options, deadline).await?;
        let rows = session.query(DEFAULT_MODE, deadline).await?;
        Ok(match rows.first().map(|row| (row.get(0), row.get(1))) {
            Some((Some("f"), _)) => Transactions::Accepted,
            Some((Some("t"), None | Some("f"))) => Transactions::ReadOnly,
            _ => Transactions::Unknown,
        })
    }
}
