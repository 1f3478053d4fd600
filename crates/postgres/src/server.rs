use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use indexmap::IndexMap;
use parking_lot::{Mutex, RwLock};
use primacy_model::{ArchivedWal, PostmasterIdentity, Probes, Process, RefusedLogins, Timeline};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use crate::Error;
use crate::config::listening::{self, ActiveListenSettings};
use crate::config::working_settings::WorkingSettings;
use crate::data::control::{ControlFile, ControlSource};
use crate::health::writes::Writes;
use crate::process::postmaster::ListenAddresses;
use crate::process::server_log::StartLog;
use crate::process::suspension::Suspension;
use crate::process::{postmaster, stale_lock};
use crate::settings::{LoginRole, Settings};
use crate::sql::connection::Connection;

/// Maximum concurrent disk operations. A hung disk blocks at most this many threads; further operations fail at their deadline.
const DISK_THREADS: usize = 8;

/// The local server. Cheap to clone; clones share the pooled connection and the settings.
#[derive(Clone)]
pub struct Server {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    /// The configured settings, except for address changes that wait for a restart.
    settings: RwLock<Arc<Settings>>,
    memory: Mutex<Memory>,
    disk: Arc<Semaphore>,
    reloads: watch::Sender<u64>,
    /// Held while the configuration files are planned and written, so that an older plan never replaces a newer one.
    pub(crate) writing: tokio::sync::Mutex<()>,
    /// Held while these files are compared with what was written.
    pub(crate) comparing: Arc<tokio::sync::Mutex<()>>,
    pub(crate) session: Session,
    /// The latest probe results.
    pub(crate) probes: Mutex<Probes>,
    pub(crate) writes: Writes,
    pub(crate) suspension: Mutex<Suspension>,
}

/// State kept between operations.
#[derive(Default)]
pub(crate) struct Memory {
    /// Recovery settings last written to the configuration file; `None` when this agent wrote none yet.
    pub(crate) recovery: Option<IndexMap<String, String>>,
    pub(crate) own_files: crate::config::own_files::OwnFiles,
    /// The result of the last comparison with `own_files`. Each pass of the HA loop repeats it.
    pub(crate) changed_files: Vec<primacy_model::ChangedFile>,
    /// The timeline that the standby follows instead of the latest one.
    pub(crate) fixed_timeline: Option<Timeline>,
    pub(crate) host_order: Option<crate::sql::host_order::HostOrder>,
    pub(crate) is_claiming_slot: bool,
    /// See [`Server::set_has_own_archive`].
    pub(crate) has_own_archive: bool,
    pub(crate) failing_archive: Option<crate::replication::failing_archive::FailingArchive>,
    /// The file with the `restore_command` of a replica method existed when the recovery settings were last computed.
    pub(crate) has_method_archive: bool,
    /// `recovery` has the settings of a restore. They were read while this postmaster ran, or none.
    pub(crate) restore: Option<Option<PostmasterIdentity>>,
    /// The last attempt to read the settings of a restore failed.
    pub(crate) is_restore_unread: bool,
    /// Directories outside of the data directory that the current copy fills, and that were empty before it.
    pub(crate) places: Vec<PathBuf>,
    /// Overrides of the configured parameters; `None` removes a parameter.
    pub(crate) overrides: IndexMap<String, Option<String>>,
    pub(crate) transient: crate::TransientSettings,
    /// The last attempt to apply `transient` has failed.
    pub(crate) transient_has_failed: bool,
    /// The next fast shutdown removes no WAL.
    pub(crate) keeps_wal: bool,
    pub(crate) timeline_search: crate::promoting::TimelineSearch,
    /// See [`Server::survived_crashes`].
    pub(crate) survived_crashes: [Option<tokio::time::Instant>; 2],
    /// The postmaster seen last; it may be dead by now.
    pub(crate) postmaster: Option<PostmasterIdentity>,
    /// The latest configured settings, including address changes that wait for a restart.
    pub(crate) configured: Option<Arc<Settings>>,
    /// The addresses of the last known postmaster.
    pub(crate) listening: Option<ActiveListenSettings>,
    /// The major version of the data directory, once it was seen.
    pub(crate) major: Option<u32>,
    /// The programs that match the data, if those of the configured `bin_dir` did not.
    pub(crate) programs: Option<crate::upgrade::SelectedPrograms>,
    pub(crate) replayed: Option<crate::health::standby_timeline::KnownTimeline>,
    /// The last attempt to read the replay timeline failed, and the log says so.
    pub(crate) replay_timeline_unknown: bool,
    pub(crate) asynchronous_writers: crate::replication::asynchronous_writers::KnownWriters,
    /// The last output of pg_controldata.
    pub(crate) control: Option<(ControlSource, ControlFile)>,
    /// This agent has begun to create a cluster in the data directory.
    pub(crate) began_bootstrap: bool,
    /// A rewind has started and has not finished.
    pub(crate) rewinding: bool,
    /// See [`Probes::stalled_transfer`].
    pub(crate) stalled_transfer: Option<std::time::Duration>,
    /// Set during a custom bootstrap.
    pub(crate) bootstrap: Option<BootstrapFiles>,
    /// The log of the server that was started last, until it is ready.
    pub(crate) start_log: Option<(PostmasterIdentity, StartLog)>,
    /// The postmaster whose settings are in the file of working settings.
    pub(crate) remembered: Option<PostmasterIdentity>,
    /// The content of that file. It outlasts a rewind or a new copy of the data directory.
    pub(crate) working_settings: Option<WorkingSettings>,
    /// The certificates that a rewind or a clone is replacing.
    pub(crate) certificates: Vec<crate::data::certificates::KeptCertificate>,
    /// A postmaster that is older than the installed programs: its release, and theirs.
    pub(crate) update: Option<(PostmasterIdentity, (String, String))>,
    /// The WAL that the archive lacks. A gap ends when `restore_command` returns its last file, with a later backup, or after a day.
    pub(crate) archive_gaps: Vec<crate::ArchiveGap>,
    /// The progress of the archive when this server was last a primary. It is measured each second, and reported only for its own timeline.
    pub(crate) archived: Option<ArchivedWal>,
    /// The progress of the archive that was last seen in `/status`.
    pub(crate) archived_by_leader: Option<ArchivedWal>,
    /// The address of the leader, if that is another member.
    pub(crate) archiving_leader: Option<crate::Conninfo>,
    /// How many kept WAL files still wait for the archive, and their directory.
    pub(crate) archive_backlog: Option<(usize, PathBuf)>,
    /// The number of lost commits that this agent has counted.
    pub(crate) lost_commits: u64,
    /// The last lost commits for which no report could be written, and when they were found.
    pub(crate) unwritten_salvage: Option<(jiff::Timestamp, crate::Salvaged)>,
    /// The failover slots that the primary had at the last comparison.
    pub(crate) primary_failover_slots: Vec<String>,
    /// The errors of the roles whose last login was refused.
    pub(crate) login_errors: IndexMap<LoginRole, crate::LoginError>,
    pub(crate) logins: crate::sql::session::KnownLogins,
    /// When the status query of a running server last failed.
    pub(crate) unanswered_at: Option<Instant>,
}

/// How the files differ during a custom bootstrap.
#[derive(Clone, Copy)]
pub(crate) struct BootstrapFiles {
    pub(crate) keep_recovery: bool,
    pub(crate) hot_standby_off: bool,
}

impl Server {
    pub fn new(settings: Settings) -> Self {
        Server {
            inner: Arc::new(Inner {
                settings: RwLock::new(Arc::new(settings)),
                memory: Mutex::default(),
                disk: Arc::new(Semaphore::new(DISK_THREADS)),
                reloads: watch::Sender::default(),
                writing: tokio::sync::Mutex::default(),
                comparing: Arc::default(),
                session: Session::default(),
                probes: Mutex::default(),
                writes: Writes::default(),
                suspension: Mutex::default(),
            }),
        }
    }

    /// The settings in use.
    pub fn settings(&self) -> Arc<Settings> {
        self.inner.settings.read().clone()
    }

    /// Replaces the settings without writing a file. Running operations keep the old settings. New addresses apply from the next start.
    pub fn replace_settings(&self, mut settings: Settings) {
        let settings = self.memory(|memory| {
            if let Some(programs) = &memory.programs {
                settings.bin_dir = programs.directory.clone();
            }
            memory.configured = Some(Arc::new(settings.clone()));
            match &mut memory.listening {
                Some(listening) => listening.hold(settings),
                None => settings,
            }
        });
        self.apply_settings(Arc::new(settings));
    }

    /// Returns whether the running server still listens on the addresses of an earlier configuration.
    pub fn listens_elsewhere(&self) -> bool {
        let configured = self.memory(|memory| memory.configured.clone());
        let in_effect = self.settings();
        configured.is_some_and(|configured| {
            configured.port != in_effect.port
                || configured.listen_addresses != in_effect.listen_addresses
                || configured.local != in_effect.local
                || configured.local_replication != in_effect.local_replication
        })
    }

    fn apply_settings(&self, settings: Arc<Settings>) {
        *self.inner.settings.write() = settings;
    }

    /// Returns a counter that increases with every reload that the agent requests.
    pub fn reloads(&self) -> watch::Receiver<u64> {
        self.inner.reloads.subscribe()
    }

    pub(crate) fn reloaded(&self) {
        self.inner.reloads.send_modify(|count| *count += 1);
    }

    pub(crate) fn memory<T>(&self, use_it: impl FnOnce(&mut Memory) -> T) -> T {
        use_it(&mut self.inner.memory.lock())
    }

    /// Does blocking work on a thread of its own; a hung disk cannot hang the caller.
    pub(crate) async fn disk<T: Send + 'static>(
        &self,
        what: &str,
        deadline: Instant,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let late = || Error::deadline(what);
        let permit = timeout_at(deadline, self.inner.disk.clone().acquire_owned()).await;
        let permit = permit.map_err(|_| late())?;
        let task = tokio::task::spawn_blocking(move || {
            let result = work();
            drop(permit);
            result
        });
        match timeout_at(deadline, task).await {
            Ok(Ok(result)) => result,
            Ok(Err(panic)) => Err(Error::NotPossible(format!("{what} broke off: {panic}"))),
            Err(_) => Err(late()),
        }
    }

    /// Like [`Server::disk`], for work on the data directory.
    pub(crate) async fn in_data_dir<T: Send + 'static>(
        &self,
        what: &str,
        deadline: Instant,
        work: impl FnOnce(&Path) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let settings = self.settings();
        let work = move || work(&settings.data_dir);
        self.disk(what, deadline, work).await
    }

    /// Returns the process that holds the data directory. If the disk hangs or fails, returns the last known postmaster if it is alive.
    pub async fn process(&self, deadline: Instant) -> Result<Process, Error> {
        let last = self.memory(|memory| memory.postmaster);
        let found = self
            .in_data_dir("reading postmaster.pid", deadline, move |data_dir| {
                let process = postmaster::find(data_dir, last)
                    .map_err(Error::file("read", data_dir.join("postmaster.pid")))?;
                let running = process.postmaster();
                let listens = running.and_then(|running| postmaster::listens(data_dir, running));
                Ok((process, listens))
            })
            .await;
        match found {
            Ok((process, listens)) => {
                self.record_process(process, listens.as_ref());
                Ok(process)
            }
            Err(error) => match self.last_process() {
                Process::Absent => Err(error),
                process => Ok(process),
            },
        }
    }

    /// Records the postmaster and its actual addresses. The configuration may have changed while no agent ran.
    pub(crate) fn record_process(&self, process: Process, listens: Option<&ListenAddresses>) {
        let postmaster = process.postmaster();
        let updated = self.memory(|memory| {
            let last = memory.postmaster;
            // An observation that began before the postmaster started must not erase it.
            memory.postmaster = postmaster.or(last.filter(|last| postmaster::is_alive(*last)));
            let postmaster = postmaster?;
            let known = memory.listening.as_ref();
            if known.is_some_and(|listening| listening.is_of(postmaster)) {
                return None;
            }
            let configured = memory.configured.clone();
            let configured = configured.unwrap_or_else(|| self.settings());
            let mut in_effect = Settings::clone(&configured);
            if let Some(listens) = listens {
                listening::adopt(&mut in_effect, listens);
            }
            memory.configured = Some(configured);
            memory.listening = Some(ActiveListenSettings::new(postmaster, &in_effect));
            Some(in_effect)
        });
        if let Some(settings) = updated {
            self.apply_settings(Arc::new(settings));
            if let Some(postmaster) = postmaster.filter(|postmaster| discards_log(postmaster.pid)) {
                tracing::warn!(
                    "PostgreSQL (process {}) was started without a place for its log, which is lost unless log_destination \
                     is syslog. Restart PostgreSQL to have the log here",
                    postmaster.pid
                );
            }
        }
    }

    /// Kills orphaned backends, which could still commit, and returns their number. Also removes a `postmaster.pid` that a power loss
    /// has damaged.
    pub async fn kill_leftovers(&self, deadline: Instant) -> Result<usize, Error> {
        let last = self.memory(|memory| memory.postmaster);
        self.in_data_dir("looking for leftover backends", deadline, move |data_dir| {
            match postmaster::find(data_dir, last) {
                Ok(Process::Absent) => {
                    let killed = postmaster::kill_leftovers(data_dir);
                    stale_lock::remove_if_damaged(&data_dir.join("postmaster.pid"));
                    Ok(killed)
                }
                Ok(_) => Ok(0),
                Err(source) => Err(Error::file("read", data_dir.join("postmaster.pid"))(source)),
            }
        })
        .await
    }

    /// Returns the running postmaster, or fails if there is none.
    pub(crate) async fn running(&self, deadline: Instant) -> Result<PostmasterIdentity, Error> {
        match self.process(deadline).await? {
            Process::Running(identity) => Ok(identity),
            Process::Absent | Process::Dying(_) => {
                Err(Error::NotPossible("PostgreSQL is not running".into()))
            }
            Process::SingleUser(identity) => Err(Error::NotPossible(format!(
                "a single-user backend (process {}) holds the data directory",
                identity.pid
            ))),
        }
    }

    /// Sends a signal to the postmaster.
    pub(crate) fn signal(
        &self,
        identity: PostmasterIdentity,
        signal: rustix::process::Signal,
    ) -> Result<bool, Error> {
        postmaster::signal(identity, signal).map_err(|error: io::Error| {
            Error::NotPossible(format!(
                "cannot signal the postmaster {}: {error}",
                identity.pid
            ))
        })
    }
}

/// Whether the standard error of a postmaster is `/dev/null`. With a logging collector it is a pipe.
fn discards_log(pid: i32) -> bool {
    std::fs::read_link(format!("/proc/{pid}/fd/2"))
        .is_ok_and(|place| place.as_os_str() == "/dev/null")
}

/// The sessions that stay open, and the roles that could not open a new one.
#[derive(Default)]
pub(crate) struct Session {
    pub(crate) pooled: tokio::sync::Mutex<Option<Connection>>,
    /// An older session that is used only while PostgreSQL refuses new ones.
    pub(crate) spare: tokio::sync::Mutex<Option<Connection>>,
    pub(crate) refused: Mutex<RefusedLogins>,
}
