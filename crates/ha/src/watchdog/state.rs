//! The state of the watchdog device.

use crate::time::Moment;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct WatchdogProgress {
    /// The device is open and counting down.
    pub active: bool,
    /// When the last activation failed.
    pub failed_at: Option<Moment>,
    /// When the device resets the host, unless it is pinged or closed.
    pub expires_at: Option<Moment>,
    /// When a leader whose renewals fail must begin to stop its server, so that the device does not reset the host.
    pub demotion_due: Option<Moment>,
}

impl WatchdogProgress {
    pub(crate) fn is_demotion_due(&self, now: Moment) -> bool {
        self.demotion_due.is_some_and(|due| now >= due)
    }
}
