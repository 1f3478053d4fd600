use std::collections::BTreeSet;
use std::path::PathBuf;

use jiff::Timestamp;

use crate::{ArchivedWal, Lsn, Probes, ReplicationState, SystemIdentifier, Timeline, UpgradeFiles};

/// The observed state of the local server: files, process, and query results. Unknown values are absent, never guessed.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Observation {
    pub data_directory: DataDirectory,
    /// The major version that the data directory was made by, as in `PG_VERSION`: 15, 17.
    pub major_version: Option<u32>,
    /// From the control file.
    pub system_identifier: Option<SystemIdentifier>,
    pub process: Process,
    pub foreign_start: Option<ForeignStart>,
    /// The postmaster has received a request to shut down.
    pub is_stopping: bool,
    /// The response to a connection attempt. Meaningful only if `process` is alive.
    pub readiness: Readiness,
    /// The answer to the status query, `None` when there was none.
    pub wal: Option<WalStatus>,
    /// The control file, read when the process is absent or when the server did not answer.
    pub control: Option<ControlData>,
    /// The estimated bytes of WAL since the redo position, if the server is a primary that has crashed and has not recovered yet.
    pub wal_to_recover: Option<u64>,
    /// The latest timeline in `pg_wal` of a stopped server, and a position beyond which its WAL has no complete record.
    pub wal_end: Option<(Timeline, Lsn)>,
    /// `standby.signal` or `recovery.signal` exists, so the server would start in recovery.
    pub recovery_signal: bool,
    /// The data is a point-in-time restore: it has `recovery.signal` and a recovery target.
    pub restore: bool,
    /// `backup_label` is there: a base backup that has not reached consistency.
    pub backup_label: bool,
    /// An agent started a bootstrap in this directory and has not marked it as finished.
    pub unfinished_bootstrap: bool,
    /// An agent found that the local WAL has diverged from the leader's, and no later check has cleared this.
    pub diverged: bool,
    /// An agent found that the leader has lost WAL which this member has.
    pub newer_copy: bool,
    /// This standby runs on a former primary's data, and its WAL has not been confirmed as part of a later primary's history.
    pub former_primary: bool,
    /// An agent saw this member's cluster become a standby cluster, and the WAL has not matched the other cluster's since.
    pub demoted_cluster: bool,
    /// Names of the replication slots that existed before Patroni or Primacy managed this server, and that no member needs.
    pub foreign_slots: BTreeSet<String>,
    /// An agent has requested the promotion of this postmaster, which is still a standby.
    pub promoting: bool,
    /// How `restore_command` fails, if the server was started without it for that reason.
    pub archive_failure: Option<String>,
    /// The standby streams, so it no longer needs the `restore_command` that its replica method has written.
    pub has_needless_archive: bool,
    /// The order in which the standby should try the hosts of its upstream, if that has several.
    pub upstream_hosts: Option<Vec<(String, u16)>>,
    /// The files of a running server that differ from what the agent has written.
    pub changed_files: Vec<ChangedFile>,
    /// When `ALTER SYSTEM` has last written `postgresql.auto.conf`.
    pub altered_at: Option<Timestamp>,
    /// The watchdog device is there and writable.
    pub watchdog_usable: bool,
    /// The results of the background probes.
    pub probes: Probes,
    /// The marker of a major upgrade. It is read even if the data directory is missing.
    pub upgrade: UpgradeFiles,
}

/// A running server that another program has started with another configuration file than the agent's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignStart {
    pub config_file: PathBuf,
    /// An agent has started this data before.
    pub was_managed: bool,
}

/// A file that another program has changed, deleted, or made unusable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedFile {
    pub path: PathBuf,
    pub change: FileChange,
}

/// What the change of a file affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileChange {
    /// What makes the server a standby of its upstream: a recovery setting, the password, or `standby.signal`.
    Replication,
    /// `pg_hba.conf` or a similar file has other rules. An operator may be keeping clients out on purpose.
    EditedRules,
    Other,
}

/// The state of the data directory.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum DataDirectory {
    /// Missing, or nothing in it but dot entries, `lost+found`, and files that the agent generates.
    #[default]
    Empty,
    /// Holds a cluster: `global/pg_control` is there.
    Valid,
    /// pg_rewind was interrupted while it wrote, and PostgreSQL cannot recover the data. The text names the marker file.
    HalfRewound(String),
    /// An agent's deletion or copy was interrupted, and there is no control file. The text names the marker file.
    Incomplete(String),
    /// Contains files of unknown origin and no control file. The agent never modifies them.
    Foreign(String),
    /// Could not be read; the text says why.
    Unreadable(String),
    /// A disk operation timed out, so the content is unknown. The text names the operation.
    Hanging(String),
}

/// The postmaster of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Process {
    /// None is alive.
    #[default]
    Absent,
    Running(PostmasterIdentity),
    /// A backend in single-user mode holds the directory.
    SingleUser(PostmasterIdentity),
    /// Killed with all its descendants, but still blocked on disk I/O. It will never run again. No server may start until it is gone.
    Dying(PostmasterIdentity),
}

impl Process {
    /// Returns whether a process holds the data directory and can still run.
    pub fn is_alive(self) -> bool {
        !matches!(self, Process::Absent | Process::Dying(_))
    }

    /// The postmaster, also while it is dying.
    pub fn postmaster(self) -> Option<PostmasterIdentity> {
        match self {
            Process::Running(identity) | Process::Dying(identity) => Some(identity),
            Process::Absent | Process::SingleUser(_) => None,
        }
    }
}

/// A PID with its start time, which protects against PID reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PostmasterIdentity {
    pub pid: i32,
    /// Start time in clock ticks since boot, as in `/proc/<pid>/stat`.
    pub start_ticks: u64,
}

/// The answer to a connection attempt, as `pg_isready` classifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Readiness {
    /// Accepts connections.
    Accepting,
    /// Answers, but rejects: starting up, shutting down.
    Rejecting,
    #[default]
    NoAnswer,
}

/// What another member's server must show to count as a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrimaryTest {
    /// It runs, and has not shown that it accepts no writes. A server that is busy, hangs, or refuses the login may still acknowledge
    /// commits, as during a smart shutdown or after a crash recovery.
    MayWrite,
    /// It answers that it accepts writes.
    Writes,
}

/// The answer to the status query.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct WalStatus {
    /// `server_version_num`: 150018.
    pub server_version: u32,
    /// When the postmaster started.
    pub postmaster_start_time: Option<Timestamp>,
    /// `postmaster_start_time` as PostgreSQL printed it, in the session's time zone.
    pub postmaster_start_time_text: String,
    /// The current timeline; `None` in recovery. A server is a primary exactly when this is known.
    pub timeline: Option<Timeline>,
    /// Primary: flushed.
    pub flush_lsn: Lsn,
    /// Recovery: replayed.
    pub replay_lsn: Lsn,
    /// Recovery: received and flushed, or written where that is further.
    pub receive_lsn: Lsn,
    /// Recovery: replay has not reached the end of the WAL that was on disk at the start. The server may have confirmed more than its position.
    pub is_replaying_local_wal: bool,
    /// Recovery: replay is paused.
    pub replay_paused: bool,
    /// Recovery: replay waits for a query.
    pub replay_awaits_query: bool,
    /// Recovery: replay waits for more WAL. Anything between `replay_lsn` and `receive_lsn` is an incomplete record.
    pub replay_awaits_wal: bool,
    /// Recovery: `recovery_min_apply_delay`, if it is set.
    pub apply_delay: Option<String>,
    /// Recovery: commit time of the last replayed transaction.
    pub replayed_timestamp: Option<Timestamp>,
    /// `replayed_timestamp` as PostgreSQL printed it.
    pub replayed_timestamp_text: Option<String>,
    /// Recovery: the hosts and ports in `primary_conninfo`, which are none if it is empty. `None` if it cannot be parsed.
    pub upstream: Option<Vec<(String, u16)>>,
    /// Recovery: the walreceiver, when it runs.
    pub receiver: Option<WalReceiver>,
    /// Recovery without a walreceiver: the timeline that is replayed.
    pub replay_timeline: Option<Timeline>,
    /// Recovery: `recovery_target_timeline`, if it is a number. The server cannot follow a later timeline without a restart.
    pub fixed_timeline: Option<Timeline>,
    /// `restore_command` is set.
    pub restore_command: bool,
    /// `sync_replication_slots` is on, so PostgreSQL itself copies failover slots to the primary's direct standbys.
    pub sync_replication_slots: bool,
    pub synchronous_commit: String,
    /// The exceptions from `synchronous_commit` that the catalogs show.
    pub asynchronous_writers: Vec<crate::AsynchronousWriter>,
    /// `synchronous_standby_names` in effect for this session.
    pub synchronous_standby_names: String,
    /// The timeline that the control file names: behind `timeline` until the first checkpoint after a
    /// promotion.
    pub checkpoint_timeline: Option<Timeline>,
    pub senders: Vec<WalSender>,
    /// Replication slots, temporary ones left out. `None` when they were not asked for.
    pub slots: Option<Vec<ReplicationSlot>>,
    /// The server has an archive, to which it writes only as a primary.
    pub archives: bool,
    /// Primary: the progress of the archive. `None` until the WAL of earlier timelines is safe from removal.
    pub archived: Option<ArchivedWal>,
    /// Bytes of WAL that slots may retain for the archive. `None` while the disk does not respond.
    pub retention_limit: Option<u64>,
}

impl WalStatus {
    /// Whether the server is out of recovery.
    pub fn is_primary(&self) -> bool {
        self.timeline.is_some()
    }

    /// Returns whether the commits of all known writers wait for the synchronous standbys.
    pub fn all_commits_wait(&self) -> bool {
        !matches!(self.synchronous_commit.as_str(), "off" | "local")
            && self.asynchronous_writers.is_empty()
    }

    /// The timeline that [`WalStatus::position`] is on. The control file's may be an older one.
    pub fn timeline_in_use(&self) -> Option<Timeline> {
        let received = self
            .receiver
            .as_ref()
            .and_then(|receiver| receiver.timeline);
        self.timeline.or(received).or(self.replay_timeline)
    }

    /// The member's WAL position: flushed on a primary, else the further of received and replayed.
    pub fn position(&self) -> Lsn {
        if self.is_primary() {
            self.flush_lsn
        } else {
            self.receive_lsn.max(self.replay_lsn)
        }
    }

    /// How WAL arrives; `None` on a primary and where it does not arrive at all.
    pub fn replication_state(&self) -> Option<ReplicationState> {
        if self.is_primary() {
            None
        } else if self
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.status == "streaming")
        {
            Some(ReplicationState::Streaming)
        } else {
            self.restore_command
                .then_some(ReplicationState::InArchiveRecovery)
        }
    }
}

/// `pg_stat_wal_receiver`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct WalReceiver {
    /// `streaming`, `starting`, …
    pub status: String,
    /// Timeline being received.
    pub timeline: Option<Timeline>,
    /// The sender's position as last reported.
    pub latest_end_lsn: Lsn,
    pub sender_host: Option<String>,
    pub sender_port: Option<u16>,
    pub slot_name: Option<String>,
    /// The connection string, password hidden by PostgreSQL.
    pub conninfo: String,
}

/// A row of `pg_stat_replication`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct WalSender {
    /// Process id of the walsender.
    pub pid: i32,
    /// `usename`.
    pub user: String,
    /// `application_name`: a member's name, for members.
    pub application_name: String,
    pub client_addr: Option<String>,
    /// `streaming`, `catchup`, `backup`, …
    pub state: String,
    /// `async`, `potential`, `sync`, `quorum`.
    pub sync_state: String,
    pub sync_priority: i32,
    /// Written by the standby.
    pub write_lsn: Option<Lsn>,
    /// Flushed by the standby.
    pub flush_lsn: Option<Lsn>,
    /// Replayed by the standby.
    pub replay_lsn: Option<Lsn>,
    /// The replication slot that it streams through.
    pub slot: Option<String>,
}

/// A row of `pg_replication_slots`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicationSlot {
    pub name: String,
    /// Physical, or logical with database and plugin.
    pub kind: SlotKind,
    /// A consumer is using the slot.
    pub active: bool,
    pub restart_lsn: Option<Lsn>,
    pub confirmed_flush_lsn: Option<Lsn>,
    /// `xmin` is set: a physical slot that holds back vacuum.
    pub has_xmin: bool,
    pub catalog_xmin: Option<u64>,
    /// `wal_status` is `lost`.
    pub lost: bool,
    /// `failover` (17 and later).
    pub failover: bool,
    /// `synced` (17 and later).
    pub synced: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotKind {
    Physical,
    Logical {
        /// Database that it decodes.
        database: String,
        /// Output plugin.
        plugin: String,
    },
}

/// The fields of `pg_controldata` that the HA logic uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ControlData {
    /// `Database cluster state`.
    pub state: ControlState,
    /// `Database system identifier`.
    pub system_identifier: Option<SystemIdentifier>,
    /// `Latest checkpoint location`.
    pub checkpoint_lsn: Lsn,
    /// `Latest checkpoint's TimeLineID`.
    pub checkpoint_timeline: Option<Timeline>,
    /// `Minimum recovery ending location`.
    pub min_recovery_lsn: Lsn,
    /// `Min recovery ending loc's timeline`.
    pub min_recovery_timeline: Option<Timeline>,
    /// `wal_log_hints setting: on`, or a data page checksum version other than 0: pg_rewind can work.
    pub rewindable: bool,
    /// `wal_level setting: minimal`, which `pg_resetwal` also writes. The server cannot start as a standby.
    pub has_minimal_wal: bool,
}

/// `Database cluster state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlState {
    StartingUp,
    ShutDown,
    ShutDownInRecovery,
    ShuttingDown,
    InCrashRecovery,
    InArchiveRecovery,
    InProduction,
    Unknown,
}

impl ControlState {
    /// Whether the server ran as a primary last, or runs as one.
    pub fn is_a_primarys(self) -> bool {
        matches!(
            self,
            ControlState::InProduction
                | ControlState::InCrashRecovery
                | ControlState::ShuttingDown
                | ControlState::ShutDown
        )
    }
}

/// A connection to a standby.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyConnection {
    /// Process id of the walsender.
    pub pid: i32,
    /// The standby's `application_name`.
    pub application_name: String,
    /// The standby has not confirmed all WAL that was sent to it.
    pub has_unconfirmed_wal: bool,
    /// The standby has unconfirmed WAL, and commits wait for it.
    pub holds_up_commits: bool,
    /// The end of the WAL that it has flushed.
    pub flushed: Lsn,
    /// When it sent its last message, by its own clock: only good for comparisons.
    pub last_message: String,
}

/// Parses the version in a restart request: `15.4` is 150004, `9.6.3` is 90603.
pub fn parse_server_version(text: &str) -> Result<u32, String> {
    let parts: Option<Vec<u32>> = text
        .split('.')
        .map(|part| part.trim().parse().ok())
        .collect();
    let number = |major: u32, minor: u32, patch: u32| {
        major
            .checked_mul(10_000)?
            .checked_add(minor.checked_mul(100)?)?
            .checked_add(patch)
    };
    let number = match parts.as_deref() {
        None => return Err(format!("Invalid PostgreSQL version: {text}")),
        Some(&[major, minor]) if major >= 10 => number(major, 0, minor),
        Some(&[major, minor, patch]) => number(major, minor, patch),
        Some(_) => None,
    };
    number.ok_or_else(|| {
        format!("Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {text}")
    })
}
