//! The clock by which leases are measured.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Returns the boot-time clock. It cannot be set, and also advances while the host is suspended, when leases expire as well.
pub fn boottime() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    let nanoseconds = u32::try_from(time.tv_nsec).unwrap_or_default();
    Duration::new(time.tv_sec.unsigned_abs(), nanoseconds)
}
