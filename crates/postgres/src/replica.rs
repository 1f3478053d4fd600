//! Creates a replica with pg_basebackup or a custom method.

mod checks;
mod method_archive;
pub(crate) mod places;

use std::path::PathBuf;
use std::time::Duration;

use primacy_model::ReplicaMethod;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

pub(crate) use self::places::linked_directories;
use crate::config::pgpass;
use crate::data::copy_marker;
use crate::data::transfer::{self, Transfer};
use crate::data::unfinished::Unfinished;
use crate::data::volumes::Volume;
use crate::process::command::Run;
use crate::sql::conninfo::Conninfo;
use crate::{CommandError, Error, OperationLimit, Server};

/// Attempts of pg_basebackup, and the time between them.
const ATTEMPTS: u32 = 2;
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum time to empty the data directory after a failure. The caller's deadline may have passed by then.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum time for operations on small files.
const FILES_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for the checks before a copy.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);

const NO_METHOD: &str = "no replica creation method can be used without a source";

/// Arguments of every custom method, unless it has `no_params`.
const OWN_ARGUMENTS: [&str; 4] = ["scope", "role", "datadir", "connstring"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackupProgress {
    pub done_bytes: u64,
    /// Estimate of all bytes; 0 when not known yet.
    pub total_bytes: u64,
}

#[derive(Clone, Debug, Default)]
pub struct ReplicaRequest {
    /// Host, port, and database of the source. With `None`, only methods with `no_leader` are tried.
    pub source: Option<Conninfo>,
    /// Use only `basebackup`, for a reinitialization from the leader.
    pub basebackup_only: bool,
    /// Receives the progress of pg_basebackup.
    pub progress: Option<watch::Sender<BackupProgress>>,
}

impl Server {
    /// Tries the configured methods until one fills the data directory, and returns its name. Restores the configuration files, but does
    /// not start the server.
    ///
    /// Checks the preconditions before it deletes anything. Unless a method has `keep_data`, the directory is wiped before the copy, and
    /// after a failed or cancelled one. Errors: [`Error::NotPossible`] if a process uses the directory, or if no method is usable.
    pub async fn create_replica(
        &self,
        request: ReplicaRequest,
        until: OperationLimit,
    ) -> Result<String, Error> {
        self.refuse_root()?;
        let kill = |data_dir: &std::path::Path| {
            let volume = Volume::of(data_dir);
            transfer::kill_leftovers(data_dir);
            Ok(volume)
        };
        let volume = self
            .in_data_dir(
                "ending an interrupted copy",
                Instant::now() + FILES_TIMEOUT,
                kill,
            )
            .await?;
        match self.keep_unarchived_wal(&until).await {
            Err(error) if matches!(error, Error::OnlyCopyOfWal(_)) || error.is_cancelled() => {
                return Err(error);
            }
            Err(error) => tracing::warn!("cannot look for WAL that waits for the archive: {error}"),
            Ok(()) => {}
        }
        self.keep_certificates(Instant::now() + FILES_TIMEOUT)
            .await?;
        let mut failure = Error::NotPossible(NO_METHOD.into());
        for method in self.methods(&request) {
            if request.source.is_none() && !method.no_leader {
                continue;
            }
            let attempt = async {
                let soon = until.deadline.min(Instant::now() + CHECK_TIMEOUT);
                self.check_method(&method, &request, soon).await?;
                if let Some(source) = &request.source {
                    self.select_programs_of_source(source, soon).await;
                }
                let places = match &request.source {
                    Some(source) if !method.keep_data => self.places(&method, source, soon).await?,
                    _ => Vec::new(),
                };
                self.check_volume(volume).await?;
                match method.name.as_str() {
                    "basebackup" => self.base_backup(&request, volume, places, &until).await,
                    _ => {
                        let source = request.source.as_ref();
                        self.custom_replica(&method, source, volume, places, &until)
                            .await
                    }
                }
            };
            let attempt = attempt.await;
            match attempt {
                Ok(()) => {
                    tracing::info!("replica has been created using {}", method.name);
                    let soon = Instant::now() + FILES_TIMEOUT;
                    // A method with `keep_data` has repaired any damage from an interrupted rewind.
                    self.mark_finished(Unfinished::Rewind, soon).await?;
                    self.restore_certificates(soon).await;
                    self.keep_method_archive(&method.name, soon).await?;
                    // The marker also covers these files. Another copy would not cure an error in them.
                    let restored = self.restore_backups(soon).await;
                    self.forget_places(soon).await.and(restored)?;
                    // A backup may have another version than the source. The start reports missing programs.
                    let _ = self.select_programs_of_data(soon).await;
                    return Ok(method.name);
                }
                Err(error) => {
                    tracing::error!("replica creation by {} failed: {error}", method.name);
                    failure = error;
                }
            }
            if until.cancel.is_cancelled() || Instant::now() >= until.deadline {
                break;
            }
        }
        Err(failure)
    }

    fn methods(&self, request: &ReplicaRequest) -> Vec<ReplicaMethod> {
        let settings = self.settings();
        if request.basebackup_only || settings.replica_methods.is_empty() {
            vec![ReplicaMethod {
                name: "basebackup".into(),
                ..ReplicaMethod::default()
            }]
        } else {
            settings.replica_methods.clone()
        }
    }

    async fn base_backup(
        &self,
        request: &ReplicaRequest,
        volume: Volume,
        places: Vec<PathBuf>,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let Some(source) = &request.source else {
            return Err(Error::NotPossible("pg_basebackup needs a source".into()));
        };
        let mut attempt = 1;
        loop {
            self.wipe_data_directory(until.deadline).await?;
            self.record_places(places.clone(), self.own_label(), until.deadline)
                .await?;
            let error = match self
                .run_base_backup(source, request.progress.as_ref(), until)
                .await
            {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            let over = until.cancel.is_cancelled() || Instant::now() >= until.deadline;
            // The next job may find another source.
            if over || error.is_deadline() || attempt == ATTEMPTS {
                self.check_volume(volume).await?;
                self.wipe_data_directory(Instant::now() + CLEANUP_TIMEOUT)
                    .await?;
                return Err(error);
            }
            attempt += 1;
            tracing::warn!("{error}; trying again");
            tokio::select! {
                () = until.cancel.cancelled() => {}
                () = sleep(RETRY_DELAY) => {}
            }
            self.check_volume(volume).await?;
        }
    }

    /// Returns the label by which the copy marker recognizes the base backup, unless the operator has configured another.
    fn own_label(&self) -> Option<&'static str> {
        let arguments = &self.settings().basebackup_options.arguments;
        let is_configured = arguments.iter().any(|it| it.starts_with("--la"));
        (!is_configured).then_some(copy_marker::LABEL)
    }

    async fn run_base_backup(
        &self,
        source: &Conninfo,
        progress: Option<&watch::Sender<BackupProgress>>,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let settings = self.settings();
        let major = self.binaries_version(until.deadline).await?;
        let compresses_here = |argument: &String| match argument.strip_prefix("--compress") {
            Some(rest) if rest.is_empty() || rest.starts_with('=') => {
                major < 15 || !rest.starts_with("=server")
            }
            _ => false,
        };
        let (refused, options): (Vec<_>, Vec<_>) = settings
            .basebackup_options
            .arguments
            .iter()
            .partition(|argument| compresses_here(argument));
        for problem in &settings.basebackup_options.problems {
            tracing::error!("{problem}");
        }
        if !refused.is_empty() {
            tracing::error!("compress option for basebackup is not allowed");
        }
        let dsn = crate::sql::host_order::silent_last(source)
            .await
            .with_keepalives()
            .with_credentials(&settings.replication)
            .for_version(major);
        let passwords = self.password_file(source, &settings.replication)?;
        let mut run = Run::new(settings.binary("pg_basebackup"))
            .arg(format!("--pgdata={}", settings.data_dir.display()))
            .args(["-X", "stream"])
            .arg(format!("--dbname={dsn}"))
            .args(self.own_label().map(|label| format!("--label={label}")))
            .args(&options)
            .logs_in_as(&settings.replication)
            .kerberos(&settings)
            .c_locale();
        if let Some(file) = &passwords {
            run = run.env("PGPASSFILE", file.path());
        }
        if let Some(progress) = progress {
            progress.send_replace(BackupProgress::default());
            if !options.iter().any(|argument| *argument == "--progress") {
                run = run.arg("--progress");
            }
            run = run.quiet().on_stderr_line(|line| {
                if let Some(seen) = parse_progress(line) {
                    progress.send_replace(seen);
                }
            });
        }
        self.copy_with(Transfer::BaseBackup, run, Some(source), until)
            .await
    }

    async fn copy_with(
        &self,
        kind: Transfer,
        run: Run<'_>,
        source: Option<&Conninfo>,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let program = run.program().to_owned();
        self.transfer(kind, run, source, until)
            .await?
            .success(program)?;
        Ok(())
    }

    async fn custom_replica(
        &self,
        method: &ReplicaMethod,
        source: Option<&Conninfo>,
        volume: Volume,
        places: Vec<PathBuf>,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let settings = self.settings();
        // `keep_data` also applies with `no_params`. Patroni ignores it in that case and wipes the data.
        if !method.keep_data {
            self.wipe_data_directory(until.deadline).await?;
            self.record_places(places, None, until.deadline).await?;
        } else if let Err(error) = self.record_change(until.deadline).await {
            tracing::warn!("if the agent ends during this copy, reinitialize the member: {error}");
        }
        let mut run = Run::words(&method.command)?.kerberos(&settings);
        for (name, value) in &method.arguments {
            if method.no_params || !OWN_ARGUMENTS.contains(&name.as_str()) {
                run = run.arg(format!("--{name}={value}"));
            }
        }
        let mut passwords = None;
        let mut connstring = String::new();
        if let Some(source) = source {
            let major = self.binaries_version(until.deadline).await?;
            let dsn = source
                .clone()
                .with_keepalives()
                .with_credentials(&settings.replication)
                .for_version(major);
            connstring = dsn.to_string();
            passwords = self.password_file(source, &settings.replication)?;
        }
        if !method.no_params {
            run = run
                .arg(format!("--scope={}", settings.scope))
                .arg("--role=replica")
                .arg(format!("--datadir={}", settings.data_dir.display()))
                .arg(format!("--connstring={connstring}"))
                .logs_in_as(&settings.replication);
        }
        if let Some(file) = &passwords {
            run = run.env("PGPASSFILE", file.path());
        }
        let result = self
            .copy_with(Transfer::CustomMethod, run, source, until)
            .await;
        if result.is_err() && !method.keep_data {
            self.check_volume(volume).await?;
            self.wipe_data_directory(Instant::now() + CLEANUP_TIMEOUT)
                .await?;
        }
        result?;
        self.flush_data(until.deadline).await
    }

    /// A password file for one command, next to the one for the walreceiver.
    pub(crate) fn password_file(
        &self,
        target: &Conninfo,
        credentials: &crate::Credentials,
    ) -> Result<Option<tempfile::NamedTempFile>, Error> {
        let settings = self.settings();
        let lines = pgpass::lines(target, credentials);
        if lines.is_empty() {
            return Ok(None);
        }
        let directory = settings
            .pgpass
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty());
        let directory = directory.unwrap_or(std::path::Path::new("."));
        std::fs::create_dir_all(directory).map_err(Error::file("create", directory))?;
        pgpass::temporary(directory, &lines)
            .map(Some)
            .map_err(Error::file("write", directory))
    }
}

/// `  23456/ 98765 kB (23%), 0/1 tablespace`
pub(crate) fn parse_progress(line: &str) -> Option<BackupProgress> {
    let (done, rest) = line.trim().split_once('/')?;
    let total = rest.trim_start().split_once(" kB")?.0;
    let bytes = |text: &str| text.trim().parse::<u64>().ok()?.checked_mul(1024);
    Some(BackupProgress {
        done_bytes: bytes(done)?,
        total_bytes: bytes(total)?,
    })
}

impl Error {
    pub fn is_cancelled(&self) -> bool {
        matches!(
            self,
            Error::Cancelled { .. } | Error::Command(CommandError::Cancelled { .. })
        )
    }

    pub fn is_deadline(&self) -> bool {
        matches!(
            self,
            Error::Deadline { .. } | Error::Command(CommandError::Deadline { .. })
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_lines() {
        let seen = parse_progress("    0/22789 kB (0%), 0/1 tablespace").unwrap();
        assert_eq!(
            seen,
            BackupProgress {
                done_bytes: 0,
                total_bytes: 22789 * 1024
            }
        );
        let seen = parse_progress("22799/22799 kB (100%), 1/1 tablespace").unwrap();
        assert_eq!(seen.done_bytes, 22799 * 1024);
        assert_eq!(
            parse_progress("pg_basebackup: waiting for checkpoint"),
            None
        );
        assert_eq!(parse_progress("  123 kB (100%), 1/1 tablespace"), None);
    }
}
