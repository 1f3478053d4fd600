//! Requests of operators that have not been completed.

use std::time::Duration;

use primacy_model::Lsn;

use crate::time::Moment;

/// The end of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shutdown {
    /// Since when.
    pub since: Moment,
    /// PostgreSQL has stopped by it, and where its WAL ended.
    pub stopped: Option<Option<Lsn>>,
    /// The stop failed: nothing more can be done.
    pub stop_failed: bool,
    /// Leave PostgreSQL running: this member never joined.
    pub leave_server: Option<i32>,
}

/// What an operator asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingOperation {
    /// Restart PostgreSQL.
    Restart {
        /// How long the start may take.
        timeout: Option<Duration>,
    },
    /// Copy the data directory anew.
    Reinitialize {
        /// Only from the leader.
        from_leader: bool,
        /// The long action under way is to be cancelled first.
        force: bool,
    },
}

impl PendingOperation {
    /// As operators are told of it.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            PendingOperation::Restart { .. } => "restart",
            PendingOperation::Reinitialize { .. } => "reinitialize",
        }
    }
}
