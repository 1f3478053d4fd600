//! Reads the settings of a running server in order to generate a configuration. The connection is specified as for `psql`: by a connection
//! string, with `PG*` variables as defaults.

use tokio::time::Instant;

use crate::settings::Credentials;
use crate::sql::connection::{Connection, literal};
use crate::{Conninfo, Error};

/// Default socket directories of distribution packages and of source builds, in search order.
const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

/// A running server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// `server_version_num`, such as 150018.
    pub version: u32,
    pub is_superuser: bool,
    /// Name and `current_setting` of the required parameters and of those set by files, the command line, or the environment.
    pub parameters: Vec<(String, String)>,
    pub replication_slots: Vec<String>,
}

/// Queries the server at `target`. A missing host, port, or database gets libpq's default.
///
/// # Errors
/// [`Error::Unreachable`] or [`Error::Refused`].
pub async fn describe(
    target: &Conninfo,
    credentials: &Credentials,
    required: &[&str],
    deadline: Instant,
) -> Result<Description, Error> {
    let mut target = target.clone();
    if target.get("host").or(target.get("hostaddr")).is_none() {
        let port = target.get("port").unwrap_or("5432");
        let socket = |directory: &&str| {
            std::path::Path::new(directory)
                .join(format!(".s.PGSQL.{port}"))
                .exists()
        };
        let directory = SOCKET_DIRECTORIES.iter().find(|at| socket(at));
        target.set("host", directory.unwrap_or(&SOCKET_DIRECTORIES[0]));
    }
    if target.get("dbname").is_none() {
        target.set("dbname", &crate::sql::connection::user(credentials));
    }
    // Without options: a parameter of the session would hide the server's value. A standby refuses the isolation level
    // that may be the server's default.
    let options = String::new();
    let connection =
        Connection::connect(&target, credentials, "Patroni", options, deadline).await?;
    let begin = "BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY";
    connection.query(begin, deadline).await?;
    let value = |sql: &'static str| connection.value(sql, deadline);
    let version = value("SHOW server_version_num").await?;
    let is_superuser = value("SHOW is_superuser").await?;
    let required: Vec<String> = required.iter().map(|name| literal(name)).collect();
    let rows = connection
        .query(
            &format!(
                "SELECT name, pg_catalog.current_setting(name) FROM pg_catalog.pg_settings \
                 WHERE context <> 'internal' AND setting <> '(disabled)' \
                 AND source IN ('configuration file', 'command line', 'environment variable') \
                 AND category <> 'Write-Ahead Log / Recovery Target' \
                 OR name IN ({})",
                required.join(", ")
            ),
            deadline,
        )
        .await?;
    let slots = "SELECT slot_name FROM pg_catalog.pg_replication_slots WHERE NOT temporary ORDER BY slot_name";
    let slots = connection.query(slots, deadline).await?;
    let text = |column: Option<&str>| column.unwrap_or_default().to_owned();
    Ok(Description {
        version: version.and_then(|number| number.parse().ok()).unwrap_or(0),
        is_superuser: is_superuser.as_deref() == Some("on"),
        parameters: rows
            .iter()
            .map(|row| (text(row.get(0)), text(row.get(1))))
            .collect(),
        replication_slots: slots.iter().map(|row| text(row.get(0))).collect(),
    })
}
