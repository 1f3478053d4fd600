//! What the sessions on a server and its control connection tell each other about commits. Sessions take no lock for it.

use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU8, AtomicUsize};
use std::time::Instant;

use tokio::sync::Notify;

use crate::lineage::{Durability, Mark};

/// The states of the latest commit: whether a reading of the WAL position has followed it.
const READ: u8 = 0;
const UNREAD: u8 = 1;
const BEING_READ: u8 = 2;

#[derive(Default)]
pub(crate) struct Commits {
    generation: AtomicUsize,
    /// The server's `synchronous_commit`, as an index of [`Durability::ALL`].
    durability: AtomicU8,
    state: AtomicU8,
    /// Asks for the next reading at once.
    pub(super) hurry: Notify,
}

impl Commits {
    /// Records that a session may just have committed. `default` is the session's own default, which overrides the server's.
    pub(crate) fn mark(&self, default: Option<Durability>) -> Mark {
        let at = Instant::now();
        // A store on each call would move the cache line between the threads.
        if self.state.load(SeqCst) != UNREAD {
            self.state.store(UNREAD, SeqCst);
        }
        Mark {
            generation: self.generation(),
            at,
            durability: default
                .unwrap_or_else(|| Durability::ALL[usize::from(self.durability.load(Relaxed))]),
        }
    }

    pub(crate) fn generation(&self) -> usize {
        self.generation.load(Relaxed)
    }

    pub(crate) fn set_generation(&self, generation: usize) {
        self.generation.store(generation, Relaxed);
    }

    pub(super) fn set_durability(&self, durability: Durability) {
        self.durability.store(durability as u8, Relaxed);
    }

    pub(super) fn are_read(&self) -> bool {
        self.state.load(SeqCst) == READ
    }

    /// Records the start of a reading. Call it before the reading gets its time.
    pub(super) fn begin_reading(&self) {
        let _ = (self.state).compare_exchange(UNREAD, BEING_READ, SeqCst, SeqCst);
    }

    pub(super) fn end_reading(&self) {
        let _ = (self.state).compare_exchange(BEING_READ, READ, SeqCst, SeqCst);
    }
}
