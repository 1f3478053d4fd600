//! Models the parts of PostgreSQL that HA decisions depend on: WAL flushing and streaming, synchronous commits, crashes, starts, stops, and
//! promotions.
//!
//! [`Disk`] holds the durable state, and [`Running`] the state of a postmaster. Positions are bytes on a branch of
//! [`crate::history::History`].

mod life;
mod observation;
mod replay;
mod streaming;
mod suspension;
mod upgrade;
mod writing;

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{ControlState, PostmasterIdentity};

use crate::history::Branch;
use crate::world::{Instant, NodeId, World};

/// Where the WAL of a new cluster begins.
const FIRST_POSITION: u64 = 0x0100_0000;
/// Size of a checkpoint record in bytes.
const CHECKPOINT_RECORD: u64 = 120;
/// Size of the commit record of an empty transaction in bytes.
const EMPTY_COMMIT_RECORD: u64 = 40;
/// `wal_retrieve_retry_interval`.
const RETRIEVE_RETRY: Duration = Duration::from_secs(5);
/// `wal_receiver_status_interval`: maximum time between position reports of a standby.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// `wal_sender_timeout` and `wal_receiver_timeout`: time after which a silent connection is closed.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// From a failed write to the end of all processes but the postmaster.
const PANIC_DELAY: Duration = Duration::from_millis(30);

/// Commits per thousand that impatient clients interrupt if they wait too long.
const IMPATIENT: u32 = 300;
/// Interrupts are held off while WAL is flushed.
const UNINTERRUPTIBLE: Duration = Duration::from_millis(20);
/// Time between checks whether a slow recovery has finished.
const STILL_RECOVERING: Duration = Duration::from_secs(1);

/// Time between probes of a server (`probe.rs` of the `postgres` crate).
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// One data directory and the server on it, if one runs.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) disk: Disk,
    pub(crate) running: Option<Running>,
    pub(crate) upgrade: Option<upgrade::Files>,
    next_pid: i32,
    lives: u64,
    /// `fsync` takes a hundred times as long.
    pub(crate) slow: u32,
    /// Nothing can be written; clients' statements fail before they write WAL.
    pub(crate) full: u32,
    /// No file can be opened. A running server continues with those that it has open.
    pub(crate) unreadable: u32,
    /// No WAL can be written.
    pub(crate) wal_full: u32,
    /// Recovery and promotions stall.
    pub(crate) slow_start: u32,
    /// Where the replay of a standby has stalled. It matters after a restart, when PostgreSQL reports only this position.
    replay_stalled_at: Option<(Branch, u64)>,
    /// The number of firewalls that reject the stream to this standby.
    stream_rejections: u32,
    pub(crate) replay: replay::SlowReplay,
    /// The server is frozen by SIGSTOP or hung storage.
    pub(crate) hung: u32,
    hung_since: Option<Instant>,
    /// An agent has suspended the server, which counts in `hung`.
    pub(crate) is_suspended: bool,
    /// The end of the last hang.
    pub(crate) moves_since: Option<Instant>,
}

/// What survives the end of the postmaster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) valid: bool,
    pub(crate) identifier: u64,
    /// The number of major upgrades that the data has gone through.
    upgrades: u32,
    pub(crate) branch: Branch,
    pub(crate) flushed: u64,
    state: Option<ControlState>,
    /// The minimum recovery point in a standby's control file. Its WAL may go further.
    min_recovery: u64,
    /// Where the record of the latest checkpoint begins.
    checkpoint: u64,
    checkpoint_timeline: u32,
    standby_signal: bool,
    /// The marker beside the data directory for an unfinished bootstrap.
    pub(crate) unfinished: bool,
    /// The marker in the data directory for diverged WAL.
    pub(crate) diverged: bool,
    /// The marker in the data directory for WAL that the leader has lost.
    pub(crate) newer_copy: bool,
    /// The disk has returned to this state, and the server has neither streamed nor written WAL since.
    pub(crate) is_reverted: bool,
    /// The marker in the data directory for a standby that runs on a former primary's data.
    pub(crate) former_primary: bool,
    /// The marker beside the data directory for an unfinished pg_rewind.
    pub(crate) half_rewound: bool,
    upstream: Option<NodeId>,
    /// `synchronous_standby_names` in the configuration.
    pub(crate) names: String,
}

impl Disk {
    /// Returns the system identifier of the data that begins with this branch.
    fn identifier_of(branch: Branch) -> u64 {
        7_000_000_000_000_000_000 + branch as u64
    }

    pub(crate) fn major(&self) -> u32 {
        15 + self.upgrades
    }

    /// Returns whether the control file shows a standby.
    fn was_standby(&self) -> bool {
        matches!(
            self.state,
            Some(ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery)
        )
    }
}

/// A postmaster.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) identity: PostmasterIdentity,
    /// The generation of the postmaster's child processes, which changes after a crash.
    pub(crate) life: u64,
    since: Instant,
    pub(crate) phase: Phase,
    pub(crate) primary: bool,
    promoting: bool,
    /// The position of a standby that has not yet replayed the WAL from before its start.
    replayed: Option<u64>,
    pub(crate) inserted: u64,
    flushing: bool,
    /// `synchronous_standby_names` as sessions show it.
    session_names: String,
    /// `synchronous_standby_names` as walsenders use it.
    sender_names: String,
    /// Whether commits wait for standbys at all. The checkpointer derives this from the names.
    commits_wait: bool,
    pub(crate) waiting: Vec<Waiting>,
    pub(crate) senders: BTreeMap<NodeId, Sender>,
    receiver: Option<Receiver>,
    /// The number of the current connection or connection attempt.
    connection: u64,
    shutdown: Option<Shutdown>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Starting,
    Ready,
    Stopping,
}

/// A fast shutdown in progress.
#[derive(Debug)]
struct Shutdown {
    /// The end of the shutdown checkpoint, once it is written.
    checkpoint: Option<u64>,
}

/// A commit that is not acknowledged yet.
#[derive(Clone, Debug)]
pub(crate) struct Waiting {
    pub(crate) position: u64,
    pub(crate) level: Level,
    /// Whether standbys must confirm the commit. Unknown until it is flushed locally (`SyncRepWaitForLSN`).
    pub(crate) remote: Option<bool>,
}

/// `synchronous_commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Flushed locally and on the synchronous standbys.
    On,
    /// Flushed here.
    Local,
    /// Written.
    Off,
}

/// A walsender.
#[derive(Debug)]
pub(crate) struct Sender {
    connection: u64,
    sent: u64,
    pub(crate) flushed: u64,
}

/// A walreceiver.
#[derive(Debug)]
struct Receiver {
    from: NodeId,
    connection: u64,
    /// `last_msg_receipt_time`. The model has no keepalives.
    last_message: Instant,
}

impl Server {
    /// A primary that takes writes.
    pub(crate) fn writable(&self) -> bool {
        self.hung == 0
            && self.full == 0
            && self
                .running
                .as_ref()
                .is_some_and(|running| running.primary && running.phase == Phase::Ready)
    }

    /// Adds or removes one cause of a hang.
    pub(crate) fn hang(&mut self, begins: bool, now: Instant) {
        self.hung = match begins {
            true => self.hung + 1,
            false => self.hung.saturating_sub(1),
        };
        self.hung_since = (self.hung > 0).then(|| self.hung_since.unwrap_or(now));
        self.moves_since = (self.hung == 0).then_some(now);
    }

    pub(crate) fn has_space(&self) -> bool {
        self.full == 0 && self.wal_full == 0
    }

    /// Returns whether a copy, a rewind, or a recovery can change the files.
    pub(crate) fn is_changeable(&self) -> bool {
        self.has_space() && self.unreadable == 0
    }

    /// Returns whether the server responds to queries.
    pub(crate) fn answers(&self) -> bool {
        self.hung == 0
            && self
                .running
                .as_ref()
                .is_some_and(|running| running.phase == Phase::Ready)
    }

    pub(crate) fn is_primary(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.primary)
    }

    pub(crate) fn has_crashed_as_primary(&self) -> bool {
        self.running.is_none() && self.disk.state == Some(ControlState::InProduction)
    }

    /// Returns whether the postmaster responds.
    pub(crate) fn accepts_connections(&self) -> bool {
        self.hung == 0 && self.running.is_some()
    }

    /// `Server::last_message_age`.
    pub(crate) fn last_message_from(&self, upstream: NodeId) -> Option<Instant> {
        let receiver = self.running.as_ref()?.receiver.as_ref()?;
        (self.answers() && receiver.from == upstream).then_some(receiver.last_message)
    }

    pub(crate) fn streams_from(&self) -> Option<NodeId> {
        Some(self.running.as_ref()?.receiver.as_ref()?.from)
    }
}

impl World {
    fn life(&self, node: NodeId) -> u64 {
        self.servers[node]
            .running
            .as_ref()
            .map_or(0, |running| running.life)
    }

    fn fsync(&mut self, node: NodeId) -> Duration {
        let delay = match self.below(300) {
            0 => self.millis(10, 400),
            _ => self.millis(0, 3),
        };
        if self.servers[node].slow > 0 {
            delay * 100
        } else {
            delay
        }
    }
}
