//! Keeps readers from taking the connections that writers need on the primary.
//!
//! The server's own count decides, so the writers of other routers and direct clients are protected too. While a limit is nearly reached,
//! no reader under it logs in, and each one ends its backend at its next boundary. A reader logs in again for its next request.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::Sessions;
use super::releasing::Purpose;
use super::returning::RESERVED_CONNECTIONS;
use crate::routes::{Port, Routes, Server};

/// Time between two counts while the primary has readers. Several fit into the second for which a new client waits for a free connection.
const COUNT_INTERVAL: Duration = Duration::from_millis(200);

/// Readers leave `$1` connections of the server free, and as many of a role or a database, but at most a quarter of its limit.
/// A role without `pg_read_all_stats` sees no `backend_type`.
const SHORTAGE: &str = "WITH backends AS (SELECT usesysid, datid FROM pg_stat_activity \
        WHERE usesysid IS NOT NULL AND datid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend') \
    SELECT count(*) + $1 >= current_setting('max_connections')::int, \
        count(*) >= current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int \
            - coalesce(current_setting('reserved_connections', true)::int, 0), \
        ARRAY(SELECT convert_to(rolname::text, 'SQL_ASCII') FROM pg_roles WHERE rolconnlimit > 0 AND NOT rolsuper \
            AND (SELECT count(*) FROM backends WHERE usesysid = pg_roles.oid) + least($1, rolconnlimit / 4) >= rolconnlimit), \
        ARRAY(SELECT convert_to(datname::text, 'SQL_ASCII') FROM pg_database WHERE datconnlimit > 0 \
            AND (SELECT count(*) FROM backends WHERE datid = pg_database.oid) + least($1, datconnlimit / 4) >= datconnlimit) \
    FROM backends";

/// The limits of connections that a server has nearly reached.
pub(crate) struct Shortage {
    is_server_crowded: bool,
    /// Only superusers can still log in.
    is_server_full: bool,
    roles: Vec<Vec<u8>>,
    databases: Vec<Vec<u8>>,
}

impl Shortage {
    pub(crate) async fn read(control: &Client) -> Result<Self, Error> {
        let row = control
            .query_typed_one(SHORTAGE, &[(&RESERVED_CONNECTIONS, Type::INT4)])
            .await?;
        let is_server_full = row.try_get(1)?;
        Ok(Self {
            is_server_crowded: is_server_full || row.try_get(0)?,
            is_server_full,
            roles: row.try_get(2)?,
            databases: row.try_get(3)?,
        })
    }

    pub(crate) fn concerns(&self, user: &[u8], database: &[u8]) -> bool {
        self.is_server_crowded
            || self.roles.iter().any(|it| it == user)
            || self.databases.iter().any(|it| it == database)
    }
}

impl Sessions {
    /// Makes the readers on a server give way whenever it is the primary, and is short of connections. It never returns.
    pub(crate) async fn protect_writers<T>(
        &self,
        routes: &Routes,
        server: &Server,
        control: &Client,
    ) -> T {
        // A request to a session expires with the next count.
        let mut requests = Vec::new();
        loop {
            sleep(COUNT_INTERVAL).await;
            requests.clear();
            if server.has_sessions_of(Port::Read)
                && routes.is_primary(server)
                && let Ok(shortage) = Shortage::read(control).await
                && (shortage.is_server_crowded
                    || !shortage.roles.is_empty()
                    || !shortage.databases.is_empty())
            {
                let purpose = Purpose::GiveWay {
                    closes: shortage.is_server_full,
                };
                let (entries, now) = (self.entries.lock(), Instant::now());
                let readers = entries.values().filter(|entry| {
                    let key = &entry.program.key;
                    key.port == Port::Read
                        && shortage.concerns(&key.user, &key.database)
                        && entry.is_on(server)
                });
                requests.extend(readers.map(|entry| entry.request_visit(now, purpose)));
            }
        }
    }
}
