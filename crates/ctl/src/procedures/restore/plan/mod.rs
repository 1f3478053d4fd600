//! Chooses the next step of `restore --replace`, of `--abort`, and for each standby. This module does no I/O.
//!
//! The command can be killed at any point, and an operator can resume the cluster before it runs again. So each step follows from the
//! present facts, and never from the previous step.

#[cfg(test)]
mod tests;

use std::time::Duration;

use primacy_client::status::Status;
use primacy_model::{Cluster, Member, MemberName, Problem, ProblemKind, Timeline};

/// What the directories of this host contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Directories {
    /// The copy is still in its own directory.
    pub(super) has_copy: bool,
    /// The former data has been set aside.
    pub(super) has_before: bool,
    pub(super) data: Data,
}

/// The content of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Data {
    Unused,
    /// A restore that pauses at its target. Outside a pause, an agent may make it a standby.
    AtTarget,
    Other,
}

impl Directories {
    pub(super) fn awaits_promotion(self) -> bool {
        !self.has_copy && self.data == Data::AtTarget
    }
}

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
    /// Pause the cluster, stop PostgreSQL, and return the copy to its directory.
    TakeBack,
    PutBack,
    /// Resume the cluster, and delete the copy.
    End {
        is_undone: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    OtherLeader(MemberName),
    Upgrade(String),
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

pub(super) fn next_step(
    directories: Directories,
    cluster: &Cluster,
    own: &MemberName,
) -> Result<Step, Obstacle> {
    let step = if directories.has_copy {
        Step::Exchange {
            sets_aside: !directories.has_before,
        }
    } else if directories.awaits_promotion() {
        Step::Promote
    } else {
        // After the promotion, any member may lead.
        return Ok(Step::Follow);
    };
    require_lead(cluster, own).map(|()| step)
}

/// `is_final` is that of the marker.
pub(super) fn next_abort_step(is_final: bool, directories: Directories) -> AbortStep {
    if is_final {
        AbortStep::Refuse
    } else if !directories.has_before {
        AbortStep::End { is_undone: true }
    } else if directories.awaits_promotion() {
        AbortStep::TakeBack
    } else if directories.data == Data::Unused {
        AbortStep::PutBack
    } else {
        AbortStep::End { is_undone: false }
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
    let is_stopped = status.state.as_deref() == Some("stopped");
    match standby.copied {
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
