//! Carries over what pg_upgrade drops without a word: the settings for all roles, and the replication origins of other programs.

use super::checks::column;
use super::scratch::{Cluster, Sandbox};
use crate::{Error, OperationLimit, Server};

/// Returns the statements that create them again. PostgreSQL's own origins begin with `pg_`. `ALTER ROLE ALL` would quote a list again.
pub(super) const STATEMENTS: &str = "SELECT format('SELECT pg_replication_origin_create(%L)', roname) \
        || CASE WHEN remote_lsn > '0/0' THEN format(', pg_replication_origin_advance(%L, %L)', roname, remote_lsn) ELSE '' END \
        FROM pg_replication_origin LEFT JOIN pg_replication_origin_status ON local_id = roident WHERE left(roname, 3) <> 'pg_' \
    UNION ALL SELECT format('INSERT INTO pg_db_role_setting SELECT 0, 0, %L WHERE NOT EXISTS \
        (SELECT FROM pg_db_role_setting WHERE setdatabase = 0 AND setrole = 0)', setconfig) \
        FROM pg_db_role_setting WHERE setdatabase = 0 AND setrole = 0";

/// Starts the stopped primary in the sandbox, because only its final positions may be used. The settings may be secret.
pub(super) async fn read(
    sandbox: &Sandbox,
    old: &Cluster,
    until: &OperationLimit,
) -> Result<Vec<String>, Error> {
    let server = sandbox.start(old, &["-b"], until).await?;
    let rows = sandbox
        .connect("template1", until)
        .await?
        .query(STATEMENTS, until.deadline)
        .await?;
    server.stop().await?;
    Ok(column(&rows))
}

/// Tries the statements of the running primary on a rehearsed cluster.
pub(super) async fn rehearse(
    primary: &Server,
    sandbox: &Sandbox,
    new: &Cluster,
    until: &OperationLimit,
) -> Result<(), Error> {
    let rows = primary
        .connect(until.deadline)
        .await?
        .query(STATEMENTS, until.deadline)
        .await?;
    let server = sandbox.start(new, &["-b"], until).await?;
    let connection = sandbox.connect("template1", until).await?;
    for statement in column(&rows) {
        connection.query(&statement, until.deadline).await?;
    }
    drop(connection);
    server.stop().await
}
