//! The list of all sessions, for drains, cancel requests, and metrics. A session publishes its phase without a lock.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use primacy_model::routing::SessionSummary;
use tokio::sync::{Notify, Semaphore};

use super::cancel::MAX_PASSED_CANCELS;
use super::databases::Databases;
use super::obstacle::Obstacle;
use crate::routes::{Port, Server};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    Busy,
    /// A request waits for a server.
    Held,
    /// The session has no server, and needs none until its next request.
    Detached,
    /// The session is relayed without inspection. No drain waits for it.
    Opaque,
}

pub(super) struct Entry {
    /// The client's key for cancel requests.
    pub(super) key: Vec<u8>,
    port: Port,
    phase: AtomicU8,
    /// The beginning of the open transaction, by [`Sessions::millis`].
    pub(super) busy_since: AtomicU64,
    /// The round of the drain for which the session has stopped, plus one.
    drained: AtomicU64,
    /// The server, with the backend's key for cancel requests.
    pub(super) backend: Mutex<Option<(Arc<Server>, Vec<u8>)>>,
    pub(super) obstacle: Mutex<Option<Obstacle>>,
    /// Cancels a held request.
    pub(super) cancel: Notify,
}

impl Entry {
    pub(super) fn phase(&self) -> Phase {
        [
            Phase::Idle,
            Phase::Busy,
            Phase::Held,
            Phase::Detached,
            Phase::Opaque,
        ][usize::from(self.phase.load(Acquire))]
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Release);
    }

    pub(super) fn set_drained(&self, round: Option<u64>) {
        self.drained
            .store(round.map_or(0, |round| round.wrapping_add(1)), Release);
    }
}

/// The sessions on one server.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    /// The age of the oldest open transaction or request.
    pub(crate) oldest: Duration,
    /// The sessions that have not yet stopped for the given round of a drain. Without a round: those with an open transaction.
    pub(crate) busy: usize,
}

/// All sessions of a router.
pub(crate) struct Sessions {
    started: Instant,
    entries: Mutex<HashMap<Vec<u8>, Arc<Entry>>>,
    pub(super) databases: Databases,
    pub(super) passed_cancels: Semaphore,
    pub(super) closed: Mutex<BTreeMap<&'static str, u64>>,
    pub(super) moves: AtomicU64,
    pub(super) probes: AtomicU64,
    pub(super) held_ms: AtomicU64,
}

impl Default for Sessions {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            entries: Mutex::default(),
            databases: Databases::default(),
            passed_cancels: Semaphore::new(MAX_PASSED_CANCELS),
            closed: Mutex::default(),
            moves: AtomicU64::default(),
            probes: AtomicU64::default(),
            held_ms: AtomicU64::default(),
        }
    }
}

impl Sessions {
    pub(super) fn millis(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.started).as_millis() as u64
    }

    /// Adds a session. Its key is the process id of its first backend, followed by a random secret.
    pub(super) fn add(&self, port: Port, process: &[u8], secret_bytes: usize) -> Arc<Entry> {
        let mut entries = self.entries.lock();
        let key = loop {
            let key = [process, &rand::random::<[u8; 32]>()[..secret_bytes]].concat();
            if !entries.contains_key(&key) {
                break key;
            }
        };
        let entry = Arc::new(Entry {
            key: key.clone(),
            port,
            phase: AtomicU8::new(Phase::Idle as u8),
            busy_since: AtomicU64::default(),
            drained: AtomicU64::default(),
            backend: Mutex::default(),
            obstacle: Mutex::default(),
            cancel: Notify::new(),
        });
        entries.insert(key, entry.clone());
        entry
    }

    pub(super) fn remove(&self, entry: &Entry) {
        self.entries.lock().remove(&entry.key);
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.entries.lock().get(key).cloned()
    }

    /// Visits all sessions, so it is too slow to be called for each request.
    pub(crate) fn activity(&self, server: &Server, round: Option<u64>) -> Activity {
        let now = self.millis(Instant::now());
        let mut activity = Activity::default();
        for entry in self.entries.lock().values() {
            if !entry
                .backend
                .lock()
                .as_ref()
                .is_some_and(|(own, _)| std::ptr::eq(&**own, server))
            {
                continue;
            }
            let phase = entry.phase();
            if phase == Phase::Busy {
                activity.oldest = activity.oldest.max(Duration::from_millis(
                    now.saturating_sub(entry.busy_since.load(Relaxed)),
                ));
            }
            activity.busy += usize::from(match round {
                Some(round) => {
                    phase != Phase::Opaque && entry.drained.load(Acquire) != round.wrapping_add(1)
                }
                None => phase == Phase::Busy,
            });
        }
        activity
    }

    pub(crate) fn summary(&self) -> SessionSummary {
        let mut open = BTreeMap::<_, u64>::new();
        let mut unmovable = BTreeMap::new();
        for entry in self.entries.lock().values() {
            let state = match entry.phase() {
                Phase::Idle => "idle",
                Phase::Busy | Phase::Opaque => "busy",
                Phase::Held => "held",
                Phase::Detached => "detached",
            };
            *open.entry((entry.port, state)).or_default() += 1;
            if let Some(obstacle) = *entry.obstacle.lock() {
                *unmovable.entry(obstacle.id()).or_default() += 1;
            }
        }
        let owned = |counts: &BTreeMap<&str, u64>| {
            counts
                .iter()
                .map(|(reason, count)| (reason.to_string(), *count))
                .collect()
        };
        let mut summary = SessionSummary {
            open: BTreeMap::new(),
            unmovable: owned(&unmovable),
            closed: owned(&self.closed.lock()),
            moves: self.moves.load(Relaxed),
            probes: self.probes.load(Relaxed),
            held_ms: self.held_ms.load(Relaxed),
        };
        for ((port, state), count) in open {
            summary
                .open
                .entry(port)
                .or_default()
                .insert(state.into(), count);
        }
        summary
    }
}
