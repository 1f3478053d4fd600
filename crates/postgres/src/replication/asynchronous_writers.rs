//! Finds the subscriptions, roles, and databases whose commits wait for no standby, and makes subscriptions wait. The catalogs are shared,
//! so one query covers all databases, also on a standby.
//!
//! `DROP SUBSCRIPTION` can lock `pg_subscription` while it waits for its publisher or for a standby. So the status query must not read
//! that catalog, and this query must not wait for it.

use std::time::Duration;

use primacy_model::{AsynchronousWriter, Lsn};
use tokio::time::Instant;

use crate::{Error, Server};

/// Minimum time between two queries of the HA loop. The passes of a failover follow each other more quickly.
const MAX_AGE: Duration = Duration::from_secs(2);

const QUERY: &str = "SET LOCAL lock_timeout = '20ms'; \
    SELECT coalesce(json_agg(w ORDER BY database, role, subscription), '[]') FROM ( \
        SELECT NULL AS subscription, quote_ident(rolname) AS role, quote_ident(datname) AS database, false AS is_pglogical, \
            lower(split_part(c, '=', 2)) AS level \
        FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) c \
        WHERE c ILIKE 'synchronous_commit=%' \
        UNION ALL SELECT quote_ident(subname), NULL, quote_ident(datname), false, lower(subsynccommit) \
        FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE subenabled \
        UNION ALL SELECT NULL, NULL, NULL, true, current_setting('pglogical.synchronous_commit', true) \
        WHERE EXISTS (SELECT FROM pg_replication_origin WHERE starts_with(roname, 'pgl_')) \
    ) w WHERE level IN ('off', 'local', 'false', 'no', '0'); \
    SELECT DISTINCT datname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE lower(subsynccommit) IN ";

/// The spellings of `off`, which is the default of a subscription.
const OFF: &str = "('off', 'false', 'no', '0')";

/// The last result of the query.
#[derive(Debug, Default)]
pub(crate) struct KnownWriters {
    writers: Vec<AsynchronousWriter>,
    /// The databases that have a subscription with `off`. Disabled ones count, so that they are safe from their first row on.
    databases: Vec<String>,
    /// The time of the HA loop's last query, and the WAL position if the query succeeded.
    read: Option<(Instant, Option<Lsn>)>,
}

impl Server {
    /// Returns the writers that were last found. They stay known while PostgreSQL is stopped.
    pub fn asynchronous_writers(&self) -> Vec<AsynchronousWriter> {
        self.memory(|it| it.asynchronous_writers.writers.clone())
    }

    /// Reads the catalogs again if they may have changed. An idle server keeps its `position`, and gets no query.
    pub(crate) async fn update_asynchronous_writers(&self, position: Lsn, deadline: Instant) {
        let last = self.memory(|it| it.asynchronous_writers.read);
        if last.is_none_or(|(at, seen)| seen != Some(position) && at.elapsed() >= MAX_AGE) {
            let is_read = self.read_asynchronous_writers(deadline).await;
            let read = (Instant::now(), is_read.then_some(position));
            self.memory(|it| it.asynchronous_writers.read = Some(read));
        }
    }

    /// Returns whether the query has succeeded. Otherwise the last result stays.
    pub(crate) async fn read_asynchronous_writers(&self, deadline: Instant) -> bool {
        let sql = format!("{QUERY}{OFF}");
        let rows = self.query(&sql, deadline).await.unwrap_or_default();
        let json = rows.first().and_then(|row| row.get(0));
        let Some(writers) = json.and_then(|it| serde_json::from_str(it).ok()) else {
            return false;
        };
        let databases = rows[1..].iter().filter_map(|row| row.get(0));
        let databases = databases.map(str::to_owned).collect();
        self.memory(|it| {
            it.asynchronous_writers.writers = writers;
            it.asynchronous_writers.databases = databases;
        });
        true
    }

    /// Returns the databases in which a subscription with `synchronous_commit = off` was last found.
    pub fn databases_with_asynchronous_subscriptions(&self) -> Vec<String> {
        self.memory(|it| it.asynchronous_writers.databases.clone())
    }

    /// Changes `synchronous_commit` from `off` to `on` for the subscriptions in a database of this primary. Their workers keep running,
    /// and use the new value from their next transaction on.
    ///
    /// Errors: the first failure. The other subscriptions are changed nevertheless.
    pub async fn make_subscriptions_synchronous(
        &self,
        database: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let target = self.settings().local_conninfo().with("dbname", database);
        let session = (self.open_session(&target, "Patroni", true, deadline)).await?;
        // The change must not hold its lock while it waits for a standby. If a failover loses it, the next leader repeats it.
        let sql = format!(
            "SET synchronous_commit = local; \
             SELECT quote_ident(subname) FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
             WHERE datname = current_database() AND lower(subsynccommit) IN {OFF}"
        );
        let rows = session.query(&sql, deadline).await?;
        let mut result = Ok(());
        for name in rows.iter().filter_map(|row| row.get(0)) {
            let sql = format!("ALTER SUBSCRIPTION {name} SET (synchronous_commit = on)");
            match session.query(&sql, deadline).await {
                Ok(_) => tracing::info!(
                    "changed synchronous_commit of subscription {name} in database {database} from off to on, so that a failover \
                     loses none of its rows. Set it to local if the subscription must not wait for a standby"
                ),
                Err(error) => result = result.and(Err(error)),
            }
        }
        self.read_asynchronous_writers(deadline).await;
        result
    }
}
