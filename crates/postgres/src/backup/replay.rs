//! Runs PostgreSQL on a restored copy, in isolation.
//!
//! The copy has the settings, subscriptions, and jobs of production. It must not archive, accept clients, or start background workers.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use itertools::Itertools;
use jiff::Timestamp;
use primacy_model::Lsn;
use rustix::process::{Pid, Signal, kill_process};

use super::copy::LOG;
use super::{ReplayEnd, RestorePlan, RestoredCopy, WalFile};
use crate::data::flush;
use crate::process::isolation::PrivateDirectory;
use crate::{Error, Settings, read_lossy};

/// The command line takes precedence over every file.
const ISOLATION: &[&str] = &[
    "port=5432",
    "unix_socket_group=",
    "archive_mode=off",
    "hot_standby=off",
    "max_worker_processes=0",
    "synchronous_standby_names=",
    "primary_conninfo=",
    "archive_cleanup_command=",
    "recovery_end_command=",
    "recovery_min_apply_delay=0",
    "autovacuum=off",
    "cluster_name=restore",
    // The running server needs the memory.
    "shared_buffers=256MB",
    // The log shows the progress and the result.
    "log_min_messages=warning",
    "log_error_verbosity=default",
    "log_line_prefix=",
    "log_checkpoints=off",
];

/// Minimum for `max_prepared_transactions`. Replay fails with too low a value, and the cluster may have raised it after the backup.
const MIN_PREPARED_TRANSACTIONS: u32 = 1000;

/// Maximum number of the log's errors in a message. The first ones name the cause.
const MAX_ERRORS: usize = 3;

/// A running postmaster. Dropping it stops the server at once.
pub struct Replay {
    postmaster: Child,
    data: PathBuf,
    /// Only its owner can reach the socket in it. The path of the copy may be too long for one.
    private: PrivateDirectory,
    log: BufReader<File>,
    /// Shows the agent that the copy is in use.
    _lock: File,
    lacks_target: bool,
    last_record: Option<Lsn>,
    errors: Vec<String>,
    /// The WAL file that is being replayed.
    pub file: Option<WalFile>,
    /// The time of the last replayed commit, once replay has ended.
    pub last_commit: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayState {
    Replaying,
    Promoted,
    Stopped,
}

impl Replay {
    pub fn start(
        copy: &RestoredCopy,
        plan: &RestorePlan,
        settings: &Settings,
    ) -> Result<Self, Error> {
        let start = || {
            let private = PrivateDirectory::new("primacy-")?;
            let log = copy.directory.join(LOG);
            // A backup lacks the configuration if that is outside the data directory.
            let files = [copy.data().join("postgresql.conf"), settings.config_file()];
            let config = files
                .into_iter()
                .find(|it| it.exists())
                .unwrap_or(private.empty_file());
            let paths = [("config_file", config), ("data_directory", copy.data())];
            let mut command = Command::new(settings.binary("postgres"));
            command
                .arg("-D")
                .arg(copy.data())
                .args(ISOLATION.iter().map(|it| format!("--{it}")));
            command.args(paths.map(|(name, path)| format!("--{name}={}", path.display())));
            command.args(
                private
                    .settings(plan.backup.major, &[])
                    .iter()
                    .map(|it| format!("--{it}")),
            );
            let prepared = setting(&command, "max_prepared_transactions")
                .unwrap_or(0)
                .max(MIN_PREPARED_TRANSACTIONS);
            command.arg(format!("--max_prepared_transactions={prepared}"));
            command.args(flush::recovery_arguments(
                &copy.data(),
                plan.backup.major,
                settings,
            ));
            let output = File::create(&log)?;
            command
                .current_dir("/")
                .process_group(0)
                .stdin(Stdio::null())
                .stdout(output.try_clone()?)
                .stderr(output);
            Ok(Replay {
                log: BufReader::new(File::open(log)?),
                _lock: copy.lock()?,
                postmaster: command.spawn()?,
                data: copy.data(),
                private,
                lacks_target: true,
                last_record: None,
                errors: Vec::new(),
                file: None,
                last_commit: None,
            })
        };
        start().map_err(Error::file("start PostgreSQL in", &copy.directory))
    }

    pub fn socket_directory(&self) -> &Path {
        self.private.path()
    }

    /// Returns where the WAL has ended, if that was before the target.
    pub fn early_end(&self) -> Option<ReplayEnd> {
        Some(ReplayEnd {
            last_record: self.last_record.filter(|_| self.lacks_target)?,
            last_commit: self.last_commit,
        })
    }

    /// Fails if replay has ended before the target.
    pub fn state(&mut self) -> Result<ReplayState, Error> {
        let exit = self
            .postmaster
            .try_wait()
            .map_err(Error::file("watch PostgreSQL in", &self.data))?;
        let lock = read_lossy(self.data.join("postmaster.pid")).unwrap_or_default();
        let is_promoted = lock.lines().nth(7).is_some_and(|it| it.trim() == "ready")
            && !self.data.join("recovery.signal").exists();
        self.read_log();
        match exit {
            None if !is_promoted => Ok(ReplayState::Replaying),
            None if !self.lacks_target => Ok(ReplayState::Promoted),
            Some(status) if status.success() && !self.lacks_target => Ok(ReplayState::Stopped),
            _ => Err(Error::NotPossible(format!(
                "replay has not reached its target: {}",
                self.errors.iter().unique().take(MAX_ERRORS).join("; ")
            ))),
        }
    }

    fn read_log(&mut self) {
        for line in (&mut self.log).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            let after = |text| line.split_once(text).map(|it| it.1.to_owned());
            self.lacks_target &= after("LOG:  recovery stopping ").is_none();
            self.last_commit = after("LOG:  last completed transaction was at log time ")
                .and_then(|it| it.parse().ok())
                .or(self.last_commit);
            self.last_record = after("LOG:  redo done at ")
                .and_then(|it| it.split(' ').next()?.parse().ok())
                .or(self.last_record);
            self.file = after("LOG:  restored log file \"")
                .and_then(|it| WalFile::parse(it.split_once('"')?.0))
                .or(self.file);
            self.errors.extend(
                ["ERROR: ", "FATAL:  ", "PANIC:  "]
                    .into_iter()
                    .find_map(after)
                    .map(|it| match it.contains(".history\" from archive") {
                        // The script of `RestoredCopy::aim` has stopped PostgreSQL 12. Later versions have this text.
                        true if self.last_record.is_some() && self.lacks_target => {
                            "recovery ended before configured recovery target was reached".into()
                        }
                        _ => it,
                    }),
            );
        }
    }

    /// Requests a clean shutdown.
    pub fn stop(&mut self) {
        self.signal(Signal::INT);
    }

    fn signal(&mut self, signal: Signal) {
        if let Ok(None) = self.postmaster.try_wait() {
            let _ = kill_process(Pid::from_child(&self.postmaster), signal);
        }
    }
}

/// Returns the value with which this server would start.
fn setting(server: &Command, name: &str) -> Option<u32> {
    let output = Command::new(server.get_program())
        .args(["-C", name])
        .args(server.get_args())
        .current_dir("/")
        .output()
        .ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok()
}

impl Drop for Replay {
    fn drop(&mut self) {
        self.signal(Signal::QUIT);
        let _ = self.postmaster.wait();
    }
}
