//! The list of all sessions, for drains, cancel requests, and metrics. A session publishes its phase without a lock.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use primacy_model::routing::ListedSession;
use tokio::sync::{Notify, Semaphore};

use super::cancel::MAX_PASSED_CANCELS;
use super::crowding::ReaderQueue;
use super::databases::{Database, Databases};
use super::obstacle::Obstacle;
use super::passing;
use super::programs::{Program, Programs};
use super::releasing::Visit;
use super::returning::Returns;
use crate::lineage::Mark;
use crate::login::Identity;
use crate::routes::{Port, Server};

/// Maximum number of process ids that a session remembers. Each one could also be that of another backend.
const MAX_PROCESS_IDS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    Busy,
    /// A transaction is open, and no request.
    InTransaction,
    /// A request waits for a server.
    Held,
    /// The session has no server, and no request.
    Detached,
    /// The session is relayed without inspection. No drain waits for it.
    Opaque,
}

pub(super) struct Entry {
    /// The client's key for cancel requests.
    pub(super) key: Vec<u8>,
    pub(super) program: Arc<Program>,
    pub(super) address: SocketAddr,
    pub(super) database: Arc<Database>,
    /// It is absent until a transaction has ended on a primary, and on the read port.
    pub(super) mark: Mutex<Option<Mark>>,
    /// The process ids of its first backend and of the latest ones.
    pub(super) process_ids: Mutex<Vec<u32>>,
    phase: AtomicU8,
    /// The beginning of the phase, by [`Sessions::micros`].
    pub(super) phase_since: AtomicU64,
    /// The beginning of the open transaction, by [`Sessions::millis`].
    pub(super) busy_since: AtomicU64,
    /// The round of the drain for which the session has stopped, plus one.
    drained: AtomicU64,
    /// The server, with the backend's key for cancel requests.
    pub(super) backend: Mutex<Option<(Arc<Server>, Vec<u8>)>>,
    pub(super) obstacle: Mutex<Option<(Obstacle, String)>>,
    /// Cancels a held request, or makes a detached session log in.
    pub(super) cancel: Notify,
    /// The client's transaction was on a lost server, so a cancel could only falsify its outcome.
    pub(super) ignores_cancels: AtomicBool,
    /// The held request may pass the drain. `pass` announces that.
    pub(super) may_pass: AtomicBool,
    pub(super) pass: Notify,
    /// The request of a sweep. `visited` announces it.
    pub(super) visit: Mutex<Option<Visit>>,
    pub(super) visited: Notify,
    /// Closes a reader that is in a transaction.
    pub(super) evicted: Notify,
}

impl Entry {
    pub(super) fn phase(&self) -> Phase {
        [
            Phase::Idle,
            Phase::Busy,
            Phase::InTransaction,
            Phase::Held,
            Phase::Detached,
            Phase::Opaque,
        ][usize::from(self.phase.load(Acquire))]
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Release);
    }

    pub(super) fn set_backend(&self, server: Arc<Server>, key: Vec<u8>) {
        *self.backend.lock() = Some((server, key));
        let id = self.process_id();
        let mut ids = self.process_ids.lock();
        ids.extend(id);
        if ids.len() > MAX_PROCESS_IDS {
            ids.remove(1);
        }
    }

    pub(super) fn process_id(&self) -> Option<u32> {
        Some(u32::from_be_bytes(
            *self.backend.lock().as_ref()?.1.first_chunk()?,
        ))
    }

    pub(super) fn is_on(&self, server: &Server) -> bool {
        self.backend
            .lock()
            .as_ref()
            .is_some_and(|(own, _)| std::ptr::eq(&**own, server))
    }

    /// Returns the age of the open transaction or request. `now` is by [`Sessions::millis`].
    pub(super) fn age(&self, now: u64) -> Option<Duration> {
        matches!(self.phase(), Phase::Busy | Phase::InTransaction)
            .then(|| Duration::from_millis(now.saturating_sub(self.busy_since.load(Relaxed))))
    }

    /// Returns for how long the backend has had nothing to do. `now` is by [`Sessions::micros`].
    pub(super) fn idle_time(&self, now: u64) -> Duration {
        match self.phase() {
            Phase::Idle => {
                Duration::from_micros(now.saturating_sub(self.phase_since.load(Relaxed)))
            }
            _ => Duration::ZERO,
        }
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
    /// The age of the youngest transaction among them.
    pub(crate) youngest: Option<Duration>,
}

/// All sessions of a router.
pub(crate) struct Sessions {
    started: Instant,
    /// When a session last ended, in milliseconds since `started`.
    last_ended: AtomicU64,
    pub(super) entries: Mutex<HashMap<Vec<u8>, Arc<Entry>>>,
    databases: Databases,
    pub(super) passed_cancels: Semaphore,
    pub(super) closed: Mutex<BTreeMap<&'static str, u64>>,
    pub(super) recently_closed: Mutex<VecDeque<(Instant, ListedSession)>>,
    /// The transactions that were open on a lost server, by outcome.
    pub(crate) interrupted: Mutex<BTreeMap<&'static str, u64>>,
    pub(crate) dropped_cancels: AtomicU64,
    pub(crate) barriers: AtomicU64,
    programs: Programs,
    pub(super) returns: Returns,
    pub(super) readers: ReaderQueue,
    pub(super) moves: AtomicU64,
    pub(super) probes: AtomicU64,
    pub(super) held_ms: AtomicU64,
}

impl Default for Sessions {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            last_ended: AtomicU64::default(),
            entries: Mutex::default(),
            databases: Databases::default(),
            passed_cancels: Semaphore::new(MAX_PASSED_CANCELS),
            closed: Mutex::default(),
            recently_closed: Mutex::default(),
            interrupted: Mutex::default(),
            dropped_cancels: AtomicU64::default(),
            barriers: AtomicU64::default(),
            programs: Programs::default(),
            returns: Returns::default(),
            readers: ReaderQueue::default(),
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

    pub(super) fn micros(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.started).as_micros() as u64
    }

    /// Adds a session. Its key is the process id of its first backend, followed by a random secret.
    pub(super) fn add(&self, port: Port, identity: &Identity, process: &[u8]) -> Arc<Entry> {
        let secret_bytes = if identity.minor_version == 0 { 4 } else { 32 };
        let program = self.programs.get(port, identity);
        let database = self.databases.get(port, &identity.database);
        let mut entries = self.entries.lock();
        let key = loop {
            let key = [process, &rand::random::<[u8; 32]>()[..secret_bytes]].concat();
            if !entries.contains_key(&key) {
                break key;
            }
        };
        let entry = Arc::new(Entry {
            key: key.clone(),
            program,
            address: identity.address,
            database,
            mark: Mutex::default(),
            process_ids: Mutex::default(),
            phase_since: AtomicU64::default(),
            phase: AtomicU8::new(Phase::Idle as u8),
            busy_since: AtomicU64::default(),
            drained: AtomicU64::default(),
            backend: Mutex::default(),
            obstacle: Mutex::default(),
            cancel: Notify::new(),
            ignores_cancels: AtomicBool::default(),
            may_pass: AtomicBool::default(),
            pass: Notify::new(),
            visit: Mutex::default(),
            visited: Notify::new(),
            evicted: Notify::new(),
        });
        entries.insert(key, entry.clone());
        entry
    }

    pub(super) fn remove(&self, entry: &Entry) {
        self.last_ended.store(self.millis(Instant::now()), Release);
        self.entries.lock().remove(&entry.key);
        entry.program.set_holder(&entry.key, None);
    }

    /// Returns whether the router has had no session for this time.
    pub(crate) fn is_unused_for(&self, time: Duration) -> bool {
        let is_empty = self.entries.lock().is_empty();
        let last_use = Duration::from_millis(self.last_ended.load(Acquire));
        is_empty && self.started.elapsed() >= last_use + time
    }

    pub(super) fn find(&self, key: &[u8]) -> Option<Arc<Entry>> {
        self.entries.lock().get(key).cloned()
    }

    /// Visits all sessions, so it is too slow to be called for each request.
    pub(crate) fn activity(&self, server: &Server, round: Option<u64>) -> Activity {
        let now = self.millis(Instant::now());
        let mut activity = Activity::default();
        for entry in self.entries.lock().values().filter(|it| it.is_on(server)) {
            let age = entry.age(now);
            activity.oldest = activity.oldest.max(age.unwrap_or_default());
            let is_busy = match round {
                Some(_) if entry.may_pass.load(Acquire) => true,
                Some(round) => {
                    entry.phase() != Phase::Opaque
                        && entry.drained.load(Acquire) != round.wrapping_add(1)
                }
                None => age.is_some(),
            };
            if is_busy {
                activity.busy += 1;
                activity.youngest = Some(
                    age.unwrap_or_default()
                        .min(activity.youngest.unwrap_or(Duration::MAX)),
                );
            }
        }
        activity
    }

    /// Returns whether a session of the primary port is on this server. It may visit all sessions.
    pub(crate) fn has_writer_on(&self, server: &Server) -> bool {
        let entries = self.entries.lock();
        (entries.values()).any(|it| it.program.key.port == Port::Primary && it.is_on(server))
    }

    /// Lets one held request pass a drain, if an open transaction may be waiting for it.
    pub(crate) fn pass_one(&self, server: &Server) {
        let entries = self.entries.lock();
        let entries: Vec<_> = entries.values().filter(|it| it.is_on(server)).collect();
        let phase = |it: &Entry| {
            if it.may_pass.load(Acquire) {
                Phase::Busy
            } else {
                it.phase()
            }
        };
        let phases: Vec<_> = entries
            .iter()
            .map(|it| (phase(it), it.phase_since.load(Relaxed)))
            .collect();
        if let Some(index) = passing::choose(&phases, self.micros(Instant::now())) {
            entries[index].may_pass.store(true, Release);
            entries[index].pass.notify_one();
        }
    }

    pub(super) fn of_program(&self, program: &Arc<Program>) -> Vec<Arc<Entry>> {
        self.entries
            .lock()
            .values()
            .filter(|it| Arc::ptr_eq(&it.program, program))
            .cloned()
            .collect()
    }
}
