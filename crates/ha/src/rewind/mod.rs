//! Detects and repairs divergence from the leader's WAL.

mod demoted_cluster;
mod gate;
mod machine;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

use primacy_model::{Cluster, ControlState, Member, Role};

pub(crate) use self::demoted_cluster::awaits_leader;
use self::demoted_cluster::{has_verified_candidate, witness};
use self::state::RewindState;
use crate::bootstrap;
use crate::decision::{Job, Source, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::standby_cluster::remote;

/// Delay after a comparison that was not possible.
const RETRY: Duration = Duration::from_millis(500);
/// Failed comparisons after which a stopped server starts anyway, without an upstream, and is compared while it runs. The control file of a
/// new copy does not describe the copy itself.
const TRIES_BEFORE_START: u32 = 20;

/// The primary whose WAL this member's must be a prefix of.
enum Primary<'a> {
    /// The leader of this cluster.
    Leader(&'a Member),
    /// The remote primary of a standby cluster, or a server with its WAL.
    Remote(Source),
}

impl<'a> Primary<'a> {
    fn of(s: &Situation<'_>, cluster: &'a Cluster) -> Option<Self> {
        if s.global.standby_cluster.is_some() {
            return remote::source(s.global).map(Primary::Remote);
        }
        let leader = cluster.leader_member()?;
        (leader.name != *s.me()).then_some(Primary::Leader(leader))
    }

    fn name(&self) -> &str {
        match self {
            Primary::Leader(leader) => &leader.name,
            Primary::Remote(source) => &source.name,
        }
    }

    fn source(&self) -> Option<Source> {
        match self {
            Primary::Leader(leader) => bootstrap::member_source(leader, true),
            Primary::Remote(source) => Some(source.clone()),
        }
    }

    /// Returns the retry interval, and the number of attempts before a stopped server starts without a result. A remote primary may be down
    /// for long. WAL that the leader has removed may take long to reach the archive, if it ever does.
    fn time_limit(&self, s: &Situation<'_>) -> (Duration, u32) {
        match self {
            Primary::Leader(_) if !s.memory.divergence.is_unverifiable() => {
                (RETRY, TRIES_BEFORE_START)
            }
            _ => (s.global.loop_wait, 1),
        }
    }
}

/// Returns whether the local WAL may have diverged and has not been compared with the leader's. Two timelines can have the same number, and
/// PostgreSQL would then stream incompatible WAL. [`awaits_remote`] applies to a standby cluster instead.
pub(crate) fn is_to_be_compared(s: &Situation<'_>) -> bool {
    let unknown = match s.memory.divergence.state() {
        RewindState::Check { .. } | RewindState::AwaitingReplay => true,
        RewindState::Initial => !receives(s),
        _ => false,
    };
    unknown && s.global.standby_cluster.is_none()
}

/// Returns whether this member of a standby cluster must not connect to its upstream before its WAL has matched the remote server's.
pub(crate) fn awaits_remote(s: &Situation<'_>) -> bool {
    remote::source(s.global).is_some() && s.memory.divergence.needs_proof()
}

/// Returns whether WAL may still arrive. An idle receiver stays in the state "waiting" indefinitely.
pub(crate) fn receives(s: &Situation<'_>) -> bool {
    let receiver = s.wal().and_then(|wal| wal.receiver.as_ref());
    receiver.is_some_and(|receiver| receiver.status != "waiting")
}

/// Returns whether the leader is still a standby. Its switch point is unknown, and its new timeline may get the number of the local one. So
/// this member follows it only after the promotion and a comparison.
pub(crate) fn is_to_be_promoted(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let leader = cluster
        .leader_member()
        .filter(|leader| leader.name != *s.me());
    leader.is_some_and(|leader| leader.data.role != Some(Role::Primary))
        && s.global.standby_cluster.is_none()
}

/// The control file of a crashed primary does not say where its WAL ends: only a running server does.
fn position_is_unknown(s: &Situation<'_>) -> bool {
    s.server.control.as_ref().is_some_and(|control| {
        matches!(
            control.state,
            ControlState::InProduction | ControlState::ShuttingDown | ControlState::InCrashRecovery
        )
    })
}

/// Returns the next step, if any, to detect or repair divergence.
pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let primary = Primary::of(s, cluster)?;
    let (retry, tries_before_start) = primary.time_limit(s);
    let stopped = !s.server.process.is_alive();
    if s.has_diverged() && !gate::permits(s, cluster, why) {
        return None;
    }
    match s.memory.divergence.state() {
        RewindState::AwaitingReplay if stopped => {
            why.record(
                Rule::DivergenceStartFirst,
                "the control file shows no divergence, but the end of the WAL is known only after replay",
            );
            None
        }
        RewindState::AwaitingReplay => check(s, &primary, why),
        RewindState::Initial if stopped => check(s, &primary, why),
        RewindState::Initial | RewindState::NotNeeded
            if !receives(s) && !s.is_primary() && awaits_remote(s) =>
        {
            check(s, &primary, why)
        }
        RewindState::Check { undecided: None } => check_in_turn(s, cluster, primary, 0, why),
        RewindState::Check {
            undecided: Some((_, tries)),
        } if stopped
            && (tries >= tries_before_start || s.server.backup_label || position_is_unknown(s)) =>
        {
            why.record(
                Rule::DivergenceStartFirst,
                format!("the comparison with {} cannot be made now", primary.name()),
            );
            None
        }
        RewindState::Check {
            undecided: Some((at, tries)),
        } if s.now >= at + retry => check_in_turn(s, cluster, primary, tries, why),
        RewindState::Check {
            undecided: Some((at, _)),
        } if stopped => {
            why.summary(format!(
                "waiting for {} to be ready for a comparison",
                primary.name()
            ));
            Some(Step::WaitUntil(at + retry))
        }
        RewindState::Needed => repair(s, cluster, &primary, why),
        RewindState::Failed if s.local.remove_on_rewind_failure || s.local.remove_on_divergence => {
            why.record(
                Rule::DivergenceRewindFailed,
                "pg_rewind failed, and the configuration asks for a new copy then",
            );
            reinitialize(s, cluster, &primary, why)
        }
        RewindState::Failed => {
            why.record(
                Rule::DivergenceRewindFailed,
                "pg_rewind failed, and remove_data_directory_on_rewind_failure is off: reinitialize this member by hand",
            );
            None
        }
        _ => None,
    }
}

/// Returns whether a diverged member keeps its data although it could be repaired.
pub(crate) fn keeps_data(s: &Situation<'_>, cluster: &Cluster) -> bool {
    s.has_diverged() && gate::refusal(s, cluster).is_some()
}

/// Returns why the divergence cannot be repaired.
fn cannot_repair(s: &Situation<'_>) -> &'static str {
    if s.local.use_pg_rewind {
        "the local WAL has diverged, and pg_rewind cannot run without wal_log_hints or data checksums; run `reinit` for \
         this member"
    } else {
        "the local WAL has diverged, and neither use_pg_rewind nor remove_data_directory_on_diverged_timelines is on; run \
         `reinit` for this member"
    }
}

/// Compares with the primary and with a [`witness`] in turn, because only the primary can show a divergence. A member that has probably
/// only followed asks the witness first, so that it needs no connection to the other cluster.
fn check_in_turn(
    s: &Situation<'_>,
    cluster: &Cluster,
    primary: Primary<'_>,
    tries: u32,
    why: &mut Reasons,
) -> Option<Step> {
    let is_its_turn = (tries % 2 == 1) == s.memory.divergence.has_own_history();
    let witness = witness(s, cluster).filter(|_| is_its_turn);
    check(s, &witness.map_or(primary, Primary::Remote), why)
}

/// Compares the local WAL with the primary's. A leader that has not been promoted yet cannot be compared with.
fn check(s: &Situation<'_>, primary: &Primary<'_>, why: &mut Reasons) -> Option<Step> {
    let promoted = match primary {
        Primary::Leader(leader) => leader.data.role == Some(Role::Primary),
        Primary::Remote(_) => true,
    };
    let Some(source) = primary.source().filter(|_| promoted) else {
        let name = primary.name();
        why.record(
            Rule::DivergenceWaitPromotion,
            format!("{name} leads, and is not a primary yet"),
        );
        why.summary(format!("waiting for {name} to be promoted"));
        return Some(Step::WaitUntil(s.now + RETRY));
    };
    why.record(
        Rule::DivergenceCompare,
        "the local WAL must first be compared with the primary's",
    );
    why.summary(format!("comparing the local WAL with that of {source}"));
    Some(Step::StartJob(Job::CheckDivergence { source }))
}

fn repair(
    s: &Situation<'_>,
    cluster: &Cluster,
    primary: &Primary<'_>,
    why: &mut Reasons,
) -> Option<Step> {
    let source = primary.source()?;
    if s.can_rewind() {
        if let Primary::Leader(leader) = primary
            && leader.data.checkpoint_pending
        {
            why.record(
                Rule::DivergenceWaitCheckpoint,
                format!("{} has made no checkpoint since its promotion", leader.name),
            );
            why.summary(format!(
                "waiting for checkpoint on {} before rewind",
                leader.name
            ));
            return Some(Step::WaitUntil(s.now + RETRY));
        }
        let crashed_standby = s
            .server
            .control
            .as_ref()
            .is_some_and(|control| control.state == ControlState::InArchiveRecovery);
        if crashed_standby && !s.server.process.is_alive() && !s.memory.start.crash_recovery_tried {
            why.record(
                Rule::DivergenceCrashRecovery,
                "pg_rewind needs a clean shutdown",
            );
            why.summary("doing crash recovery in a single user mode");
            return Some(Step::StartJob(Job::CrashRecovery));
        }
        why.record(
            Rule::DivergenceRewind,
            "the local WAL has diverged from the primary's",
        );
        why.summary(format!("running pg_rewind from {source}"));
        // A remote primary does not publish its checkpoint in this cluster's store.
        let checkpoint_confirmed = match primary {
            Primary::Leader(leader) => leader.data.version.is_some(),
            Primary::Remote(_) => false,
        };
        return Some(Step::StartJob(Job::Rewind {
            source,
            checkpoint_confirmed,
        }));
    }
    if s.local.remove_on_divergence && s.global.standby_cluster.is_none() {
        why.record(
            Rule::DivergenceReinitialize,
            "the local WAL has diverged from the leader's, and pg_rewind cannot be used",
        );
        return reinitialize(s, cluster, primary, why);
    }
    why.record(Rule::DivergenceUnrepairable, cannot_repair(s));
    None
}

/// Reinitializes the member after an interrupted pg_rewind.
pub(crate) fn reinitialize_diverged(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let primary = Primary::of(s, cluster).filter(|_| gate::permits(s, cluster, why))?;
    reinitialize(s, cluster, &primary, why)
}

/// Replaces the data with a copy of the leader. A standby leader copies the remote primary.
fn reinitialize(
    s: &Situation<'_>,
    cluster: &Cluster,
    primary: &Primary<'_>,
    why: &mut Reasons,
) -> Option<Step> {
    let leader = cluster
        .leader_member()
        .filter(|leader| leader.name != *s.me());
    let source = match leader {
        Some(leader) => bootstrap::member_source(leader, true),
        None => primary.source(),
    }?;
    why.summary(format!(
        "reinitialize due to diverged timelines, from {source}"
    ));
    Some(Step::StartJob(Job::CreateReplica {
        source: Some(source),
        reinitialize: true,
        basebackup_only: false,
    }))
}
