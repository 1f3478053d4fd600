//! Describes the progress of a major upgrade.

use primacy_model::{Cluster, Member, ReplicationState, UpgradePhase, UpgradeRecord, UpgradeState};

pub(crate) fn meaning(phase: UpgradePhase) -> &'static str {
    match phase {
        UpgradePhase::Preparing => "initdb and checkpoints",
        UpgradePhase::Converting => "writes stop, and pg_upgrade runs",
        UpgradePhase::Staging => "the standbys download the new catalogs",
        UpgradePhase::Committed => "point of no return",
        UpgradePhase::Finished => "all members run the new version",
        UpgradePhase::Aborted => "back to the old version",
        UpgradePhase::Reverted => "back to the data of the kept member",
    }
}

pub(crate) fn activity(
    record: &UpgradeRecord,
    cluster: &Cluster,
    member: &Member,
) -> Option<String> {
    let progress = record.progress_of(cluster, &member.name)?;
    let state = match progress.state {
        UpgradeState::Failed => return Some(format!("failed: {}", progress.detail.as_ref()?)),
        _ if progress.detail.is_some() => return progress.detail.clone(),
        UpgradeState::Working => return None,
        UpgradeState::Prepared => "prepared",
        UpgradeState::Staged => "the new data directory is ready",
        UpgradeState::Exchanged if streams(member) => "streams with the new version",
        UpgradeState::Exchanged => "has the new version",
        UpgradeState::Finished => "the old files are deleted",
        UpgradeState::Undone => "has the old version",
        UpgradeState::LeftBehind => "needs reinit",
    };
    Some(state.into())
}

pub(crate) fn streams(member: &Member) -> bool {
    member.data.replication_state == Some(ReplicationState::Streaming)
}
