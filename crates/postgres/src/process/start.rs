//! Starting the postmaster.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use indexmap::IndexMap;
use itertools::Itertools;
use primacy_model::{ControlState, Lsn, PostmasterIdentity, Process, Readiness, Timeline};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdin, Command};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::config::files;
use crate::config::recovery::RecoveryTarget;
use crate::config::working_settings::set_start_error;
use crate::data::backup_label::is_backup;
use crate::data::control::ControlFile;
use crate::data::read_only;
use crate::data::unfinished::Unfinished;
use crate::data::wal_marker::WalMarker;
use crate::process::arguments::{RaisedParameter, arguments, config_file_argument};
use crate::process::command::{Run, is_withheld};
use crate::process::postmaster;
use crate::process::postmaster::ListenAddresses;
use crate::process::server_log::StartLog;
use crate::settings::Settings;
use crate::sql::session;
use crate::{Error, OperationLimit, Server, read_lossy};

/// Time between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum total time to write the files, read the control file, and spawn the postmaster.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for one readiness check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Parameters that a standby must not have lower than its primary had, with their names in the control
/// file.
pub(crate) const CONTROL_MINIMUMS: &[(&str, &str)] = &[
    ("max_connections", "max_connections setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_worker_processes", "max_worker_processes setting"),
];

/// The script that starts the postmaster in the background, prints its PID, and exits. The postmaster is therefore not the agent's child:
/// it outlives the agent, which need not reap it. PostgreSQL installs its own handlers for the signals that background commands ignore. The
/// process waits for a line on standard input, so that its PID can be registered first. If the agent exits before, it never starts.
const SPAWN: &str = r#"exec 3<&0
{ read -r line <&3 && exec "$@" </dev/null 3<&-; } >&2 & echo $!"#;

#[derive(Clone, Debug, Default)]
pub struct StartRequest {
    /// Start as a standby of this target. With `None`, the server starts as a primary unless the data directory has a signal file.
    pub recovery: Option<RecoveryTarget>,
    /// The timeline of the cluster's primary. A standby follows no later one.
    pub leader_timeline: Option<Timeline>,
    /// A position that the last primary has reached. A standby follows no later timeline that lacks it.
    pub last_position: Option<(Timeline, Lsn)>,
    /// If the data is a restore, recover it up to its target instead of making it a standby.
    pub keeps_restore: bool,
    /// Maximum time to become ready before the start fails. `None` waits for `pg_ctl_timeout` and then reports `StillStarting`.
    pub timeout: Option<Duration>,
    /// Cancels the wait, and also the start if the postmaster has not been spawned yet. For a standby without `timeout`, a cancelled
    /// wait reports `StillStarting`.
    pub cancel: CancellationToken,
    /// Receives the identity of the process before it executes `postgres`.
    pub spawned: Option<UnboundedSender<Spawning>>,
}

/// The process that is about to become the postmaster.
#[derive(Debug)]
pub struct Spawning {
    pub identity: PostmasterIdentity,
    /// Lets the process continue. Dropping the sender makes the start fail.
    pub begin: oneshot::Sender<()>,
}

/// A running postmaster.
#[derive(Clone, Debug)]
pub struct Started {
    pub identity: PostmasterIdentity,
    pub state: StartedState,
    /// Parameters raised to what the control file demands of a standby: each is a reason for a pending
    /// restart.
    pub raised: Vec<RaisedParameter>,
}

/// How far a start got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartedState {
    /// Accepts connections.
    Ready,
    /// Running, but not accepting connections yet, for example during a long recovery.
    StillStarting,
}

/// The program that has last started a server in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Starter {
    /// Primacy or Patroni, with this `scope`.
    Agent(String),
    /// For example pg_upgrade, a script that restores a backup, or the distribution's service.
    OtherProgram,
    /// Backup tools omit the file that records it.
    Unknown,
}

impl Server {
    /// Writes the files, starts the postmaster in a session of its own, waits until it is ready. A
    /// server that runs already is only waited for.
    ///
    /// Errors: [`Error::Exited`] with the end of its log, [`Error::NotReady`] when a timeout was given.
    /// Cancel safety: dropping the future leaves a started server running.
    pub async fn start(&self, request: StartRequest) -> Result<Started, Error> {
        let prepare = Instant::now() + PREPARE_TIMEOUT;
        self.refuse_root()?;
        self.close_session(prepare).await;
        let identity = match self.process(prepare).await? {
            Process::Running(identity) => identity,
            Process::Dying(identity) => {
                return Err(Error::NotPossible(format!(
                    "postmaster {} was killed, and has not exited yet",
                    identity.pid
                )));
            }
            Process::SingleUser(identity) => {
                return Err(Error::NotPossible(format!(
                    "a single-user backend (process {}) holds the data directory",
                    identity.pid
                )));
            }
            Process::Absent => return self.start_stopped(&request).await,
        };
        let state = self
            .wait_ready(identity, self.ready_deadline(&request), &request)
            .await?;
        Ok(Started {
            identity,
            state,
            raised: Vec::new(),
        })
    }

    /// Starts the server with its configuration, or with the settings of its last start if PostgreSQL refuses the new ones.
    async fn start_stopped(&self, request: &StartRequest) -> Result<Started, Error> {
        set_start_error(None);
        let request = &StartRequest {
            recovery: self.recovery_for(request).await?,
            ..request.clone()
        };
        if matches!(&request.recovery, Some(target) if target.primary.is_some()) {
            self.keep_wal_before_following(&request.cancel).await?;
        }
        let error = match self.launch(request, &[]).await {
            Ok(started) => return Ok(started),
            Err(error) => error,
        };
        set_start_error(Some(error.to_string()));
        let deadline = Instant::now() + PREPARE_TIMEOUT;
        let log = self.memory(|memory| memory.start_log.clone());
        let Some((postmaster, _)) = log else {
            return Err(error);
        };
        let may_repeat = matches!(error, Error::Exited { .. })
            && !request.cancel.is_cancelled()
            && self.exited_by_itself(postmaster, deadline).await
            && !self.has_failed_in_crash_recovery(request, deadline).await;
        let older = match may_repeat {
            true => self.changed_since_last_start(deadline).await,
            false => Vec::new(),
        };
        if older.is_empty() {
            return Err(error);
        }
        let names = older
            .iter()
            .map(|older| {
                format!(
                    "{} = {} instead of {}",
                    older.name, older.control, older.configured
                )
            })
            .join(", ");
        tracing::error!(
            "PostgreSQL cannot start with its configuration. {error}. It is started with the settings of its last start: {names}"
        );
        match self.launch(request, &older).await {
            Ok(started) => Ok(started),
            Err(second) => {
                tracing::error!("PostgreSQL cannot start with its last settings either: {second}");
                Err(error)
            }
        }
    }

    /// Returns whether a primary got as far as crash recovery, so that its settings are an unlikely cause of the failure. Comparing
    /// them runs a program for each, which would delay the failover by seconds. The member's next start compares them.
    async fn has_failed_in_crash_recovery(
        &self,
        request: &StartRequest,
        deadline: Instant,
    ) -> bool {
        // The checkpoint at the end of a recovery has the second state.
        let states = [ControlState::InCrashRecovery, ControlState::ShuttingDown];
        request.recovery.is_none()
            && request.timeout.is_some()
            && (self.control_file(deadline).await).is_ok_and(|it| states.contains(&it.data.state))
    }

    /// Returns what the server follows. A restore follows nothing, and keeps its own recovery settings.
    async fn recovery_for(&self, request: &StartRequest) -> Result<Option<RecoveryTarget>, Error> {
        let Some(target) = &request.recovery else {
            return Ok(None);
        };
        let deadline = Instant::now() + PREPARE_TIMEOUT;
        if request.keeps_restore && self.adopt_restore(None, deadline).await? {
            return Ok(None);
        }
        self.memory(|memory| memory.restore = None);
        let target = &self.with_method_archive(target, deadline).await?;
        self.choose_timeline(target, request, deadline).await?;
        Ok(Some(self.as_started(target)))
    }

    /// Starts the server. These parameters have older values than configured.
    async fn launch(
        &self,
        request: &StartRequest,
        older: &[RaisedParameter],
    ) -> Result<Started, Error> {
        let prepare = Instant::now() + PREPARE_TIMEOUT;
        self.check(prepare).await?;
        let raised = self
            .prepare(request.recovery.as_ref(), older, prepare)
            .await?;
        if request.cancel.is_cancelled() {
            return Err(Error::Cancelled {
                what: "the start of PostgreSQL".into(),
            });
        }
        let (identity, gate) = self.spawn(&raised, prepare).await?;
        self.record_process(Process::Running(identity), listens_with(older).as_ref());
        self.begin(identity, gate, request, prepare).await?;
        let state = self
            .wait_ready(identity, self.ready_deadline(request), request)
            .await?;
        Ok(Started {
            identity,
            state,
            raised,
        })
    }

    pub async fn last_starter(&self, deadline: Instant) -> Starter {
        let data_dir = self.settings().data_dir.clone();
        let read = self.disk("reading postmaster.opts", deadline, move || {
            Ok(last_command_line(&data_dir))
        });
        let words = read.await.ok().flatten().unwrap_or_default();
        // An agent's private servers have a name too, as the value of `-c`.
        match words.iter().find(|it| it.contains("cluster_name=")) {
            None if !words.is_empty() => Starter::OtherProgram,
            name => name
                .and_then(|it| it.strip_prefix("--cluster_name="))
                .map_or(Starter::Unknown, |scope| Starter::Agent(scope.into())),
        }
    }

    fn ready_deadline(&self, request: &StartRequest) -> Instant {
        let limit = request.timeout.unwrap_or(self.settings().pg_ctl_timeout);
        Instant::now() + limit
    }

    async fn wait_ready(
        &self,
        identity: PostmasterIdentity,
        deadline: Instant,
        request: &StartRequest,
    ) -> Result<StartedState, Error> {
        let settings = self.settings();
        loop {
            if !postmaster::is_alive(identity) {
                return Err(self.exited(identity).await);
            }
            let probe = deadline.min(Instant::now() + PROBE_TIMEOUT);
            if !self.has_announced_refusal(probe).await
                && session::readiness(&settings, probe).await == Readiness::Accepting
                && postmaster::is_alive(identity)
            {
                self.memory(|memory| memory.start_log = None);
                self.save_working_configuration().await;
                return Ok(StartedState::Ready);
            }
            if Instant::now() >= deadline {
                return match request.timeout {
                    Some(_) => Err(Error::NotReady {
                        detail: self.last_lines(identity, false).await,
                    }),
                    None => Ok(StartedState::StillStarting),
                };
            }
            tokio::select! {
                () = request.cancel.cancelled() => {
                    if request.recovery.is_some() && request.timeout.is_none() {
                        return Ok(StartedState::StillStarting);
                    }
                    return Err(Error::Cancelled { what: "waiting for PostgreSQL to start".into() });
                }
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Saves the configuration of a successful start for later restoration. Failures are only logged.
    async fn save_working_configuration(&self) {
        if self.memory(|memory| memory.bootstrap.is_some()) {
            return;
        }
        if let Err(error) = self.save_backups(Instant::now() + PREPARE_TIMEOUT).await {
            tracing::warn!("the configuration files were not backed up: {error}");
        }
        // The copy marker still exists if a method with `keep_data` has failed before it changed the data.
        if let Err(error) = self.forget_places(Instant::now() + PREPARE_TIMEOUT).await {
            tracing::warn!("{error}");
        }
        self.remember_working_settings(Instant::now() + PROBE_TIMEOUT)
            .await;
    }

    /// Writes the configuration and signal files and creates directories. Returns the parameters whose values were overridden.
    async fn prepare(
        &self,
        target: Option<&RecoveryTarget>,
        older: &[RaisedParameter],
        deadline: Instant,
    ) -> Result<Vec<RaisedParameter>, Error> {
        self.kill_leftovers(deadline).await?;
        // They are from a rewind or a clone that has not taken place, and would be outdated by the next one.
        self.memory(|memory| memory.certificates.clear());
        let settings = self.settings();
        let data_dir = settings.data_dir.clone();
        let standby = target.is_some();
        let signal = self
            .disk("writing the signal file", deadline, move || {
                Unfinished::Rewind.unmark_if_outdated(&data_dir)?;
                let standby_signal = data_dir.join("standby.signal");
                let recovery_signal = data_dir.join("recovery.signal");
                let was_left = read_only::is_left(&data_dir);
                if !standby && was_left {
                    files::remove(&standby_signal)?;
                }
                if standby {
                    let mode = files::data_file_mode(&data_dir);
                    if was_left || !standby_signal.exists() {
                        files::write_if_changed(&standby_signal, "", mode)?;
                    }
                    files::remove(&recovery_signal)?;
                }
                Ok(standby_signal.exists() || recovery_signal.exists())
            })
            .await?;
        let mut raised = older.to_vec();
        if signal {
            self.uncover_wal(true, deadline).await?;
            let control = self.control_file(deadline).await?;
            for parameter in self::raised(&settings, older, &control) {
                raised.retain(|older| older.name != parameter.name);
                raised.push(parameter);
            }
            let data_dir = settings.data_dir.clone();
            let was_primary = standby && control.data.state.is_a_primarys();
            self.disk("marking a former primary", deadline, move || {
                // A base backup has the control file of its source, but is not a former primary.
                match was_primary && !is_backup(&data_dir) {
                    true => WalMarker::FormerPrimary.set(&data_dir),
                    false => Ok(()),
                }
            })
            .await?;
        }
        let mut plan = self.file_plan(target, deadline).await?;
        for parameter in &raised {
            plan.overrides
                .insert(parameter.name.clone(), Some(parameter.control.clone()));
        }
        self.disk("making directories", deadline, move || {
            make_directories(&settings)
        })
        .await?;
        self.write_plan(plan, deadline).await?;
        self.refuse_other_directory(deadline).await?;
        Ok(raised)
    }

    /// Fails if this member's newest data is in another directory, which PostgreSQL's own files name.
    ///
    /// Patroni and earlier releases started PostgreSQL there, although `postgresql.data_dir` names this one. A start on this
    /// directory would lose everything that was written since it was copied. A server that still runs there is stopped: no
    /// agent manages it, so it would stay a primary after another member was promoted.
    async fn refuse_other_directory(&self, deadline: Instant) -> Result<(), Error> {
        let settings = self.settings();
        let named = Run::new(settings.binary("postgres"))
            .arg("-D")
            .arg(&settings.data_dir)
            .arg(config_file_argument(&settings))
            .args(["-C", "data_directory"])
            .quiet()
            .success(&OperationLimit::deadline(deadline))
            .await;
        // The start itself reports files that PostgreSQL cannot read.
        let Ok(named) = named else { return Ok(()) };
        let other = PathBuf::from(named.stdout.trim_end_matches('\n'));
        let (here, there) = (settings.data_dir.clone(), other.clone());
        let running = self
            .disk(
                "looking at the data directory in PostgreSQL's files",
                deadline,
                move || {
                    let is_here = |path: &Path| {
                        here.canonicalize()
                            .is_ok_and(|here| path.canonicalize().is_ok_and(|path| path == here))
                    };
                    if is_here(&there) || !started_for(&there).is_some_and(|path| is_here(&path)) {
                        return Ok(None);
                    }
                    let process = postmaster::find(&there, None);
                    process
                        .map(Some)
                        .map_err(Error::file("read", there.join("postmaster.pid")))
                },
            )
            .await?;
        let Some(process) = running else {
            return Ok(());
        };
        if let Some(identity) = process.postmaster() {
            tracing::warn!(
                "stopping PostgreSQL (process {}): it uses {} instead of postgresql.data_dir",
                identity.pid,
                other.display()
            );
            self.signal(identity, Signal::INT)?;
            if timeout_at(deadline, postmaster::postmaster_death(identity))
                .await
                .is_err()
            {
                postmaster::kill_now(identity)
                    .map_err(Error::file("stop the server on", &other))?;
            }
        }
        let position = |control: ControlFile| {
            let data = control.data;
            (
                data.system_identifier,
                data.checkpoint_timeline,
                data.checkpoint_lsn,
            )
        };
        let here = position(self.control_file(deadline).await?);
        let there = self.control_file_in(&other, deadline).await.map(position);
        match there {
            Ok(there) if there.0 == here.0 && (there.1, there.2) > (here.1, here.2) => {
                Err(Error::NotPossible(format!(
                    "{} has newer data than {}: PostgreSQL ran there, because its configuration files set \
                     data_directory. Set postgresql.data_dir to {0}, or copy the data again while the agent is stopped",
                    other.display(),
                    settings.data_dir.display()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Lets the postmaster start after the caller has registered it with the fence.
    async fn begin(
        &self,
        identity: PostmasterIdentity,
        mut gate: ChildStdin,
        request: &StartRequest,
        deadline: Instant,
    ) -> Result<(), Error> {
        if let Some(sender) = &request.spawned {
            let (begin, registered) = oneshot::channel();
            let _ = sender.send(Spawning { identity, begin });
            let registered = timeout_at(deadline, registered).await;
            registered
                .map_err(|_| Error::deadline("the start of PostgreSQL"))?
                .map_err(|_| {
                    Error::NotPossible("cannot register the postmaster with the fence".into())
                })?;
        }
        if request.cancel.is_cancelled() {
            return Err(Error::Cancelled {
                what: "the start of PostgreSQL".into(),
            });
        }
        if gate.write_all(b"\n").await.is_err() {
            return Err(self.exited(identity).await);
        }
        Ok(())
    }

    async fn spawn(
        &self,
        raised: &[RaisedParameter],
        deadline: Instant,
    ) -> Result<(PostmasterIdentity, ChildStdin), Error> {
        let settings = self.settings();
        let bootstrap = self.memory(|memory| memory.bootstrap);
        let arguments = arguments(&settings, raised, bootstrap);
        let data_dir = settings.data_dir.clone();
        let file = settings.server_log.clone();
        let older_port = listens_with(raised).and_then(|listens| listens.port);
        let stale = self
            .stale_pid(older_port.unwrap_or(settings.port), deadline)
            .await?;
        let (log, stderr) = self
            .disk("opening PostgreSQL's log", deadline, move || {
                StartLog::open(&data_dir, file.as_deref())
            })
            .await?;

        let mut command = Command::new("setsid");
        command.args(["sh", "-c", SPAWN, "sh"]);
        command.arg(settings.binary("postgres")).args(arguments);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr);
        filter_environment(std::env::vars_os(), &mut command);
        if let Some(pid) = stale {
            command.env("PG_GRANDPARENT_PID", pid.to_string());
        }
        let failed = |source| {
            Error::from(crate::CommandError::Spawn {
                program: settings.binary("postgres"),
                source,
            })
        };
        let mut shell = timeout_at(deadline, crate::process::command::spawn(command))
            .await
            .map_err(|_| Error::deadline("spawning the postmaster"))?
            .map_err(failed)?;
        let gate = shell.stdin.take().ok_or_else(|| {
            Error::NotPossible("the shell that starts PostgreSQL has no input".into())
        })?;
        let mut text = String::new();
        let answer = async {
            if let Some(stdout) = &mut shell.stdout {
                stdout.read_to_string(&mut text).await?;
            }
            shell.wait().await
        };
        timeout_at(deadline, answer)
            .await
            .map_err(|_| Error::deadline("spawning the postmaster"))?
            .map_err(failed)?;
        let pid: i32 = text.trim().parse().map_err(|_| {
            Error::NotPossible(format!(
                "the shell that starts PostgreSQL printed {text:?}, not a process id"
            ))
        })?;
        tracing::info!("postmaster pid={pid}");
        // The process waits on `gate`. If it has exited anyway, it gets an identity that matches no live process.
        let start_ticks = postmaster::start_ticks(pid).unwrap_or_default();
        let identity = PostmasterIdentity { pid, start_ticks };
        self.memory(|memory| memory.start_log = Some((identity, log)));
        match postmaster::is_alive(identity) {
            true => Ok((identity, gate)),
            false => Err(self.exited(identity).await),
        }
    }

    async fn exited(&self, identity: PostmasterIdentity) -> Error {
        Error::Exited {
            detail: self.last_lines(identity, true).await,
        }
    }

    /// Returns the last lines that a server has logged since its start, if this agent has started it.
    async fn last_lines(&self, identity: PostmasterIdentity, has_ended: bool) -> String {
        let log = self.memory(|memory| memory.start_log.clone());
        let lines = match log.filter(|(started, _)| *started == identity) {
            Some((_, log)) => log.last_lines(has_ended).await,
            None => None,
        };
        lines.unwrap_or_else(|| "see its log for the reason".into())
    }
}

/// Returns whether an environment variable is meant only for the agent.
fn is_agents_own(name: &str) -> bool {
    name.starts_with("PATRONI_") || name.starts_with("KUBERNETES_")
}

/// Filters the agent's environment for the postmaster.
fn filter_environment(
    environment: impl Iterator<Item = (OsString, OsString)>,
    command: &mut Command,
) {
    for (name, value) in environment {
        if is_agents_own(&name.to_string_lossy()) || is_withheld(&name, &value) {
            command.env_remove(&name);
        }
        if name == "PG_MALLOC_ARENA_MAX" {
            command.env_remove(&name).env("MALLOC_ARENA_MAX", value);
        }
    }
}

/// Where a server listens that starts with older settings than configured.
fn listens_with(older: &[RaisedParameter]) -> Option<ListenAddresses> {
    let value = |name: &str| {
        let parameter = older.iter().find(|parameter| parameter.name == name)?;
        Some(parameter.control.clone())
    };
    let directories = value("unix_socket_directories");
    let directory = directories.and_then(|all| all.split(',').next().map(|one| one.trim().into()));
    let listens = ListenAddresses {
        port: value("port").and_then(|port| port.parse().ok()),
        socket_directory: directory,
        addresses: value("listen_addresses"),
        all: true,
    };
    (!older.is_empty()).then_some(listens)
}

/// The data directory in the command line of the server that ran last in this directory.
fn started_for(data_dir: &Path) -> Option<PathBuf> {
    let words = last_command_line(data_dir)?;
    let option = words.iter().position(|word| word == "-D")?;
    words.get(option + 1).map(PathBuf::from)
}

fn last_command_line(data_dir: &Path) -> Option<Vec<String>> {
    let text = read_lossy(data_dir.join("postmaster.opts")).ok()?;
    shell_words::split(text.trim()).ok()
}

/// Returns the parameters for which the control file requires a higher value.
fn raised(
    settings: &Settings,
    older: &[RaisedParameter],
    control: &ControlFile,
) -> Vec<RaisedParameter> {
    let command_line: IndexMap<_, _> = settings
        .command_line
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let mut raised = Vec::new();
    for (name, label) in CONTROL_MINIMUMS {
        let configured = command_line
            .get(name)
            .copied()
            .or_else(|| settings.parameters.get(*name).map(String::as_str));
        let Some(configured) = configured else {
            continue;
        };
        let Some(control) = control.fields.get(*label) else {
            tracing::warn!("pg_controldata shows no {label}; {name} stays as configured");
            continue;
        };
        let number = |text: &str| text.trim().parse::<i64>().ok();
        let older = older.iter().find(|parameter| parameter.name == *name);
        let value = older.map_or(configured, |older| &older.control);
        if number(control) > number(value) {
            raised.push(RaisedParameter {
                name: (*name).into(),
                control: control.clone(),
                configured: configured.into(),
            });
        }
    }
    raised
}

/// Creates the directories that the server writes to, and checks that they are writable.
fn make_directories(settings: &Settings) -> Result<(), Error> {
    let listed = |name: &str| {
        settings
            .parameters
            .get(name)
            .map(String::as_str)
            .unwrap_or_default()
    };
    let sockets = listed("unix_socket_directories").split(',').map(str::trim);
    let mut directories: Vec<PathBuf> = sockets
        .chain([listed("stats_temp_directory").trim()])
        // Linux sockets in the abstract namespace begin with @ and have no directory.
        .filter(|path| !path.is_empty() && !path.starts_with('@'))
        .map(|path| settings.data_dir.join(path))
        .collect();
    if settings.krbsrvname.is_none() && settings.replication.password.is_some() {
        directories.extend(
            settings
                .pgpass
                .parent()
                .filter(|p| !p.as_os_str().is_empty())
                .map(Path::to_path_buf),
        );
    }
    for directory in directories {
        std::fs::create_dir_all(&directory).map_err(Error::file("create", &directory))?;
        rustix::fs::access(&directory, rustix::fs::Access::WRITE_OK)
            .map_err(|error| Error::file("write into", &directory)(error.into()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::control::parse_controldata;
    use crate::server::BootstrapFiles;
    use crate::settings::LocalAddress;

    fn settings() -> Settings {
        let mut settings = Settings::new("pg1", "batman", "/data");
        settings.command_line = [
            ("max_connections", "100"),
            ("hot_standby", "on"),
            ("max_wal_senders", "10"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .to_vec();
        settings
            .parameters
            .insert("max_worker_processes".into(), "8".into());
        settings
    }

    #[test]
    fn the_postmaster_gets_the_agents_environment_without_what_is_the_agents_own() {
        let agents = [
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_SITE", "east"),
            ("KUBERNETES_SERVICE_HOST", "10.0.0.1"),
            ("NOTIFY_SOCKET", "/run/systemd/notify"),
            ("PG_MALLOC_ARENA_MAX", "2"),
            ("PGTZ", "UTC"),
            ("MY_PATRONI_SCOPE", "demo"),
        ];
        let mut command = Command::new("postgres");
        let words = |(name, value): (&str, &str)| (name.into(), value.into());
        filter_environment(agents.into_iter().map(words), &mut command);
        // Everything that is not named here is inherited.
        let mut changed: Vec<_> = command
            .as_std()
            .get_envs()
            .map(|(name, value)| (name.to_str().unwrap(), value.map(|v| v.to_str().unwrap())))
            .collect();
        changed.sort_unstable();
        assert_eq!(
            changed,
            [
                ("KUBERNETES_SERVICE_HOST", None),
                ("MALLOC_ARENA_MAX", Some("2")),
                ("NOTIFY_SOCKET", None),
                ("PATRONI_SCOPE", None),
                ("PATRONI_SITE", None),
                ("PG_MALLOC_ARENA_MAX", None),
            ]
        );
    }

    #[test]
    fn a_standby_gets_what_its_primary_had() {
        let control = parse_controldata(
            "Database cluster state: in archive recovery\nmax_connections setting: 200\n\
             max_wal_senders setting: 5\nmax_worker_processes setting: 9\nmax_prepared_xacts setting: 7\n",
        );
        let raised = raised(&settings(), &[], &control.unwrap());
        let names: Vec<_> = raised
            .iter()
            .map(|p| (p.name.as_str(), p.control.as_str()))
            .collect();
        assert_eq!(
            names,
            [("max_connections", "200"), ("max_worker_processes", "9")]
        );
        let bootstrap = BootstrapFiles {
            keep_recovery: false,
            hot_standby_off: true,
        };
        let arguments = arguments(&settings(), &raised, Some(bootstrap));
        let expected = [
            "-D",
            "/data",
            "--config-file=/data/postgresql.conf",
            "--max_connections=200",
            "--hot_standby=off",
            "--max_wal_senders=10",
            "--max_worker_processes=9",
            "-c",
            "data_directory=/data",
            "-c",
            "hba_file=/data/pg_hba.conf",
            "-c",
            "ident_file=/data/pg_ident.conf",
        ];
        assert_eq!(arguments, expected);
    }

    #[test]
    fn the_command_line_names_what_the_agent_relies_on() {
        let places = |settings: &Settings| {
            let arguments = arguments(settings, &[], None);
            let arguments = arguments
                .iter()
                .map(|word| word.to_str().unwrap().to_owned());
            arguments.skip(3).collect::<Vec<_>>().join(" ")
        };
        let mut settings = Settings::new("pg1", "batman", "/data");
        // An administrator may have put the rules elsewhere.
        assert_eq!(places(&settings), "-c data_directory=/data");
        settings.pg_hba = vec!["local all all trust".into()];
        for (name, value) in [
            ("ident_file", "/etc/ident"),
            ("unix_socket_directories", "/a,/b"),
        ] {
            settings.parameters.insert(name.into(), value.into());
        }
        let rules =
            "-c data_directory=/data -c hba_file=/data/pg_hba.conf -c ident_file=/etc/ident";
        assert_eq!(places(&settings), rules);
        settings.local = LocalAddress::Unix("/a".into());
        assert_eq!(
            places(&settings),
            format!("{rules} -c unix_socket_directories=/a,/b")
        );
    }
}
