//! Runs pg_upgrade and the servers that no client may reach.
//!
//! These servers read the member's configuration, because extensions and the WAL format depend on it. They listen only on a Unix socket in a
//! private directory, archive nothing, and run no background worker. The servers that pg_upgrade starts leave its process group and outlive
//! it, so all processes carry an environment variable by which a later agent finds them.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::PostmasterIdentity;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::limited;
use super::reports::{Warnings, failure, warnings};
use crate::config::recovery::quote;
use crate::process::command::{Output, Run};
use crate::process::isolation::{Override, PrivateDirectory};
use crate::process::postmaster;
use crate::sql::connection::Connection;
use crate::{CommandError, Conninfo, Credentials, Error, OperationLimit, Server, Settings};

/// The environment variable whose value is the directory for which a process works.
const OWNER_VARIABLE: &str = "PRIMACY_UPGRADE_DIRECTORY";
/// The argument by which the agent distinguishes a scratch server from the member's server.
const SCRATCH_ARGUMENT: &str = "cluster_name=pg_upgrade";
/// Only a part of the socket's name. It is pg_upgrade's default.
const PORT: u16 = 50432;
/// Time between checks for the start or the end of a process. No member accepts writes meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time for the clean shutdown of a scratch server, which keeps the rows of unlogged tables. It has written little.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for killed processes to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum parallel jobs. Each uses a connection, and a small `max_connections` must suffice.
const MAX_JOBS: usize = 8;

/// The settings of all scratch servers.
const OVERRIDES: &[Override] = &[
    (0, 99, SCRATCH_ARGUMENT),
    // With `archive_mode=off`, the old server could recycle a segment that the archive needs after an undo.
    (0, 99, "archive_command="),
    (15, 99, "archive_library="),
    (0, 99, "synchronous_standby_names="),
    (0, 99, "max_worker_processes=0"),
    (0, 99, "max_logical_replication_workers=0"),
    (0, 99, "autovacuum=off"),
    (13, 99, "max_slot_wal_keep_size=-1"),
    (18, 99, "idle_replication_slot_timeout=0"),
    (0, 99, "shared_buffers=128MB"),
    (0, 99, "log_statement=none"),
    (0, 99, "log_min_duration_statement=-1"),
    (0, 99, "statement_timeout=0"),
    (0, 99, "idle_in_transaction_session_timeout=0"),
    (14, 99, "idle_session_timeout=0"),
    (17, 99, "transaction_timeout=0"),
    (0, 99, "default_transaction_read_only=off"),
];

/// The options of the sessions of PostgreSQL's programs. They take precedence over the settings of roles and databases.
pub(super) const SESSION_OPTIONS: &str = "-c statement_timeout=0 -c lock_timeout=0 -c default_transaction_read_only=off \
                                          -c synchronous_commit=local";

/// A data directory with the programs and the configuration for a scratch server.
pub(super) struct Cluster {
    pub(super) programs: Server,
    pub(super) major: u32,
    pub(super) directory: PathBuf,
    /// The content of the configuration file.
    pub(super) configuration: String,
    /// It is the member's real data. Any other cluster is flushed as a whole later, or never.
    pub(super) is_original: bool,
}

/// Returns a configuration that includes the files of the member's server.
pub(super) fn current_configuration(settings: &Settings) -> String {
    include("include", &settings.config_file()) + &configuration_tail(settings)
}

/// Returns the configuration that the agent would write for these settings, without writing to the member's files.
pub(super) fn future_configuration(settings: &Settings) -> String {
    let base = match &settings.custom_conf {
        Some(custom) => settings.config_dir.join(custom),
        None => settings.base_config_file(),
    };
    let mut text = include("include", &base);
    for (name, file) in [("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")] {
        text += &include(&format!("{name} ="), &settings.config_dir.join(file));
    }
    for (name, value) in &settings.parameters {
        text += &format!("{name} = {}\n", quote(value));
    }
    text + &configuration_tail(settings)
}

fn configuration_tail(settings: &Settings) -> String {
    let altered = settings.data_dir.join("postgresql.auto.conf");
    let mut text = include("include_if_exists", &altered);
    for (name, value) in &settings.command_line {
        text += &format!("{name} = {}\n", quote(value));
    }
    text
}

/// Returns a configuration line whose value is an absolute path.
fn include(keyword: &str, path: &Path) -> String {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
    format!("{keyword} {}\n", quote(&path.to_string_lossy()))
}

/// A private directory for the socket and the configuration files of scratch servers.
pub(super) struct Sandbox {
    directory: PrivateDirectory,
    owner: PathBuf,
    /// The role with OID 10, which pg_upgrade requires.
    user: String,
}

impl Sandbox {
    /// `owner` is the directory by which [`end_processes`] finds the processes.
    pub(super) fn new(owner: &Path, user: &str) -> Result<Self, Error> {
        Ok(Sandbox {
            directory: PrivateDirectory::new("pg-upgrade-")
                .map_err(Error::file("create a directory in", std::env::temp_dir()))?,
            owner: owner.to_owned(),
            user: user.to_owned(),
        })
    }

    /// Prepares a program that connects to the scratch server, whatever the agent's environment names.
    pub(super) fn run(&self, program: PathBuf) -> Run<'static> {
        Run::new(program)
            .without_libpq_variables()
            .env(OWNER_VARIABLE, &self.owner)
            .env("PGHOST", self.directory.path())
            .env("PGPORT", PORT.to_string())
            .env("PGUSER", &self.user)
            .env("PGOPTIONS", SESSION_OPTIONS)
            .current_dir(self.directory.path())
            .c_locale()
            .quiet()
    }

    /// Writes the configuration file, and returns the server's arguments. They need no quotes.
    fn arguments(&self, cluster: &Cluster) -> Result<Vec<String>, Error> {
        let place = self.directory.path().display();
        let file = format!("{place}/{}.conf", cluster.major);
        let text = cluster.configuration.clone() + &include("data_directory =", &cluster.directory);
        std::fs::write(&file, text).map_err(Error::file("write", &file))?;
        let mut settings = self.directory.settings(cluster.major, OVERRIDES);
        settings.extend([format!("config_file={file}"), format!("port={PORT}")]);
        if !cluster.is_original {
            settings.extend(["archive_mode=off", "fsync=off"].map(str::to_owned));
        }
        Ok(settings
            .into_iter()
            .flat_map(|it| ["-c".into(), it])
            .collect())
    }

    /// Starts a server, and waits until it accepts connections.
    pub(super) async fn start(
        &self,
        cluster: &Cluster,
        options: &[&str],
        until: &OperationLimit,
    ) -> Result<ScratchServer, Error> {
        let run = self.run(cluster.programs.settings().binary("postgres"));
        let run = run.arg("-D").arg(&cluster.directory).args(options);
        let (run, limit) = (run.args(self.arguments(cluster)?), until.clone());
        let server = ScratchServer {
            task: AbortOnDropHandle::new(tokio::spawn(async move { run.success(&limit).await })),
            directory: cluster.directory.clone(),
        };
        while !server.task.is_finished() {
            match self.connect("template1", until).await {
                Ok(_) => return Ok(server),
                // 57P03 is cannot_connect_now.
                Err(Error::Refused { code, problem, .. }) if code != "57P03" => {
                    return Err(Error::NotPossible(problem));
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
        let detail = server.exit().await?.tail();
        Err(Error::Exited { detail })
    }

    pub(super) async fn connect(
        &self,
        database: &str,
        until: &OperationLimit,
    ) -> Result<Connection, Error> {
        let target = Conninfo::new(&self.directory.path().to_string_lossy(), PORT, database);
        let credentials = Credentials {
            username: Some(self.user.clone()),
            ..Credentials::default()
        };
        let options = format!("{SESSION_OPTIONS} -c search_path=pg_catalog");
        Connection::connect(&target, &credentials, "Primacy", options, until.deadline).await
    }

    /// Runs `pg_upgrade --link`, and leaves no process behind. Its reports stay in the new directory.
    pub(super) async fn pg_upgrade(
        &self,
        old: &Cluster,
        new: &Cluster,
        until: &OperationLimit,
    ) -> Result<Warnings, Error> {
        let run = self
            .pg_upgrade_command(old, new)?
            .arg(format!("--old-port={PORT}"));
        self.finish(run, new, until).await
    }

    /// Runs pg_upgrade's checks on the member's server, which listens on `port`.
    pub(super) async fn check_live(
        &self,
        old: &Cluster,
        port: u16,
        new: &Cluster,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let mut run = self
            .pg_upgrade_command(old, new)?
            .args(["--check".into(), format!("--old-port={port}")]);
        if let Some(password) = &old.programs.settings().superuser.password {
            run = run.env("PGPASSWORD", password.expose());
        }
        self.finish(run, new, until).await.map(drop)
    }

    fn pg_upgrade_command(&self, old: &Cluster, new: &Cluster) -> Result<Run<'static>, Error> {
        let mut run = self.run(new.programs.settings().binary("pg_upgrade"));
        run = run.args([
            "--link",
            "--no-sync",
            "--retain",
            "--jobs",
            &jobs().to_string(),
        ]);
        run = run.arg(format!("--new-port={PORT}"));
        run = run.arg("--socketdir").arg(self.directory.path());
        for (age, cluster) in [("old", old), ("new", new)] {
            let programs = program_directory(&cluster.programs.settings())?;
            run = run.arg(format!("--{age}-bindir")).arg(programs);
            run = run.arg(format!("--{age}-datadir")).arg(&cluster.directory);
            run = run.arg(format!(
                "--{age}-options={}",
                self.arguments(cluster)?.join(" ")
            ));
        }
        Ok(run)
    }

    async fn finish(
        &self,
        run: Run<'static>,
        new: &Cluster,
        until: &OperationLimit,
    ) -> Result<Warnings, Error> {
        // `Run` would kill a starting server together with pg_upgrade, and crash recovery empties unlogged tables.
        let later = OperationLimit::deadline(until.deadline + SHUTDOWN_TIMEOUT + KILL_TIMEOUT);
        let mut running = Box::pin(run.output(&later));
        let output = limited("pg_upgrade", until, async { Ok((&mut running).await?) }).await;
        if let Some(output) = output.as_ref().ok().filter(|it| it.status.success()) {
            return Ok(warnings(output, &new.directory));
        }
        end_processes(&self.owner).await?;
        Err(failure(&output?, &new.directory))
    }
}

/// A running scratch server. Dropping the value kills it.
pub(super) struct ScratchServer {
    task: AbortOnDropHandle<Result<Output, CommandError>>,
    directory: PathBuf,
}

impl ScratchServer {
    /// Shuts the server down cleanly.
    pub(super) async fn stop(self) -> Result<(), Error> {
        let found = postmaster::find(&self.directory, None);
        let found = found.map_err(Error::file("find the server in", &self.directory))?;
        if let primacy_model::Process::SingleUser(identity) = found {
            postmaster::signal(identity, Signal::INT)
                .map_err(Error::file("stop the server in", &self.directory))?;
        }
        self.exit().await.map(drop)
    }

    async fn exit(self) -> Result<Output, Error> {
        let result = self.task.await;
        Ok(result.map_err(|error| Error::NotPossible(error.to_string()))??)
    }
}

pub(super) fn jobs() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_JOBS))
}

fn program_directory(settings: &Settings) -> Result<PathBuf, Error> {
    let directory = settings.bin_dir.clone();
    let directory = directory.or_else(|| super::programs::directory_in_path(settings));
    let directory = directory.and_then(|directory| std::path::absolute(directory).ok());
    directory.ok_or_else(|| Error::Configuration("set postgresql.bin_dir".into()))
}

/// Returns whether a postmaster is a scratch server. It holds its data directory, but the agent must not adopt it.
pub(crate) fn is_scratch_server(pid: i32) -> bool {
    postmaster::has_argument(pid, SCRATCH_ARGUMENT)
}

/// Kills the programs that work for a directory, and shuts their servers down.
pub(super) async fn end_processes(owner: &Path) -> Result<(), Error> {
    let began = Instant::now();
    loop {
        let owner = owner.to_owned();
        let is_late = began.elapsed() > SHUTDOWN_TIMEOUT;
        let signal = tokio::task::spawn_blocking(move || signal_processes(&owner, is_late));
        let limit = began + SHUTDOWN_TIMEOUT + KILL_TIMEOUT;
        match tokio::time::timeout_at(limit, signal).await {
            Ok(Ok(0)) => return Ok(()),
            Ok(_) if Instant::now() < limit => sleep(POLL_INTERVAL * 5).await,
            _ => return Err(Error::deadline("the stop of pg_upgrade and its servers")),
        }
    }
}

/// Signals the processes that work for a directory, and returns their number.
fn signal_processes(owner: &Path, kills_servers: bool) -> usize {
    let mut count = 0;
    for process in procfs::process::all_processes()
        .into_iter()
        .flatten()
        .flatten()
    {
        let environment = process.environ().unwrap_or_default();
        let named = environment.get(OsStr::new(OWNER_VARIABLE));
        let start_ticks = postmaster::start_ticks(process.pid);
        let Some(start_ticks) = start_ticks.filter(|_| named.is_some_and(|it| it == owner)) else {
            continue;
        };
        let pid = process.pid;
        let identity = PostmasterIdentity { pid, start_ticks };
        count += 1;
        // The next round repeats a signal that failed. A postmaster ends its children itself.
        let _ = match (is_scratch_server(pid), postmaster::is_postgres(pid)) {
            (true, _) if kills_servers => postmaster::kill_now(identity),
            (true, _) => postmaster::signal(identity, Signal::INT).map(drop),
            (false, true) if !kills_servers => Ok(()),
            (false, _) => postmaster::signal(identity, Signal::KILL).map(drop),
        };
    }
    count
}
