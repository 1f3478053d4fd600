//! The steps of an upgrade after its commit.

use std::time::Duration;

use primacy_model::{
    Cluster, MemberName, ReplicationState, UpgradeMarker, UpgradePhase, UpgradeRecord,
    UpgradeState, UpgradeStep,
};

use super::state::{UpgradeJob, UpgradeTask};
use super::{leads, retry_at, spawn, start, stay_stopped, step_in, write};
use crate::decision::{Step, StoreStep};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Time between two attempts to complete the upgrade. Each runs the operator's command and switches a WAL segment.
const COMPLETION_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn exchange(
    s: &Situation<'_>,
    cluster: &Cluster,
    marker: &UpgradeMarker,
    why: &mut Reasons,
) -> Step {
    why.summary("exchanging the data directory for the new version");
    if retry_at(s).is_some() {
        why.record(
            Rule::UpgradeExchange,
            "the exchange has failed: another member should lead until it is repeated",
        );
        return stay_stopped(s, cluster);
    }
    why.record(Rule::UpgradeExchange, "the upgrade is committed");
    start(UpgradeJob::Exchange {
        id: marker.id.clone(),
    })
}

pub(super) fn keep(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    why.record(Rule::UpgradeKeep, "the record names me as the kept member");
    why.summary("keeping the data from before the major upgrade");
    stay_stopped(s, cluster)
}

/// Decides for a member that has the new version.
pub(super) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    let mine = s.server.system_identifier.as_ref()?;
    if record.new_identifier() != Some(mine) {
        return None;
    }
    match record.phase {
        UpgradePhase::Committed
            if cluster.initialize.system_identifier() == Some(&record.old_identifier) =>
        {
            Some(switch_keys(record, why))
        }
        UpgradePhase::Committed if !record.archive_ready => complete(s, cluster, record, why),
        UpgradePhase::Committed => finish(s, cluster, record, why),
        UpgradePhase::Finished
            if step_in(s, record) == Some(UpgradeStep::Exchanged)
                && s.wal().is_some()
                && s.memory.upgrade.task.is_none()
                && retry_at(s).is_none() =>
        {
            why.record(Rule::UpgradeFinish, "the upgrade is finished");
            why.summary("deleting the files from before the major upgrade");
            Some(spawn(UpgradeTask::CleanUp))
        }
        _ => None,
    }
}

pub(super) fn switch_keys(record: &UpgradeRecord, why: &mut Reasons) -> Step {
    let phase = record.phase.as_str();
    why.record(
        Rule::UpgradeSwitchKeys,
        format!("the upgrade is {phase}, and /initialize has the identifier of the other version"),
    );
    why.summary("writing the keys of this version");
    Step::Store(StoreStep::SwitchKeys(Box::new(record.clone())))
}

fn is_leading_primary(s: &Situation<'_>, cluster: &Cluster) -> bool {
    leads(s, cluster) && s.wal().is_some() && s.is_primary()
}

/// Makes the archive ready for the version that runs.
pub(super) fn complete(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    if !is_leading_primary(s, cluster) || s.memory.upgrade.task.is_some() {
        return None;
    }
    match &s.memory.upgrade.phase.completion {
        Some((Ok(remaining_work), _)) => {
            why.record(Rule::UpgradeComplete, "the archive works");
            why.summary("letting the standbys use the archive again");
            let record = UpgradeRecord {
                archive_ready: true,
                remaining_work: remaining_work.clone(),
                ..record.clone()
            };
            write(cluster, record)
        }
        Some((Err(_), at)) if s.now.since(*at) < COMPLETION_INTERVAL => None,
        _ => {
            why.record(Rule::UpgradeComplete, "the primary accepts writes");
            why.summary("completing the major upgrade");
            let is_revert = record.phase == UpgradePhase::Reverted;
            let (from, to) = match is_revert {
                true => (record.to, record.from),
                false => (record.from, record.to),
            };
            Some(spawn(UpgradeTask::Complete {
                from,
                to,
                is_revert,
            }))
        }
    }
}

fn finish(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    let streams_new_version = |name: &MemberName| {
        let state = record.progress_of(cluster, name).map(|it| it.state);
        let replication = cluster
            .member(name)
            .and_then(|it| it.data.replication_state);
        state == Some(UpgradeState::Exchanged) && replication == Some(ReplicationState::Streaming)
    };
    let mut standbys = record.members.iter().filter(|name| *name != s.me());
    if !is_leading_primary(s, cluster)
        || record.keep.is_some()
        || !standbys.all(streams_new_version)
    {
        return None;
    }
    why.record(Rule::UpgradeFinish, "all members run the new version");
    why.summary("finishing the major upgrade");
    let record = UpgradeRecord {
        phase: UpgradePhase::Finished,
        ..record.clone()
    };
    write(cluster, record)
}
