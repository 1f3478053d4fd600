//! Requests of operators that have not been completed.

use std::time::Duration;

use crate::server::final_wal::FinalWal;
use crate::time::Moment;

/// The progress of the agent's shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shutdown {
    pub since: Moment,
    /// The shutdown has stopped PostgreSQL.
    pub has_stopped: bool,
    /// The final WAL position, if known.
    pub final_wal: Option<FinalWal>,
    /// The stop failed: nothing more can be done.
    pub stop_failed: bool,
    /// Leave PostgreSQL running: this member never joined.
    pub leave_server: Option<i32>,
}

/// An operator's request that has not started yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PendingOperation {
    /// Restart PostgreSQL.
    Restart {
        /// How long the start may take.
        timeout: Option<Duration>,
    },
    /// Replace the data directory with a new copy.
    Reinitialize {
        /// Only from the leader.
        from_leader: bool,
        /// Cancel the running job first.
        force: bool,
    },
}

impl PendingOperation {
    /// Returns the name that operators see.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            PendingOperation::Restart { .. } => "restart",
            PendingOperation::Reinitialize { .. } => "reinitialize",
        }
    }
}
