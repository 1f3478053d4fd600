//! Checks what pg_rewind needs before a former primary depends on it.

use tokio::time::Instant;

use super::NO_PERMISSION;
use crate::bootstrap::connect_grant;
use crate::process::command::Run;
use crate::sql::connection::{Connection, literal, user};
use crate::sql::conninfo::Conninfo;
use crate::version::parse_major;
use crate::{Error, OperationLimit, Server};

/// The functions that pg_rewind calls on its source. Only superusers may, unless they are granted.
const FUNCTIONS: &str = "'pg_catalog.pg_ls_dir(text,boolean,boolean)', 'pg_catalog.pg_stat_file(text,boolean)', \
                         'pg_catalog.pg_read_binary_file(text)', \
                         'pg_catalog.pg_read_binary_file(text,bigint,bigint,boolean)'";

/// Opens the files in the first two levels of the data directory, where people leave theirs. pg_rewind skips the excluded ones.
const READ_FILES: &str = "WITH RECURSIVE files (path, depth) AS ( \
        SELECT name, 1 FROM pg_catalog.pg_ls_dir('.', true, false) name \
        UNION ALL SELECT path || '/' || name, 2 FROM files, pg_catalog.pg_ls_dir(CASE WHEN depth = 1 \
            AND path !~ '^pg_(dynshmem|notify|replslot|serial|snapshots|stat_tmp|subtrans)$' \
            AND (pg_catalog.pg_stat_file(path, true)).isdir THEN path END, true, false) name WHERE depth = 1) \
    SELECT count(CASE WHEN NOT isdir AND size > 0 THEN pg_catalog.pg_read_binary_file(path, 0, 1, true) END) \
    FROM files, pg_catalog.pg_stat_file(path, true) WHERE path !~ '(^|/)pgsql_tmp'";

impl Server {
    /// Returns the error about a file of the source at which pg_rewind would stop halfway. A trial that cannot run finds nothing.
    pub(super) async fn unreadable_source_file(
        &self,
        source: &Conninfo,
        deadline: Instant,
    ) -> Option<String> {
        let settings = self.settings();
        let role = settings.rewind_credentials();
        let connection = Connection::open(source, role, "Patroni", true, deadline);
        let connection = connection.await.ok()?;
        // A missing privilege has the same SQLSTATE.
        let sql = format!(
            "SELECT bool_and(has_function_privilege(name, 'EXECUTE')) FROM unnest(ARRAY[{FUNCTIONS}]) name"
        );
        let may_read = connection.value(&sql, deadline).await.ok()?;
        may_read.filter(|it| it == "t")?;
        match connection.value(READ_FILES, deadline).await {
            Err(Error::Refused { code, problem, .. }) if code == NO_PERMISSION => Some(problem),
            _ => None,
        }
    }

    /// Returns what would prevent a rewind of this member, or of another member to this one, each with its remedy. The server
    /// must be running.
    pub async fn rewind_problems(&self, deadline: Instant) -> Result<Vec<String>, Error> {
        let settings = self.settings();
        let mut problems = Vec::new();
        let program = settings.binary("pg_rewind");
        let server = self.binaries_version(deadline).await?;
        let version = Run::new(&program)
            .arg("--version")
            .c_locale()
            .quiet()
            .success(&OperationLimit::deadline(deadline))
            .await;
        match version {
            Ok(output) if parse_major(&output.stdout) == Some(server) => {}
            Ok(output) => problems.push(format!(
                "{} is \"{}\", and the server is PostgreSQL {server}: install pg_rewind {server}",
                program.display(),
                output.stdout.trim()
            )),
            Err(error) => problems.push(error.to_string()),
        }
        let role = user(settings.rewind_credentials());
        let sql = format!(
            "SELECT current_setting('full_page_writes'), \
             current_setting('wal_log_hints') = 'on' OR current_setting('data_checksums') = 'on', rolcanlogin, \
             (SELECT string_agg(name, ', ') FROM unnest(ARRAY[{FUNCTIONS}]) AS name \
             WHERE NOT has_function_privilege(role.oid, name, 'EXECUTE')), has_database_privilege(role.oid, current_database(), 'CONNECT') \
             FROM (SELECT) AS one LEFT JOIN pg_catalog.pg_roles AS role ON rolname = {}",
            literal(&role)
        );
        let rows = self.query(&sql, deadline).await?;
        let value = |column| rows.first().and_then(|row| row.get(column));
        if value(0) == Some("off") {
            problems.push("full_page_writes is off: set it to on".into());
        }
        if value(1) == Some("f") {
            problems.push(
                "data checksums and wal_log_hints are off: set wal_log_hints to on, and restart PostgreSQL"
                    .into(),
            );
        }
        match value(2) {
            None => problems.push(format!("the role {role} does not exist: create it")),
            Some("f") => problems.push(format!("the role {role} may not log in: alter it")),
            Some(_) => {}
        }
        if let Some(functions) = value(3) {
            problems.push(format!(
                "the role {role} may not execute {functions}: grant it"
            ));
        }
        if value(4) == Some("f") {
            let grant = connect_grant(&role, &settings.database);
            problems.push(format!(
                "the role {role} may not connect: run `{grant}` on the primary"
            ));
        }
        Ok(problems)
    }
}
