//! The return to the kept member's data, and the members that have another version than the cluster.

use primacy_model::{
    Cluster, DataDirectory, MemberName, Process, SyncState, UpgradePhase, UpgradeRecord,
    UpgradeState, UpgradeStep,
};

use super::state::UpgradeTask;
use super::{committed, leads, record_of, retry_at, spawn, stay_stopped, wants_new_copy};
use crate::decision::{Step, StoreStep};
use crate::race::members::race_members;
use crate::race::state::RACE_INTERVAL;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{failsafe, operation};

/// Returns why this member's data has another version than the cluster.
pub(super) fn other_version(s: &Situation<'_>, cluster: &Cluster) -> Option<String> {
    let mine = s.server.system_identifier.as_ref();
    let theirs = cluster.initialize.system_identifier();
    if let Some(marker) = s.server.upgrade.marker()
        && marker.step == UpgradeStep::Exchanged
        && theirs == Some(&marker.old_identifier)
        // Without data, the old files must still go before a copy of the old version takes their place.
        && mine.map_or(s.server.data_directory == DataDirectory::Empty, |_| mine != theirs)
        && record_of(cluster, marker).is_none_or(|it| it.phase != UpgradePhase::Committed)
    {
        return Some("the cluster has returned to the version from before the upgrade".into());
    }
    let (record, mine) = (cluster.upgrade_record()?, mine?);
    let is_old = *mine == record.old_identifier;
    let is_new = record.new_identifier() == Some(mine);
    let has_old = theirs == Some(&record.old_identifier);
    let has_new = theirs.is_some() && theirs == record.new_identifier();
    // An operator who deletes `/initialize` after the end admits any data, as without an upgrade.
    let is_missed = match record.phase {
        UpgradePhase::Committed => is_old,
        UpgradePhase::Finished => is_old && has_new,
        UpgradePhase::Reverted if is_new && (has_old || has_new) => {
            return Some(format!(
                "the upgrade to PostgreSQL {} was reverted",
                record.to
            ));
        }
        _ => false,
    };
    let is_older = s.server.major_version.is_some_and(|it| it < record.from);
    (is_missed || is_older && (has_old || has_new) && Some(mine) != theirs)
        .then(|| "this member has missed a major upgrade".into())
}

/// Keeps the server stopped until an operator requests a new copy.
pub(super) fn left_behind(
    s: &Situation<'_>,
    cluster: &Cluster,
    problem: &str,
    why: &mut Reasons,
) -> Step {
    why.record(Rule::UpgradeOtherVersion, problem);
    why.summary(format!("{problem}; run `reinit` for this member"));
    let is_empty = s.server.data_directory == DataDirectory::Empty;
    if s.server.process != Process::Absent
        || cluster.is_led_by(s.me())
        || !wants_new_copy(s) && !is_empty
    {
        return stay_stopped(s, cluster);
    }
    // A copy would put its tablespaces into directories that the marker lists.
    match (s.server.upgrade.marker(), &s.memory.operation) {
        (None, Some(operation)) => operation::decide(s, cluster, operation, why),
        (Some(marker), _)
            if marker.step == UpgradeStep::Exchanged
                && s.memory.upgrade.task.is_none()
                && retry_at(s).is_none() =>
        {
            spawn(UpgradeTask::CleanUp)
        }
        _ => Step::Wait,
    }
}

/// Decides for a member with the old version. The revert ends with the write of `/initialize`.
pub(super) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    if s.server.system_identifier.as_ref() != Some(&record.old_identifier) {
        return Ok(None);
    }
    if cluster.initialize.system_identifier() != record.new_identifier() {
        let is_open = !record.archive_ready;
        return Ok(is_open
            .then(|| committed::complete(s, cluster, record, why))
            .flatten());
    }
    why.summary("reverting the major upgrade");
    if record.keep.as_ref() != Some(s.me()) {
        why.record(Rule::UpgradeRevert, "the kept member does not lead yet");
        return Ok(Some(stay_stopped(s, cluster)));
    }
    if !leads(s, cluster) {
        return take_lock(s, cluster, record, why).map(Some);
    }
    let sync = &cluster.sync;
    if sync.is_active() && !(sync.has_leader(s.me()) && sync.standbys.is_empty()) {
        why.record(Rule::UpgradeRevert, "/sync describes the new version");
        return Ok(Some(Step::Store(StoreStep::WriteSync(SyncState {
            leader: Some(s.me().clone()),
            version: sync.version,
            ..SyncState::default()
        }))));
    }
    Ok(Some(committed::switch_keys(record, why)))
}

/// Takes the free lock without a comparison of WAL, once no primary of the new version can accept writes without that lock.
fn take_lock(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> RuleResult<Step> {
    let has_stopped = |name: &MemberName| {
        let state = record.progress_of(cluster, name).map(|it| it.state);
        name == s.me() || state == Some(UpgradeState::LeftBehind)
    };
    let present = cluster.members.iter().map(|member| &member.name);
    let mut everybody = present
        .chain(&record.members)
        .chain(cluster.failsafe.keys());
    let peers = || race_members(s, cluster);
    let is_safe = cluster.is_unlocked()
        && (everybody.all(has_stopped)
            || !s.global.pause
                && cluster.lease_holder.is_none()
                && !failsafe::others_may_have_promised(s, cluster, peers, why)?
                && (cluster.failsafe.is_empty()
                    || cluster.failsafe.contains_key(s.me())
                    || failsafe::no_leader_relies_on_promises(s, cluster, peers)?));
    if !is_safe {
        why.record(
            Rule::UpgradeRevert,
            "a primary of the new version may still accept writes",
        );
        return Ok(Step::WaitUntil(s.now + RACE_INTERVAL));
    }
    why.record(
        Rule::UpgradeRevert,
        "I am the kept member, and the lock is free",
    );
    Ok(Step::Store(StoreStep::AcquireLeader { failover: None }))
}
