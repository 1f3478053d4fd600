//! Runs the diverged data as a standby that only the agent can reach.
//!
//! A standby writes no WAL and prunes nothing. This one has no upstream, no archive, and none of the member's configuration files except
//! `postgresql.auto.conf`, which cannot be left out. It loads no library, because their workers may connect to other hosts.

use std::time::Duration;

use primacy_model::{ControlState, Lsn, Process};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::config::files;
use crate::process::arguments::arguments;
use crate::process::command::{Output, Run};
use crate::process::isolation::{Override, PrivateDirectory};
use crate::process::start::CONTROL_MINIMUMS;
use crate::process::{postmaster, stale_lock};
use crate::sql::connection::{Connection, SessionOptions};
use crate::{
    CommandError, Conninfo, Credentials, Error, OperationLimit, Server, WalMarker, kill_now,
    postmaster_death,
};

/// The argument by which each agent distinguishes this server from the member's, also after a restart.
pub(crate) const ARGUMENT: &str = "cluster_name=salvage";
/// Maximum time for a clean shutdown. After a kill, the rewind needs a crash recovery.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two attempts to connect, and between two checks of the replay.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// SQLSTATE cannot_connect_now.
const STARTING: &str = "57P03";

/// The settings that `postgresql.auto.conf` must not change.
const OVERRIDES: &[Override] = &[
    (0, 99, ARGUMENT),
    (0, 99, "hot_standby=on"),
    (0, 99, "archive_mode=off"),
    (0, 99, "primary_conninfo="),
    (0, 99, "restore_command="),
    (0, 99, "archive_cleanup_command="),
    (0, 99, "recovery_target_timeline=current"),
    (0, 99, "recovery_target_action=pause"),
    (0, 99, "recovery_min_apply_delay=0"),
    (0, 15, "promote_trigger_file="),
    (0, 99, "max_standby_archive_delay=-1"),
    // pg_rewind needs the WAL back to the last checkpoint before the divergence.
    (0, 12, "wal_keep_segments=1000000000"),
    (13, 99, "wal_keep_size=1000000000"),
    (0, 99, "shared_preload_libraries="),
    (0, 99, "shared_buffers=64MB"),
    (0, 99, "log_min_error_statement=panic"),
];

/// The running server. Dropping the value kills it.
pub(super) struct PrivateServer {
    server: Server,
    /// Has the socket and the configuration files.
    directory: PrivateDirectory,
    pub(super) major: u32,
    task: AbortOnDropHandle<Result<Output, CommandError>>,
}

impl Server {
    /// Starts the server. It accepts connections later.
    pub(super) async fn start_private_server(
        &self,
        until: &OperationLimit,
    ) -> Result<PrivateServer, Error> {
        let (settings, deadline) = (self.settings(), until.deadline);
        let control = self.control_file(deadline).await?;
        let was_primary = control.data.state.is_a_primarys();
        if was_primary && control.data.state != ControlState::ShutDown {
            self.crash_recovery(until.clone()).await?;
        }
        let major = self.binaries_version(deadline).await?;
        let prepare = move |data_dir: &std::path::Path| {
            // The control file will be a standby's.
            if was_primary {
                WalMarker::FormerPrimary.set(data_dir)?;
            }
            let mode = files::data_file_mode(data_dir);
            files::write_if_changed(&data_dir.join("standby.signal"), "", mode)?;
            let directory = PrivateDirectory::new("pg-salvage-")
                .map_err(Error::file("create a directory in", std::env::temp_dir()))?;
            Ok((directory, stale_lock::in_pid_file(data_dir)))
        };
        let (directory, stale) = self
            .in_data_dir("preparing a start", deadline, prepare)
            .await?;
        let mut overrides = directory.settings(major, OVERRIDES);
        overrides.extend([
            format!("config_file={}", directory.empty_file().display()),
            format!("port={}", settings.port),
        ]);
        let minimum =
            |&(name, label): &(&str, &str)| Some(format!("{name}={}", control.fields.get(label)?));
        overrides.extend(CONTROL_MINIMUMS.iter().filter_map(minimum));
        // The output functions of an extension's types are in its library.
        let libraries = settings.parameters.get_key_value("dynamic_library_path");
        overrides.extend(libraries.map(|(name, path)| format!("{name}={path}")));
        // A crash recovery repeats the options of the last start, except those in this form.
        let mut run = Run::new(settings.binary("postgres"))
            .args(arguments(&settings, &[], None))
            .args(overrides.iter().flat_map(|it| ["-c", it]));
        if let Some(pid) = stale {
            run = run.env("PG_GRANDPARENT_PID", pid.to_string());
        }
        let run = run.c_locale().quiet();
        let limit = OperationLimit::deadline(deadline + 2 * STOP_TIMEOUT);
        Ok(PrivateServer {
            server: self.clone(),
            directory,
            major,
            task: AbortOnDropHandle::new(tokio::spawn(async move { run.output(&limit).await })),
        })
    }

    /// Stops the private server of this or a previous agent, if one runs.
    pub async fn stop_private_server(&self) -> Result<(), Error> {
        let Process::SingleUser(identity) = self.process(Instant::now() + STOP_TIMEOUT).await?
        else {
            return Ok(());
        };
        if !postmaster::has_argument(identity.pid, ARGUMENT) {
            return Ok(());
        }
        self.signal(identity, Signal::INT)?;
        if timeout(STOP_TIMEOUT, postmaster_death(identity))
            .await
            .is_err()
        {
            kill_now(identity)
                .map_err(Error::file("stop the server in", &self.settings().data_dir))?;
            let _ = timeout(STOP_TIMEOUT, postmaster_death(identity)).await;
        }
        Ok(())
    }
}

impl PrivateServer {
    /// Waits until the server has replayed the record at this position. Returns a session.
    pub(super) async fn replay(
        &mut self,
        last: Lsn,
        deadline: Instant,
    ) -> Result<Connection, Error> {
        let database = self.server.settings().database.clone();
        let sql = format!("SELECT pg_last_wal_replay_lsn() > '{last}'");
        while !self.task.is_finished() {
            if Instant::now() >= deadline {
                return Err(Error::deadline("the start of PostgreSQL"));
            }
            match self.connect(&database, deadline).await {
                Ok(session) if session.value(&sql, deadline).await?.as_deref() == Some("t") => {
                    return Ok(session);
                }
                Err(Error::Refused { code, problem, .. }) if code != STARTING => {
                    return Err(Error::NotPossible(problem));
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        let output = (&mut self.task).await;
        let detail = output
            .map_err(|it| Error::NotPossible(it.to_string()))??
            .tail();
        Err(Error::Exited { detail })
    }

    pub(super) async fn connect(
        &self,
        database: &str,
        deadline: Instant,
    ) -> Result<Connection, Error> {
        let settings = self.server.settings();
        let target = Conninfo::new(
            &self.directory.path().to_string_lossy(),
            settings.port,
            database,
        );
        let credentials = Credentials {
            username: settings.superuser.username.clone(),
            ..Credentials::default()
        };
        let target = target.with("sslmode", "disable");
        Connection::open_with(&target, &credentials, "Primacy", self.options(), deadline).await
    }

    pub(super) fn options(&self) -> SessionOptions {
        SessionOptions {
            major: self.major,
            superuser: true,
            statement_timeout: false,
            is_writable: true,
        }
    }

    pub(super) async fn stop(self) -> Result<(), Error> {
        let deadline = Instant::now() + STOP_TIMEOUT;
        // A postmaster that has just begun has no `postmaster.pid` yet.
        while !self.task.is_finished() && Instant::now() < deadline {
            self.server.stop_private_server().await?;
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}
