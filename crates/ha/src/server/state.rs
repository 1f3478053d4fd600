//! The progress of a start, and of the running job.

use std::time::Duration;

use primacy_model::{Lsn, Timeline};

use crate::decision::Job;
use crate::server::final_wal::FinalWal;
use crate::time::Moment;

/// The running job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobInFlight {
    pub job: Job,
    pub since: Moment,
    /// The server can run without this job: a requested restart may be refused, and the stop for a switchover may be postponed.
    pub is_optional: bool,
    pub start_options: StartOptions,
    /// Cancellation was requested.
    pub cancelling: bool,
    /// During the stop of a switchover: its request is gone.
    pub is_withdrawn: bool,
    /// During a stop: no client backend is left that could acknowledge a commit.
    pub no_backends: bool,
    /// During a stop: the position of the shutdown checkpoint, while the postmaster is still running.
    pub final_wal: Option<FinalWal>,
    /// A progress message for operators.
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
    /// When the server last responded, its `synchronous_commit` made commits wait for standbys.
    pub commits_wait: bool,
    /// The data directory is a new copy that has not been started.
    pub copied: bool,
    /// The agent is about to exit, and has tried to make the next start of its stopped primary read-only.
    pub left_read_only: bool,
    /// The last postmaster whose shutdown the agent has turned into a fast one.
    pub hastened: Option<primacy_model::PostmasterIdentity>,
    /// When the agent last tried to repair changed files.
    pub files_repaired_at: Option<Moment>,
}

/// What every start of a standby must observe, whichever job it is part of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartOptions {
    /// The timeline of the cluster's primary. The archive may have later ones that are not the cluster's.
    pub leader_timeline: Option<Timeline>,
    /// Without a primary, how far the last one has written. A timeline that forks before that is not the cluster's either.
    pub last_position: Option<(Timeline, Lsn)>,
    /// Recover a restore up to its target instead of making it a standby.
    pub keeps_restore: bool,
    /// Start without `restore_command`.
    pub skips_archive: bool,
    /// Withhold `restore_command` until the WAL has matched the primary's.
    pub is_unverified: bool,
}
