//! Checks what pg_rewind needs before a former primary depends on it.

use tokio::time::Instant;

use crate::bootstrap::connect_grant;
use crate::process::command::Run;
use crate::sql::connection::{literal, user};
use crate::version::parse_major;
use crate::{Error, OperationLimit, Server};

/// The functions that pg_rewind calls on its source. Only superusers may, unless they are granted.
const FUNCTIONS: &str = "'pg_catalog.pg_ls_dir(text,boolean,boolean)', 'pg_catalog.pg_stat_file(text,boolean)', \
                         'pg_catalog.pg_read_binary_file(text)', \
                         'pg_catalog.pg_read_binary_file(text,bigint,bigint,boolean)'";

impl Server {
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
