//! Chooses the next step of `restore --replace`, of `--abort`, and for each standby. This module does no I/O.
//!
//! The command can be killed at any point, and an operator can resume the cluster before it runs again. So each step follows from the
//! present facts, and never from the previous step.

#[cfg(test)]
mod tests;

use std::time::Duration;

use primacy_client::global_config;
use primacy_client::status::Status;
use primacy_model::State;
use primacy_model::api::Word;
use primacy_model::{Cluster, Member, MemberName, Problem, ProblemKind, RESTORE_FORMAT, Timeline};
use primacy_postgres::backup::Data::{AtTarget, Other, Vacant};
use primacy_postgres::backup::Presence::{Absent, Partial, Whole};
use primacy_postgres::backup::{Directories, Target};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Pause the cluster, and put the copy in place. `sets_aside` stops PostgreSQL and moves the former data away first.
    Exchange {
        sets_aside: bool,
    },
    Promote,
    /// Verify that the leader's timeline descends from the restore, and wait for the standbys.
    Follow,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AbortStep {
    /// The restore has passed its point of no return.
    Refuse,
    /// Someone has removed the former data, so the copy is all that this host has.
    LacksFormerData,
    /// Return the former data to the data directory. `stops` pauses the cluster and stops PostgreSQL first.
    PutBack { stops: bool },
    /// Resume the cluster, and delete the copy.
    End { is_undone: bool },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    OtherLeader(MemberName),
    Upgrade(String),
    /// Someone has removed the copy.
    LacksCopy,
    /// The former data has left, and something other than the copy has taken its place.
    Occupied,
}

/// Returns a member whose agent would not play its part. Release 0.3.0 does, but does not announce it.
pub(super) fn incapable(cluster: &Cluster) -> Option<&MemberName> {
    let is_capable = |it: &Member| {
        it.data.restore_format == Some(RESTORE_FORMAT)
            || it.data.release.as_deref() == Some("0.3.0")
    };
    let mut members = cluster.members.iter();
    members.find(|it| !is_capable(it)).map(|it| &it.name)
}

/// Returns why the member `own` must not change its data now.
pub(super) fn require_lead(cluster: &Cluster, own: &MemberName) -> Result<(), Obstacle> {
    match cluster.leader_name() {
        Some(leader) if leader != own => Err(Obstacle::OtherLeader(leader.clone())),
        _ => cluster
            .refusal_during_upgrade()
            .map_or(Ok(()), |it| Err(Obstacle::Upgrade(it))),
    }
}

/// Returns whether a finished copy may lack commits that its target includes by now. `is_halted` means paused, with PostgreSQL stopped.
pub(super) fn is_outdated(target: &Target, found: Directories, is_halted: bool) -> bool {
    matches!(target, Target::Latest | Target::Now)
        && found.copy == Whole
        && found.before == Absent
        && !is_halted
}

pub(super) fn awaits_promotion(found: Directories) -> bool {
    found.copy == Absent && found.data == AtTarget
}

/// Returns whether the data directory has the promoted copy, and the pause of its restore still keeps every other member from leading.
pub(super) fn may_start_promoted(
    is_final: bool,
    found: Directories,
    cluster: &Cluster,
    own: &MemberName,
) -> bool {
    let global = global_config(cluster);
    is_final
        && found.data == Other
        && global.pause
        && global.backup.discarded_timeline.is_some()
        && require_lead(cluster, own).is_ok()
}

/// `is_final` is that of the marker.
pub(super) fn next_step(
    is_final: bool,
    found: Directories,
    cluster: &Cluster,
    own: &MemberName,
) -> Result<Step, Obstacle> {
    let step = match (found.copy, found.before, found.data) {
        (Absent, Absent | Whole, AtTarget) => Step::Promote,
        // After the promotion, any member may lead, and the agent may have replaced this member's data.
        _ if is_final => return Ok(Step::Follow),
        (Absent, Absent | Whole, Other) => return Ok(Step::Follow),
        (Absent, ..) => return Err(Obstacle::LacksCopy),
        (Whole, Absent, _) | (Whole, Partial, Vacant) => Step::Exchange { sets_aside: true },
        (Whole, Whole, Vacant) | (Partial, Absent | Whole, Vacant) => {
            Step::Exchange { sets_aside: false }
        }
        _ => return Err(Obstacle::Occupied),
    };
    require_lead(cluster, own).map(|()| step)
}

/// `is_final` is that of the marker.
pub(super) fn next_abort_step(is_final: bool, found: Directories) -> AbortStep {
    match (found.copy, found.before, found.data) {
        _ if is_final => AbortStep::Refuse,
        (Partial, Absent, Vacant) | (Absent, Absent, AtTarget) => AbortStep::LacksFormerData,
        (_, Absent, _) => AbortStep::End { is_undone: true },
        (Absent, Whole, AtTarget) => AbortStep::PutBack { stops: true },
        (_, Whole, Vacant) | (Absent | Whole, Partial, Vacant) => {
            AbortStep::PutBack { stops: false }
        }
        _ => AbortStep::End { is_undone: false },
    }
}

/// What is known about one standby after the promotion.
pub(super) struct Standby<'a> {
    pub(super) member: &'a Member,
    pub(super) status: &'a Status,
    /// The time since the wait for the standbys began.
    pub(super) waited: Duration,
    /// The time since its agent accepted the request for a new copy.
    pub(super) copied: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum StandbyStep<'a> {
    /// It has the restored data, so a failover to it is safe.
    Follows,
    /// It cannot lead, and reaches the restored data after its delay.
    FollowsLater,
    Wait,
    Reinitialize,
    Fail(&'a Problem),
}

/// `timeline` is that of the promotion. An agent gets `ttl` to start a stopped server, and to replace the problem of an earlier copy.
pub(super) fn next_standby_step<'a>(
    standby: &Standby<'a>,
    timeline: Timeline,
    ttl: Duration,
) -> StandbyStep<'a> {
    let status = standby.status;
    if status.streams && status.timeline >= Some(timeline) {
        return StandbyStep::Follows;
    }
    let problems = &standby.member.data.problems;
    let problem = |kind| problems.iter().find(|it| it.is(kind));
    let is_stopped = status.state == Some(Word::Known(State::Stopped));
    let is_delayed = status.is_replay_delayed && standby.member.data.tags.nofailover();
    match standby.copied {
        _ if is_delayed && problem(ProblemKind::Diverged).is_none() => StandbyStep::FollowsLater,
        Some(copied) => problem(ProblemKind::CopyFailed)
            .filter(|_| is_stopped && copied > ttl)
            .map_or(StandbyStep::Wait, StandbyStep::Fail),
        None if problem(ProblemKind::Diverged).is_some()
            || problem(ProblemKind::StartFailed).is_some()
            || is_stopped && standby.waited > ttl =>
        {
            StandbyStep::Reinitialize
        }
        None => StandbyStep::Wait,
    }
}
