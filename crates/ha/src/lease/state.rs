//! The lease of the leader key, and the fence that enforces it.

use crate::time::Moment;

/// This member's knowledge of its leadership. Only a renewal that is confirmed in time extends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Lease {
    /// This member does not lead.
    #[default]
    None,
    /// This member leads up to `until`, which is counted from before the last successful renewal was sent.
    Held {
        until: Moment,
        /// When renewals began to fail, or `None` if the last one succeeded.
        failing_since: Option<Moment>,
    },
}

impl Lease {
    pub fn is_held(self, now: Moment) -> bool {
        matches!(self, Lease::Held { until, .. } if now < until)
    }
}

/// The state of the fence, the process that kills PostgreSQL if the lease expires and the agent cannot act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum FenceState {
    /// The fence has no deadline, or is neither running nor needed.
    #[default]
    Disarmed,
    /// The fence has the deadline.
    Armed,
    /// The fence has killed the server.
    Fired,
    /// The fence is needed, but cannot be started or given the deadline.
    Failed,
}

impl FenceState {
    /// Returns the text for status responses, member keys, and `list`.
    pub fn published_name(self) -> Option<&'static str> {
        match self {
            FenceState::Disarmed => None,
            FenceState::Armed => Some("armed"),
            FenceState::Fired => Some("fired"),
            FenceState::Failed => Some("failed"),
        }
    }
}
