//! What a member publishes about an upgrade: its progress and its problems.

use primacy_model::{
    Cluster, MemberUpgrade, ProblemKind, UpgradeFiles, UpgradePhase, UpgradeRecord, UpgradeState,
    UpgradeStep,
};

use super::reverted::other_version;
use super::{step_in, unknown_outcome};
use crate::decision::Job;
use crate::situation::Situation;

pub(super) fn progress(s: &Situation<'_>, cluster: &Cluster) -> Option<MemberUpgrade> {
    let record = cluster.upgrade_record()?;
    let job = s.job.filter(|job| matches!(job.job, Job::Upgrade(_)));
    let detail = job.and_then(|job| job.progress.clone());
    Some(MemberUpgrade {
        id: record.id.clone(),
        state: state(s, cluster, record),
        detail: failure(s).or(completion_failure(s)).cloned().or(detail),
    })
}

fn state(s: &Situation<'_>, cluster: &Cluster, record: &UpgradeRecord) -> UpgradeState {
    let memory = &s.memory.upgrade;
    let is_stopped = !s.server.process.is_alive() && s.job.is_none();
    let is_clean = s.server.upgrade == UpgradeFiles::Absent && memory.task.is_none();
    let mine = s.server.system_identifier.as_ref();
    let is_new = mine.is_some() && mine == record.new_identifier();
    let is_old = mine == Some(&record.old_identifier);
    match (record.phase, step_in(s, record)) {
        _ if failure(s).is_some() => UpgradeState::Failed,
        (UpgradePhase::Staging | UpgradePhase::Committed, Some(UpgradeStep::Staged)) => {
            UpgradeState::Staged
        }
        // The kept member relies on this state: the server has stopped, and does not start again.
        (_, None | Some(UpgradeStep::Exchanged))
            if is_stopped && other_version(s, cluster).is_some() =>
        {
            UpgradeState::LeftBehind
        }
        (UpgradePhase::Preparing, _) if memory.phase.is_prepared => UpgradeState::Prepared,
        (UpgradePhase::Finished, _) if is_new && is_clean => UpgradeState::Finished,
        (UpgradePhase::Committed | UpgradePhase::Finished, _) if is_new => UpgradeState::Exchanged,
        (UpgradePhase::Aborted | UpgradePhase::Reverted, _) if is_old && is_clean => {
            UpgradeState::Undone
        }
        _ => UpgradeState::Working,
    }
}

pub(super) fn problem(s: &Situation<'_>, cluster: &Cluster) -> Option<(ProblemKind, String)> {
    if let Some(text) = unknown_outcome(s, cluster) {
        return Some((ProblemKind::UpgradeBlocked, text));
    }
    if let UpgradeFiles::Unreadable(text) = &s.server.upgrade {
        return Some((ProblemKind::UpgradeBlocked, text.clone()));
    }
    let record = cluster.upgrade_record();
    if let Some(text) = failure(s).filter(|_| record.is_none_or(|it| !it.phase.is_undecided())) {
        return Some((ProblemKind::UpgradeBlocked, text.clone()));
    }
    let step = s.server.upgrade.marker().map(|marker| marker.step);
    if let Some(record) = record
        && record.phase == UpgradePhase::Committed
        && record.keep.as_ref() == Some(s.me())
        && step == Some(UpgradeStep::Staged)
    {
        let text = format!("{} keeps the data of PostgreSQL {}", s.me(), record.from);
        return Some((ProblemKind::UpgradeKept, text));
    }
    if matches!(step, None | Some(UpgradeStep::Exchanged))
        && let Some(text) = other_version(s, cluster)
    {
        return Some((ProblemKind::UpgradeLeftBehind, text));
    }
    let is_open = cluster.is_led_by(s.me()) && record.is_some_and(|it| !it.archive_ready);
    let text = completion_failure(s).filter(|_| is_open)?;
    Some((ProblemKind::UpgradeArchive, text.clone()))
}

fn failure<'a>(s: &Situation<'a>) -> Option<&'a String> {
    s.memory
        .upgrade
        .phase
        .failure
        .as_ref()
        .map(|(text, _)| text)
}

fn completion_failure<'a>(s: &Situation<'a>) -> Option<&'a String> {
    let (result, _) = s.memory.upgrade.phase.completion.as_ref()?;
    result.as_ref().err()
}
