//! The progress of a start, and of the running job.

use std::time::Duration;

use primacy_model::Lsn;

use crate::decision::Job;
use crate::time::Moment;

/// The long action under way.
#[derive(Clone, Debug, PartialEq)]
pub struct JobInFlight {
    /// Which.
    pub job: Job,
    /// Since when.
    pub since: Moment,
    /// A restart that an operator or a schedule requested. The server can run without it, so it may be refused.
    pub is_optional: bool,
    /// It was told to end.
    pub cancelling: bool,
    /// Stop: no client is left to whom a commit could be acknowledged.
    pub no_backends: bool,
    /// Stop: the shutdown checkpoint is written, the postmaster still lives.
    pub shutdown_lsn: Option<Lsn>,
    /// How far it is, for people.
    pub progress: Option<String>,
}

/// The progress of starting PostgreSQL.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StartProgress {
    /// When PostgreSQL was first observed starting.
    pub since: Option<Moment>,
    /// When a killed server was first observed that has not ended yet.
    pub dying_since: Option<Moment>,
    /// The limit that an operator has set for this start.
    pub timeout: Option<Duration>,
    /// When the last start failed.
    pub failed_at: Option<Moment>,
    /// Single-user crash recovery has run since the last successful start.
    pub crash_recovery_tried: bool,
    /// The data directory is a new copy that has not been started.
    pub copied: bool,
}
