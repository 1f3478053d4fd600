//! Injects message loss in tests.

use std::sync::atomic::{AtomicBool, Ordering};

/// The directions in which one member or client drops messages. Its connections stay open.
#[derive(Default)]
pub(crate) struct Faults {
    mute: AtomicBool,
    deaf: AtomicBool,
}

impl Faults {
    /// Returns true if outgoing messages are dropped.
    pub(crate) fn mute(&self) -> bool {
        self.mute.load(Ordering::Relaxed)
    }

    /// Returns true if incoming messages are dropped.
    pub(crate) fn deaf(&self) -> bool {
        self.deaf.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn set(&self, mute: bool, deaf: bool) {
        self.mute.store(mute, Ordering::Relaxed);
        self.deaf.store(deaf, Ordering::Relaxed);
    }
}
