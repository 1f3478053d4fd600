//! PostgreSQL, as far as decisions about high availability depend on it: where WAL is written, flushed, sent and
//! confirmed; which commits wait for whom; what survives a crash; what a start, a stop and a promotion do.
//!
//! What is durable is in [`Disk`], what ends with the postmaster in [`Running`]. Positions are bytes on a branch of
//! [`crate::history::History`].

mod life;
mod observation;
mod streaming;
mod writing;

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{ControlState, PostmasterIdentity};

use crate::history::Branch;
use crate::world::{Instant, NodeId, World};

/// Where the WAL of a new cluster begins.
const FIRST_POSITION: u64 = 0x0100_0000;
/// A checkpoint's record.
const CHECKPOINT_RECORD: u64 = 120;
/// `wal_retrieve_retry_interval`.
const RETRIEVE_RETRY: Duration = Duration::from_secs(5);
/// `wal_receiver_status_interval`: a standby tells its position at least so often.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// `wal_sender_timeout` and `wal_receiver_timeout`: a connection that says nothing for so long is given up.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);
/// From a failed write to the end of all processes but the postmaster.
const PANIC_DELAY: Duration = Duration::from_millis(30);

/// Of the commits of impatient clients so many in a thousand are not waited for any longer than a while.
const IMPATIENT: u32 = 300;
/// Interrupts are held off while WAL is flushed.
const UNINTERRUPTIBLE: Duration = Duration::from_millis(20);
/// Between two looks at whether slow recovery has come to its end.
const STILL_RECOVERING: Duration = Duration::from_secs(1);

/// A server is probed so often (`probe.rs` of the agent's PostgreSQL).
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// One data directory and the server on it, if one runs.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) disk: Disk,
    pub(crate) running: Option<Running>,
    next_pid: i32,
    lives: u64,
    /// `fsync` takes a hundred times as long.
    pub(crate) slow: u32,
    /// Nothing can be written; clients' statements fail before they write WAL.
    pub(crate) full: u32,
    /// No WAL can be written.
    pub(crate) wal_full: u32,
    /// Recovery and promotions do not come to an end.
    pub(crate) slow_start: u32,
    /// Nothing moves: SIGSTOP, or storage that hangs.
    pub(crate) hung: u32,
    hung_since: Option<Instant>,
    /// The end of the last hang.
    pub(crate) moves_since: Option<Instant>,
}

/// What survives the end of the postmaster.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    pub(crate) valid: bool,
    pub(crate) identifier: u64,
    pub(crate) branch: Branch,
    pub(crate) flushed: u64,
    state: Option<ControlState>,
    /// How far a standby's control file knows that it must be replayed: its WAL may go further.
    min_recovery: u64,
    /// Where the record of the latest checkpoint begins.
    checkpoint: u64,
    checkpoint_timeline: u32,
    standby_signal: bool,
    /// The marker beside the data directory: what is in it is not a cluster yet.
    pub(crate) unfinished: bool,
    /// The marker in the data directory: its WAL left the leader's.
    pub(crate) diverged: bool,
    /// The marker in it: a standby was started over a primary's WAL.
    pub(crate) former_primary: bool,
    /// The marker beside it: pg_rewind began to work on it, and has not come to its end.
    pub(crate) half_rewound: bool,
    upstream: Option<NodeId>,
    /// `synchronous_standby_names` in the configuration.
    pub(crate) names: String,
}

impl Disk {
    /// By its control file.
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
    /// Its processes but the postmaster: those after a crash are others.
    pub(crate) life: u64,
    since: Instant,
    pub(crate) phase: Phase,
    pub(crate) primary: bool,
    promoting: bool,
    pub(crate) inserted: u64,
    flushing: bool,
    /// As sessions show it.
    session_names: String,
    /// As walsenders obey it.
    sender_names: String,
    /// Commits wait at all: what the checkpointer has made of the names.
    commits_wait: bool,
    pub(crate) waiting: Vec<Waiting>,
    pub(crate) senders: BTreeMap<NodeId, Sender>,
    receiver: Option<Receiver>,
    /// Number of the connection that is being tried or stands.
    connection: u64,
    shutdown: Option<Shutdown>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Starting,
    Ready,
    Stopping,
}

/// A fast shutdown under way.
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
    /// It must be confirmed by standbys as well; not known before it is flushed here (`SyncRepWaitForLSN`).
    pub(crate) remote: Option<bool>,
}

/// `synchronous_commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Flushed here and where `synchronous_standby_names` says.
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

    /// One more reason for it not to move, or one fewer.
    pub(crate) fn hang(&mut self, begins: bool, now: Instant) {
        self.hung = match begins {
            true => self.hung + 1,
            false => self.hung.saturating_sub(1),
        };
        self.hung_since = (self.hung > 0).then(|| self.hung_since.unwrap_or(now));
        self.moves_since = (self.hung == 0).then_some(now);
    }

    /// Whatever has to be written can be.
    pub(crate) fn has_space(&self) -> bool {
        self.full == 0 && self.wal_full == 0
    }

    /// It answers queries.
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

    /// Its postmaster responds.
    pub(crate) fn accepts_connections(&self) -> bool {
        self.hung == 0 && self.running.is_some()
    }

    /// The upstream that it streams from.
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
