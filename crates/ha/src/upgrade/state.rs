//! The work of a major upgrade, and what a member remembers of it.

use primacy_model::{Lsn, UpgradePhase, UpgradeRecord};

use crate::time::Moment;

/// A job of a major upgrade. Its result appears in the marker.
#[derive(Clone, Debug, PartialEq)]
pub enum UpgradeJob {
    /// Run `pg_upgrade` on the stopped primary, and pack the new files for the standbys.
    Convert(Box<UpgradeRecord>),
    /// Build the new data directory of a running standby.
    Stage {
        record: Box<UpgradeRecord>,
        /// The address of the member that has the new files.
        api_url: String,
    },
    /// Stop the old server, and replace its data directory with the new one.
    Exchange { id: String },
    /// End the servers of `pg_upgrade`, and delete what the marker lists. The member's own server keeps running.
    Undo,
}

/// Work of a major upgrade that runs beside the passes. At most one task runs at a time.
#[derive(Clone, Debug, PartialEq)]
pub enum UpgradeTask {
    /// Run a checkpoint. The leader also runs `initdb`.
    Prepare(Box<UpgradeRecord>),
    /// On the new primary: run `after_upgrade`, collect statistics unless `is_revert` is set, and test the archive.
    Complete { from: u32, to: u32, is_revert: bool },
    /// Delete the old data directory and the marker.
    CleanUp,
}

/// What a member remembers of a major upgrade.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct UpgradeProgress {
    /// What applies only to the record's present id and phase.
    pub phase: PhaseProgress,
    /// The id for which this agent has requested `converting`, and when.
    pub converting_since: Option<(String, Moment)>,
    /// The running task.
    pub task: Option<UpgradeTask>,
    /// A job of the upgrade has left the server stopped, and this member has not lost the lock since.
    pub may_resume: bool,
    /// The archive may still contain the WAL of the other version.
    pub withholds_archive: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PhaseProgress {
    /// The id and the phase of the record that was read last.
    pub of: Option<(String, UpgradePhase)>,
    /// When they were first read.
    pub since: Moment,
    /// The position of the primary at that time, or when it responded next.
    pub position: Option<Lsn>,
    pub is_prepared: bool,
    /// The error of the last job or task except [`UpgradeTask::Complete`], and its time.
    pub failure: Option<(String, Moment)>,
    /// The result of [`UpgradeTask::Complete`], and its time.
    pub completion: Option<(Result<Vec<String>, String>, Moment)>,
}

impl UpgradeJob {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            UpgradeJob::Convert(_) => "major upgrade: pg_upgrade",
            UpgradeJob::Stage { .. } => "major upgrade: staging",
            UpgradeJob::Exchange { .. } => "major upgrade: exchange",
            UpgradeJob::Undo => "major upgrade: undo",
        }
    }
}

impl UpgradeTask {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            UpgradeTask::Prepare(_) => "prepare the major upgrade",
            UpgradeTask::Complete { .. } => "run after_upgrade, and test the archive",
            UpgradeTask::CleanUp => "delete the files from before the major upgrade",
        }
    }
}
