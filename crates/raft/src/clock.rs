//! The leader's clock.

use std::time::Duration;

use crate::command::Millis;

/// The period in which one member leads. Group time advances from `base` at the rate of this host's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderEpoch {
    /// Log index of the entry that began the epoch.
    pub(crate) index: u64,
    /// Group time at the start of the epoch.
    pub(crate) base: Millis,
    /// This host's boot-time clock at the start of the epoch.
    pub(crate) anchor: Duration,
}

impl LeaderEpoch {
    /// Converts a reading of the boot-time clock to group time, rounded down.
    pub(crate) fn at(&self, now: Duration) -> Millis {
        let elapsed = now.saturating_sub(self.anchor).as_millis();
        self.base
            .saturating_add(u64::try_from(elapsed).unwrap_or(Millis::MAX))
    }
}

/// Converts a TTL to milliseconds, rounded up.
pub(crate) fn millis(ttl: Duration) -> Millis {
    Millis::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(Millis::MAX)
}
