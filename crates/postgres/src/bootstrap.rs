//! Creates a new cluster with initdb or a custom method.

mod verifier;

use std::io::Write;
use std::time::Duration;

use indexmap::IndexMap;
use primacy_model::{CustomBootstrap, SystemIdentifier};
use tokio::time::Instant;

use self::verifier::verifier;
use crate::config::files;
use crate::config::recovery::{bootstrap_settings, wants_standby};
use crate::process::command::Run;
use crate::server::BootstrapFiles;
use crate::settings::Credentials;
use crate::sql::connection::{Connection, identifier, literal};
use crate::{Error, OperationLimit, Server, StartRequest, Started, StopMode, StopRequest};

/// Functions that pg_rewind calls on its source.
const REWIND_FUNCTIONS: &[&str] = &[
    "pg_ls_dir(text, boolean, boolean)",
    "pg_stat_file(text, boolean)",
    "pg_read_binary_file(text)",
    "pg_read_binary_file(text, bigint, bigint, boolean)",
];

/// The privileges with which a router reads the verifiers, the access rules, and what backends wait for.
const ROUTER_GRANTS: &[&str] = &[
    "CONNECT ON DATABASE postgres",
    "pg_read_all_settings",
    "pg_read_all_stats",
    "SELECT (oid, rolname, rolpassword, rolvaliduntil) ON pg_catalog.pg_authid",
    "SELECT ON pg_catalog.pg_hba_file_rules, pg_catalog.pg_file_settings",
    "EXECUTE ON FUNCTION pg_catalog.pg_hba_file_rules(), pg_catalog.pg_show_all_file_settings(), pg_catalog.pg_stat_file(text)",
];

/// Tests the privileges of [`ROUTER_GRANTS`] without which no client can log in, for the role `oid`.
const HAS_ROUTER_GRANTS: &str = "pg_catalog.has_column_privilege(oid, 'pg_catalog.pg_authid', 'rolpassword', 'SELECT') \
    AND pg_catalog.has_table_privilege(oid, 'pg_catalog.pg_hba_file_rules', 'SELECT') \
    AND pg_catalog.has_function_privilege(oid, 'pg_catalog.pg_hba_file_rules()', 'EXECUTE') \
    AND pg_catalog.has_function_privilege(oid, 'pg_catalog.pg_stat_file(text)', 'EXECUTE')";

/// Keeps statements with secrets out of the server log, of whatever writes them there, and lets the agent send verifiers in
/// place of passwords, which the extension credcheck refuses by default. Applies only the parameters that the server knows.
pub(crate) const QUIET: &str = "SET synchronous_commit TO local; \
    SELECT pg_catalog.set_config(name, value, false) FROM pg_catalog.pg_settings JOIN (VALUES \
    ('log_statement', 'none'), ('log_duration', 'off'), ('log_min_duration_statement', '-1'), \
    ('log_min_duration_sample', '-1'), ('log_transaction_sample_rate', '0'), \
    ('log_min_error_statement', 'panic'), ('pgaudit.log', 'none'), ('auto_explain.log_min_duration', '-1'), \
    ('credcheck.encrypted_password_allowed', 'on')) AS quiet (name, value) USING (name)";

/// Maximum time for each shutdown mode in the restart after a custom bootstrap.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a successful bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Initialized {
    pub system_identifier: Option<SystemIdentifier>,
}

impl Server {
    /// Runs initdb, then appends `bootstrap.pg_hba` unless the agent manages `pg_hba.conf`. Does not start the server.
    pub async fn initdb(
        &self,
        bootstrap_pg_hba: &[String],
        until: OperationLimit,
    ) -> Result<Initialized, Error> {
        self.refuse_root()?;
        self.binaries_version(until.deadline).await?;
        let settings = self.settings();
        let options = &settings.initdb_options;
        if !options.problems.is_empty() {
            return Err(Error::Configuration(options.problems.join("; ")));
        }
        let mut run = Run::new(settings.binary("initdb")).args(&options.arguments);
        if let Some(username) = &settings.superuser.username {
            run = run.arg(format!("--username={username}"));
        }
        let mut password_file = None;
        if let Some(password) = &settings.superuser.password {
            let write = || {
                let mut file = tempfile::NamedTempFile::new()?;
                writeln!(file, "{}", password.expose())?;
                Ok(file)
            };
            let file = write().map_err(Error::file("write", std::env::temp_dir()))?;
            run = run.arg(format!("--pwfile={}", file.path().display()));
            password_file = Some(file);
        }
        run.arg(&settings.data_dir).success(&until).await?;
        drop(password_file);
        self.append_hba(bootstrap_pg_hba, until.deadline).await?;
        self.save_backups(until.deadline).await?;
        self.initialized(until.deadline).await
    }

    async fn append_hba(&self, lines: &[String], deadline: Instant) -> Result<(), Error> {
        let settings = self.settings();
        if lines.is_empty()
            || !settings.pg_hba.is_empty()
            || settings.parameters.contains_key("hba_file")
        {
            return Ok(());
        }
        let text = format!("\n{}\n", lines.join("\n"));
        let path = settings.config_dir.join("pg_hba.conf");
        self.disk("writing pg_hba.conf", deadline, move || {
            let mut content = std::fs::read(&path).map_err(Error::file("read", &path))?;
            content.extend_from_slice(text.as_bytes());
            let mode = files::mode_of(&settings, &path);
            files::write_if_changed(&path, &content, mode).map(drop)
        })
        .await
    }

    async fn initialized(&self, deadline: Instant) -> Result<Initialized, Error> {
        let control = self.control_file(deadline).await?;
        Ok(Initialized {
            system_identifier: control.data.system_identifier,
        })
    }

    /// Runs a custom bootstrap method, and prepares the files for the start that follows: only this agent
    /// may connect, and the method's recovery settings apply, until [`Server::post_bootstrap`].
    pub async fn custom_bootstrap(
        &self,
        method: &CustomBootstrap,
        bootstrap_pg_hba: &[String],
        until: OperationLimit,
    ) -> Result<Initialized, Error> {
        self.refuse_root()?;
        let major = self.binaries_version(until.deadline).await?;
        let settings = self.settings();
        let mut run = Run::words(&method.command)?.kerberos(&settings);
        if !method.no_params {
            run = run
                .arg(format!("--scope={}", settings.scope))
                .arg(format!("--datadir={}", settings.data_dir.display()));
        }
        for (name, value) in &method.arguments {
            run = run.arg(format!("--{name}={value}"));
        }
        run.success(&until).await?;
        self.flush_data(until.deadline).await?;
        self.restore_backups(until.deadline).await?;
        self.append_hba(bootstrap_pg_hba, until.deadline).await?;
        self.save_backups(until.deadline).await?;

        let recovery = method
            .recovery_conf
            .as_ref()
            .map(|conf| bootstrap_settings(conf, major));
        let standby = method.recovery_conf.as_ref().is_some_and(wants_standby);
        let promotes = recovery.as_ref().is_some_and(|conf| {
            conf.get("recovery_target_action")
                .is_some_and(|action| action.eq_ignore_ascii_case("promote"))
        });
        let keep_recovery = method.keep_existing_recovery_conf && recovery.is_none();
        self.signal_files(recovery.is_some(), standby, keep_recovery, until.deadline)
            .await?;
        self.memory(|memory| {
            memory.recovery = if keep_recovery {
                None
            } else {
                Some(recovery.unwrap_or_default())
            };
            let hot_standby_off = keep_recovery || promotes;
            memory.bootstrap = Some(BootstrapFiles {
                keep_recovery,
                hot_standby_off,
            });
        });
        self.initialized(until.deadline).await
    }

    async fn signal_files(
        &self,
        recovery: bool,
        standby: bool,
        keep: bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.in_data_dir("writing the signal file", deadline, move |data_dir| {
            let mode = files::data_file_mode(data_dir);
            for (name, wanted) in [
                ("standby.signal", recovery && standby),
                ("recovery.signal", recovery && !standby),
            ] {
                let path = data_dir.join(name);
                if !wanted && !keep {
                    files::remove(&path)?;
                } else if wanted && !path.exists() {
                    files::write_if_changed(&path, "", mode)?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Sets up the new primary in this order: superuser, hook, replication, rewind, and router roles, Citus databases. After a custom bootstrap,
    /// writes the normal configuration files, and restarts the server if `hot_standby` was off.
    pub async fn post_bootstrap(
        &self,
        hook: Option<&str>,
        until: OperationLimit,
    ) -> Result<Option<Started>, Error> {
        let settings = self.settings();
        let connection = self.connect(until.deadline).await?;
        connection.query(QUIET, until.deadline).await?;
        if settings.superuser.password.is_some() {
            create_role(
                &connection,
                &settings.superuser,
                "SUPERUSER",
                until.deadline,
            )
            .await?;
        }
        if let Some(hook) = hook.filter(|hook| !hook.trim().is_empty()) {
            self.run_post_bootstrap(hook, &until).await?;
        }
        create_role(
            &connection,
            &settings.replication,
            "REPLICATION",
            until.deadline,
        )
        .await?;
        if let Some(rewind) = &settings.rewind
            && let Some(name) = &rewind.username
            && rewind.username != settings.superuser.username
        {
            create_role(&connection, rewind, "", until.deadline).await?;
            connection
                .query(&rewind_grants(name, &settings.database), until.deadline)
                .await?;
        }
        drop(connection);
        self.create_router_role(until.deadline).await?;
        // After a custom bootstrap, the agent prepares the Citus databases when it runs as the primary.
        let was_initdb = self.memory(|memory| memory.bootstrap.is_none());
        if was_initdb && let Some(citus) = &settings.citus {
            for database in &citus.databases {
                self.prepare_citus(database, until.deadline).await?;
            }
        }
        self.leave_bootstrap(until).await
    }

    /// Routers log in to the database `postgres`, and each database has its own privileges on the catalogs.
    async fn create_router_role(&self, deadline: Instant) -> Result<(), Error> {
        let settings = self.settings();
        if let Some(router) = &settings.router
            && let Some(name) = &router.username
            && router.username != settings.superuser.username
        {
            let target = settings.own_server(&settings.local, &settings.superuser, "postgres");
            let connection = self.open_session(&target, "Patroni", false, deadline);
            let connection = connection.await?;
            connection.query(QUIET, deadline).await?;
            create_role(&connection, router, "", deadline).await?;
            connection.query(&router_grants(name), deadline).await?;
        }
        Ok(())
    }

    /// Grants the router's role its privileges on the catalogs again, if it exists and lacks one. Returns whether it did.
    ///
    /// Only an agent whose own session is in the routers' database can see that without a login.
    pub async fn restore_router_grants(&self, deadline: Instant) -> Result<bool, Error> {
        let settings = self.settings();
        let name = settings.router.as_ref().and_then(|it| it.username.as_ref());
        let Some(name) = name.filter(|_| settings.database == "postgres") else {
            return Ok(false);
        };
        let sql = format!(
            "SELECT FROM pg_catalog.pg_roles WHERE rolname = {} AND NOT ({HAS_ROUTER_GRANTS})",
            literal(name)
        );
        if self.query_prepared(&sql, deadline).await?.is_empty() {
            return Ok(false);
        }
        let connection = self.connect(deadline).await?;
        connection.query(QUIET, deadline).await?;
        connection.query(&router_grants(name), deadline).await?;
        Ok(true)
    }

    async fn run_post_bootstrap(&self, hook: &str, until: &OperationLimit) -> Result<(), Error> {
        let settings = self.settings();
        let local = settings.local_conninfo();
        let major = self.binaries_version(until.deadline).await?;
        let dsn = local
            .clone()
            .with_credentials(&settings.superuser)
            .for_version(major);
        let passwords = self.password_file(&local, &settings.superuser)?;
        let options = "-c synchronous_commit=local -c statement_timeout=0 -c default_transaction_read_only=off";
        let mut run = Run::words(hook)?
            .arg(dsn.to_string())
            .env("PGOPTIONS", options)
            .kerberos(&settings);
        if let Some(file) = &passwords {
            run = run.env("PGPASSFILE", file.path());
        }
        run.success(until).await?;
        Ok(())
    }

    async fn leave_bootstrap(&self, until: OperationLimit) -> Result<Option<Started>, Error> {
        let Some(bootstrap) = self.memory(|memory| memory.bootstrap.take()) else {
            return Ok(None);
        };
        self.memory(|memory| memory.recovery = Some(IndexMap::new()));
        if self.settings().pg_hba.is_empty() {
            // Replace the temporary trust rules with the file of the restored cluster.
            let settings = self.settings();
            self.disk("restoring pg_hba.conf", until.deadline, move || {
                let backup = settings.data_dir.join("pg_hba.conf.backup");
                let path = settings.config_dir.join("pg_hba.conf");
                match std::fs::read(&backup) {
                    Ok(content) => {
                        let mode = files::mode_of(&settings, &path);
                        files::write_if_changed(&path, &content, mode).map(drop)
                    }
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                    Err(error) => Err(Error::file("read", backup)(error)),
                }
            })
            .await?;
        }
        self.write_files(None, until.deadline).await?;
        if !bootstrap.hot_standby_off {
            self.reload(until.deadline).await?;
            return Ok(None);
        }
        let stop = StopRequest {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: Some(STOP_TIMEOUT),
            events: None,
        };
        self.stop(stop).await?;
        let start = StartRequest {
            cancel: until.cancel,
            ..StartRequest::default()
        };
        self.start(start).await.map(Some)
    }
}

/// Returns the statements that let a role be the source of `pg_rewind`. They must run in `database`.
pub fn rewind_grants(role: &str, database: &str) -> String {
    let grant = |it| {
        format!(
            "GRANT EXECUTE ON FUNCTION pg_catalog.{it} TO {};",
            identifier(role)
        )
    };
    REWIND_FUNCTIONS
        .iter()
        .map(grant)
        .chain([connect_grant(role, database)])
        .collect()
}

/// Hardening guides revoke this privilege from `PUBLIC`.
pub(crate) fn connect_grant(role: &str, database: &str) -> String {
    format!(
        "GRANT CONNECT ON DATABASE {} TO {};",
        identifier(database),
        identifier(role)
    )
}

/// Returns the statements that give a role the privileges of a router.
pub fn router_grants(role: &str) -> String {
    let grant = |it| format!("GRANT {it} TO {};", identifier(role));
    ROUTER_GRANTS.iter().map(grant).collect()
}

/// Creates a role, or gives an existing one its password and attributes.
async fn create_role(
    connection: &Connection,
    credentials: &Credentials,
    attributes: &str,
    deadline: Instant,
) -> Result<(), Error> {
    let Some(name) = &credentials.username else {
        return Ok(());
    };
    let sql = format!(
        "SELECT 1 FROM pg_catalog.pg_roles WHERE rolname = {}",
        literal(name)
    );
    let action = if connection.value(&sql, deadline).await?.is_some() {
        "ALTER"
    } else {
        "CREATE"
    };
    let password = match &credentials.password {
        Some(password) => {
            let encryption = connection
                .value("SHOW password_encryption", deadline)
                .await?;
            let verifier = verifier(name, password.expose(), &encryption.unwrap_or_default());
            format!(" PASSWORD {}", literal(&verifier))
        }
        None => String::new(),
    };
    let sql = format!(
        "{action} ROLE {} WITH LOGIN {attributes}{password}",
        identifier(name)
    );
    connection.query(&sql, deadline).await.map(drop)
}
