//! Asks the primary which of its connection limits are nearly reached.

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use crate::routes::{Port, Server};
use crate::session::registry::Entry;
use crate::session::returning::RESERVED_CONNECTIONS;

/// Lists the limits that are nearly reached, the tightest last: the role or database, if any, and the connections that an ordinary role can still open.
/// A limit is nearly reached if at most `$1` connections are free.
/// A role without `pg_read_all_stats` sees no `backend_type`.
const SHORTAGE: &str = "WITH backends AS (SELECT usesysid, datid FROM pg_stat_activity \
        WHERE usesysid IS NOT NULL AND datid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend'), \
    reserved AS (SELECT current_setting('superuser_reserved_connections')::int + coalesce(current_setting('reserved_connections', true)::int, 0) AS n) \
    SELECT convert_to(role::text, 'SQL_ASCII'), convert_to(database::text, 'SQL_ASCII'), free FROM ( \
        SELECT NULL::name, NULL::name, current_setting('max_connections')::int - n - (SELECT count(*) FROM backends), greatest($1 - n, 0) FROM reserved \
        UNION ALL SELECT rolname, NULL, rolconnlimit - used, $1 \
            FROM (SELECT usesysid AS oid, count(*) AS used FROM backends GROUP BY 1) AS counts JOIN pg_roles USING (oid) WHERE rolconnlimit > 0 AND NOT rolsuper \
        UNION ALL SELECT NULL, datname, datconnlimit - used, $1 \
            FROM (SELECT datid AS oid, count(*) AS used FROM backends GROUP BY 1) AS counts JOIN pg_database USING (oid) WHERE datconnlimit > 0 \
    ) AS limits (role, database, free, reserve) WHERE free <= reserve ORDER BY free DESC";

/// A limit of connections that is nearly reached. Without a role and a database, it is `max_connections`.
pub(super) struct Limit {
    role: Option<Vec<u8>>,
    database: Option<Vec<u8>>,
    pub(super) free: usize,
}

impl Limit {
    pub(super) async fn read_all(control: &Client) -> Result<Vec<Self>, Error> {
        let rows = control
            .query_typed(SHORTAGE, &[(&RESERVED_CONNECTIONS, Type::INT4)])
            .await?;
        let limit = |row: &tokio_postgres::Row| {
            Ok(Limit {
                role: row.try_get(0)?,
                database: row.try_get(1)?,
                free: usize::try_from(row.try_get::<_, i64>(2)?).unwrap_or(0),
            })
        };
        rows.iter().map(limit).collect()
    }

    pub(super) fn is_of_server(&self) -> bool {
        self.role.is_none() && self.database.is_none()
    }

    pub(super) fn applies_to(&self, user: &[u8], database: &[u8]) -> bool {
        self.role.as_ref().is_none_or(|it| it == user)
            && self.database.as_ref().is_none_or(|it| it == database)
    }

    pub(super) fn has_reader(&self, entry: &Entry, server: &Server) -> bool {
        let key = &entry.program.key;
        key.port == Port::Read && self.applies_to(&key.user, &key.database) && entry.is_on(server)
    }

    pub(super) fn name(&self) -> &'static str {
        match (&self.role, &self.database) {
            (Some(_), _) => "the role's CONNECTION LIMIT",
            (_, Some(_)) => "the database's CONNECTION LIMIT",
            _ => "max_connections",
        }
    }
}
