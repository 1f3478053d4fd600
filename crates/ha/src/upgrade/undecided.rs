//! The steps of an upgrade up to its commit or abort.

use std::time::Duration;

use primacy_model::{
    Cluster, ControlState, MemberName, Process, State, UpgradePhase, UpgradeRecord, UpgradeState,
    UpgradeStep,
};

use super::state::{UpgradeJob, UpgradeTask};
use super::{leads, spawn, start, step_in, write};
use crate::decision::{Job, LogLevel, Step, StopMode, StopReason};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::server::state::JobInFlight;
use crate::situation::Situation;

/// Maximum time for the phase `preparing`. Clients do not notice it, and a checkpoint of a large server takes minutes.
pub(super) const PREPARATION_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum replay lag with which the primary stops, in bytes. The standbys replay the rest while `pg_upgrade` runs.
const REPLAY_LAG_MAX: u64 = 16 << 20;

pub(super) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    if let Some(step) = abort(s, cluster, record, why) {
        return Some(step);
    }
    if !record.members.contains(s.me()) {
        return None;
    }
    match (record.phase, record.leader == *s.me()) {
        (UpgradePhase::Preparing, _) if !s.memory.upgrade.phase.is_prepared => {
            prepare(s, record, why)
        }
        (UpgradePhase::Preparing, true) => begin_outage(s, cluster, record, why),
        (UpgradePhase::Preparing, false) => None,
        (UpgradePhase::Converting, true) => convert(s, cluster, record, why),
        (_, true) => commit(s, cluster, record, why),
        (_, false) => stage(s, cluster, record, why),
    }
}

/// Returns the step that cannot wait for the end of the job.
pub(crate) fn during_job(
    s: &Situation<'_>,
    cluster: &Cluster,
    job: &JobInFlight,
    why: &mut Reasons,
) -> Option<Step> {
    let record = cluster.upgrade_record();
    let undecided = record.filter(|record| record.phase.is_undecided());
    if let Some(step) = undecided.and_then(|record| abort(s, cluster, record, why)) {
        return Some(step);
    }
    let Job::Upgrade(UpgradeJob::Convert(own) | UpgradeJob::Stage { record: own, .. }) = &job.job
    else {
        return None;
    };
    let reason = match undecided {
        _ if job.cancelling => return None,
        Some(record) if record.id == own.id && has_its_leader(s, cluster, record) => return None,
        Some(record) if record.id == own.id => "the leader of the upgrade may be lost",
        _ => "the upgrade is aborted",
    };
    why.record(Rule::UpgradeAbort, reason);
    why.summary(format!("cancelling the job: {reason}"));
    Some(Step::CancelJob)
}

/// Returns whether no failover is in progress.
fn has_its_leader(s: &Situation<'_>, cluster: &Cluster, record: &UpgradeRecord) -> bool {
    let seal = &s.memory.seal;
    let is_suspected = seal.silence.as_ref().is_some_and(|it| it.is_suspicious);
    cluster.is_led_by(&record.leader) && !is_suspected && seal.requested.is_none()
}

fn abort(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    let reason = if record.leader == *s.me() {
        leaders_obstacle(s, cluster, record).or_else(|| members_obstacle(cluster, record))?
    } else if cluster.is_led_by(s.me()) {
        format!("{} has taken over from {}", s.me(), record.leader)
    } else {
        return None;
    };
    let text = format!("aborting the major upgrade: {reason}");
    why.record_and_log(Rule::UpgradeAbort, LogLevel::Warning, &text);
    why.summary(text);
    write(cluster, record.aborted(&reason)?)
}

/// Returns why the leader of the upgrade cannot continue.
fn leaders_obstacle(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
) -> Option<String> {
    let (me, memory) = (s.me(), &s.memory.upgrade);
    if !leads(s, cluster) {
        return Some(format!("{me} has lost the leader lock"));
    }
    if let Some((error, _)) = &memory.phase.failure {
        return Some(format!("{me}: {error}"));
    }
    if record.phase == UpgradePhase::Preparing {
        if !s.is_primary() {
            return Some(format!("PostgreSQL on {me} is not running as the primary"));
        }
        let limit = PREPARATION_TIMEOUT.as_secs();
        return (s.now.since(memory.phase.since) >= PREPARATION_TIMEOUT).then(|| {
            let obstacle = unready(s, cluster, record);
            let obstacle = obstacle.unwrap_or_else(|| format!("{me} is not prepared"));
            format!("after {limit} s, {obstacle}")
        });
    }
    let Some((_, since)) = (memory.converting_since.as_ref()).filter(|(id, _)| *id == record.id)
    else {
        return Some(format!("the agent of {me} has restarted"));
    };
    if s.memory.state == State::StopFailed {
        return Some(format!("PostgreSQL on {me} could not be stopped"));
    }
    (s.now.since(*since).as_secs() >= record.max_outage).then(|| {
        let late = first_without(s, cluster, record, UpgradeState::Staged);
        let obstacle = match late.filter(|_| record.phase == UpgradePhase::Staging) {
            Some(name) => format!("{name} has not staged"),
            None => format!("{me} has not converted its data"),
        };
        format!("after max_outage, {} s, {obstacle}", record.max_outage)
    })
}

fn members_obstacle(cluster: &Cluster, record: &UpgradeRecord) -> Option<String> {
    // Such a member would be left behind. If it is a Patroni, it would also be promoted without an abort.
    let mut names = cluster.members.iter().map(|member| &member.name);
    if let Some(name) = names.find(|name| !record.members.contains(name)) {
        return Some(format!("{name} has joined the cluster"));
    }
    let mut standbys = record.members.iter().filter(|name| **name != record.leader);
    standbys.find_map(|name| {
        if cluster.member(name).is_none() {
            return Some(format!("{name} has left the cluster"));
        }
        let progress = record.progress_of(cluster, name)?;
        let error = progress.detail.as_deref().unwrap_or("a step has failed");
        (progress.state == UpgradeState::Failed).then(|| format!("{name}: {error}"))
    })
}

/// Returns a standby that does not publish this state.
fn first_without<'a>(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &'a UpgradeRecord,
    state: UpgradeState,
) -> Option<&'a MemberName> {
    let mut standbys = record.members.iter().filter(|name| *name != s.me());
    standbys.find(|name| record.progress_of(cluster, name).map(|it| it.state) != Some(state))
}

fn prepare(s: &Situation<'_>, record: &UpgradeRecord, why: &mut Reasons) -> Option<Step> {
    let memory = &s.memory.upgrade;
    let has_other_marker = s.server.upgrade.marker().is_some() && step_in(s, record).is_none();
    if memory.task.is_some()
        || memory.phase.failure.is_some()
        || s.wal().is_none()
        || has_other_marker
    {
        return None;
    }
    let text = format!("preparing the upgrade to PostgreSQL {}", record.to);
    why.record(Rule::UpgradePrepare, &text);
    why.summary(text);
    Some(spawn(UpgradeTask::Prepare(Box::new(record.clone()))))
}

/// Returns why the primary must not stop yet.
fn unready(s: &Situation<'_>, cluster: &Cluster, record: &UpgradeRecord) -> Option<String> {
    if let Some(name) = first_without(s, cluster, record, UpgradeState::Prepared) {
        return Some(format!("{name} is not prepared"));
    }
    let Some(wal) = s.wal() else {
        return Some("the primary does not respond".into());
    };
    if s.memory.operation.is_some() || cluster.failover.is_some() {
        return Some("a restart or a change of the leader is pending".into());
    }
    // A small lag proves nothing if it does not shrink.
    let recent = s.memory.upgrade.phase.position.unwrap_or(wal.flush_lsn);
    let standby = s.others(cluster).find_map(|member| {
        let name = &member.name;
        let mut senders = wal.senders.iter();
        let sender = senders.find(|it| name.matches_application_name(&it.application_name));
        let replayed = match sender {
            Some(sender) => sender.replay_lsn.filter(|it| {
                sender.state == "streaming" && it.behind(wal.flush_lsn) < REPLAY_LAG_MAX
            }),
            None => member
                .replicates_from()
                .map(|_| member.data.replay_lsn.unwrap_or(recent)),
        };
        match replayed {
            None => Some(format!(
                "{name} does not stream with less than 16 MB of replay lag"
            )),
            Some(replayed) => (replayed < recent).then(|| {
                format!("the replay of {name} has not reached {recent}; a query may block it")
            }),
        }
    });
    // The shutdown waits for each consumer, and pg_upgrade refuses a slot with unconfirmed changes.
    let mut slots = wal
        .slots
        .iter()
        .flatten()
        .filter(|it| it.active && !record.recreate_slots.contains(&it.name));
    let slot = slots.find(|it| {
        it.confirmed_flush_lsn
            .is_some_and(|confirmed| confirmed < recent)
    });
    standby.or(slot.map(|it| {
        format!(
            "the consumer of the slot {} has not confirmed {recent}",
            it.name
        )
    }))
}

fn begin_outage(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    if let Some(obstacle) = unready(s, cluster, record) {
        why.record(Rule::UpgradePrepare, obstacle);
        return None;
    }
    why.record(Rule::UpgradeConvert, "all members are prepared");
    why.summary("beginning the conversion");
    let record = UpgradeRecord {
        phase: UpgradePhase::Converting,
        converting_at: Some(s.wall),
        ..record.clone()
    };
    write(cluster, record)
}

fn convert(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    if let Process::Running(_) = s.server.process {
        why.record(Rule::UpgradeConvert, "the phase is converting");
        why.summary("stopping the primary for the major upgrade");
        return Some(Step::StartJob(Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: Some(Duration::from_secs(record.max_outage)),
            reason: StopReason::Upgrade,
        }));
    }
    let conversion = s
        .server
        .upgrade
        .marker()
        .and_then(|it| it.conversion.clone());
    let state = s.server.control.as_ref().map(|control| control.state);
    match step_in(s, record) {
        Some(UpgradeStep::Prepared) if state == Some(ControlState::ShutDown) => {
            why.record(Rule::UpgradeConvert, "the primary has shut down cleanly");
            why.summary("running pg_upgrade");
            Some(start(UpgradeJob::Convert(Box::new(record.clone()))))
        }
        Some(UpgradeStep::Staged) if conversion.is_some() => {
            why.record(Rule::UpgradeStage, "pg_upgrade has succeeded");
            why.summary("offering the new files to the standbys");
            let record = UpgradeRecord {
                phase: UpgradePhase::Staging,
                conversion,
                ..record.clone()
            };
            write(cluster, record)
        }
        step => {
            let reason = match step {
                Some(UpgradeStep::Prepared) => "did not shut down cleanly",
                _ => "has no complete new data directory",
            };
            let reason = format!("PostgreSQL on {} {reason}", s.me());
            why.record(Rule::UpgradeAbort, &reason);
            why.summary(format!("aborting the major upgrade: {reason}"));
            write(cluster, record.aborted(&reason)?)
        }
    }
}

fn commit(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    let own = (step_in(s, record) != Some(UpgradeStep::Staged)).then_some(s.me());
    if let Some(name) = own.or(first_without(s, cluster, record, UpgradeState::Staged)) {
        why.record(Rule::UpgradeCommit, format!("{name} has not staged"));
        why.summary("waiting for the members to stage the major upgrade");
        return Some(Step::Wait);
    }
    why.record(Rule::UpgradeCommit, "all members have staged");
    why.summary("committing the major upgrade");
    let record = UpgradeRecord {
        phase: UpgradePhase::Committed,
        committed_at: Some(s.wall),
        ..record.clone()
    };
    write(cluster, record)
}

/// Decides for a standby while the primary is stopped. The ordinary rules start its server and perform a failover.
fn stage(
    s: &Situation<'_>,
    cluster: &Cluster,
    record: &UpgradeRecord,
    why: &mut Reasons,
) -> Option<Step> {
    if !has_its_leader(s, cluster, record) || s.wal().is_none() || s.is_primary() {
        return None;
    }
    let memory = &s.memory.upgrade;
    if record.phase == UpgradePhase::Staging
        && step_in(s, record) != Some(UpgradeStep::Staged)
        && memory.task.is_none()
        && memory.phase.failure.is_none()
        && let Some(api_url) = cluster.leader_member()?.data.api_url.clone()
    {
        why.record(Rule::UpgradeStage, "the leader has converted its data");
        why.summary("staging the major upgrade");
        let record = Box::new(record.clone());
        return Some(start(UpgradeJob::Stage { record, api_url }));
    }
    // A sealed standby must still follow the rules of the seal, and one that has just started needs its upstream.
    if s.memory.seal.promise.is_some() || s.memory.follow.configured.is_none() {
        return None;
    }
    let phase = record.phase.as_str();
    why.record(Rule::UpgradeStage, format!("the phase is {phase}"));
    why.summary("waiting for the leader of the major upgrade");
    Some(Step::Wait)
}
