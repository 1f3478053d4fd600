//! The state of the watchdog device.

use crate::lease::deadlines::Countdown;
use crate::time::Moment;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct WatchdogProgress {
    /// The device is open and counting down. Only this agent can close its own descriptor, so there is nothing to observe.
    pub active: bool,
    /// When the last activation failed.
    pub failed_at: Option<Moment>,
    pub countdown: Option<Countdown>,
}
