//! The state of the watchdog device.

use crate::time::Moment;

/// The watchdog device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct WatchdogProgress {
    /// It is open and counts.
    pub active: bool,
    /// When it was last tried in vain.
    pub failed_at: Option<Moment>,
}
