//! The lease of the leader key, and the fence that enforces it.

use crate::time::Moment;

/// What this member knows of its leadership. Only a renewal that was answered in time makes it true.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Lease {
    /// It does not lead.
    #[default]
    None,
    /// It leads until then, counted from before the last successful renewal was sent.
    Held {
        /// The deadline.
        until: Moment,
        /// Since when renewals fail; `None` when the last one succeeded.
        failing_since: Option<Moment>,
    },
}

impl Lease {
    /// Whether it leads at that moment.
    pub fn is_held(self, now: Moment) -> bool {
        matches!(self, Lease::Held { until, .. } if now < until)
    }
}

/// The fence: the process that kills PostgreSQL when the lease ends and the agent cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum FenceState {
    /// It holds no deadline, or does not run and is not needed.
    #[default]
    Disarmed,
    /// It holds the deadline.
    Armed,
    /// It has killed the server.
    Fired,
    /// It is needed, and cannot be started or told.
    Failed,
}

impl FenceState {
    /// As status documents, member keys and `list` have it, when there is something to say.
    pub fn told(self) -> Option<&'static str> {
        match self {
            FenceState::Disarmed => None,
            FenceState::Armed => Some("armed"),
            FenceState::Fired => Some("fired"),
            FenceState::Failed => Some("failed"),
        }
    }
}
