//! SQL with deadlines.

use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tokio_postgres::{Client, Config, NoTls, Row};

/// The superuser of test clusters, and its password.
pub const SUPERUSER: &str = "postgres";
pub const SUPERUSER_PASSWORD: &str = "super secret";

/// Maximum time to connect. It allows for a machine that stalls for seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes test sessions independent of the cluster's defaults. Uses SET because PgBouncer rejects these as connection options.
const SETTINGS: &str = "SET search_path = public; SET default_transaction_isolation = 'read committed'; \
    SET default_transaction_deferrable = off; SET statement_timeout = 0; SET lock_timeout = 0; \
    SET idle_in_transaction_session_timeout = 0";

/// Connects as superuser to the server at 127.0.0.1:`port`. Dropping the client closes the connection.
pub async fn connect(port: u16, application_name: &str) -> Result<Client> {
    connect_to(port, "postgres", application_name).await
}

/// As [`connect`], to another database.
pub async fn connect_to(port: u16, database: &str, application_name: &str) -> Result<Client> {
    let mut config = Config::new();
    config
        .host("127.0.0.1")
        .port(port)
        .user(SUPERUSER)
        .password(SUPERUSER_PASSWORD)
        .dbname(database)
        .application_name(application_name)
        .connect_timeout(CONNECT_TIMEOUT);
    let connected = async {
        let (client, connection) = config.connect(NoTls).await?;
        let has_idle_timeout = connection
            .parameter("server_version")
            .is_some_and(|version| version >= "14");
        // The user of the client notices when the connection ends.
        tokio::spawn(async move { drop(connection.await) });
        client.batch_execute(SETTINGS).await?;
        if has_idle_timeout {
            client.batch_execute("SET idle_session_timeout = 0").await?;
        }
        Ok::<_, tokio_postgres::Error>(client)
    };
    tokio::time::timeout(CONNECT_TIMEOUT, connected)
        .await
        .map_err(|_| anyhow!("no connection to port {port} within {CONNECT_TIMEOUT:?}"))?
        .with_context(|| format!("cannot connect to port {port}"))
}

/// Runs one statement on a connection of its own and returns its rows.
pub async fn rows(port: u16, statement: &str) -> Result<Vec<Row>> {
    let client = connect(port, "test").await?;
    tokio::time::timeout(QUERY_TIMEOUT, client.query(statement, &[]))
        .await
        .map_err(|_| anyhow!("no answer from port {port} within {QUERY_TIMEOUT:?}: {statement}"))?
        .with_context(|| format!("port {port}: {statement}"))
}

/// The single text value that a statement returns.
pub async fn text(port: u16, statement: &str) -> Result<String> {
    let rows = rows(port, statement).await?;
    let row = rows
        .first()
        .with_context(|| format!("no row: {statement}"))?;
    Ok(row.try_get::<_, Option<String>>(0)?.unwrap_or_default())
}

/// Runs one or several statements without a result, in one connection and one implicit transaction.
pub async fn execute(port: u16, statements: &str) -> Result<()> {
    let client = connect(port, "test").await?;
    tokio::time::timeout(QUERY_TIMEOUT, client.batch_execute(statements))
        .await
        .map_err(|_| anyhow!("no answer from port {port} within {QUERY_TIMEOUT:?}: {statements}"))?
        .with_context(|| format!("port {port}: {statements}"))
}
