//! Passes the leader lock on after the stop of a switchover, so that no commit is lost in any replication mode.
//!
//! 1. The stopped leader keeps its lock until the successor reports the end of its WAL: the shutdown checkpoint, or the last record
//!    before a crash. If that takes too long, it chooses another member that has it, unless the operator has named one. Otherwise it
//!    removes the request, and leads again.
//! 2. It writes the successor and that position into `/failover`, and then releases the lock. Patroni and earlier releases read this as
//!    an operator's choice.
//! 3. If the successor fails now, a member without that position leaves the lock to the former leader.
//!
//! A free lock beside a request without the position shows that the leader was lost. The request is then dropped, and a failover follows.

use std::time::Duration;

use primacy_model::{Cluster, FailoverRequest, Lsn, Member, MemberName, State};

use super::candidates::possible_for;
use super::{lies_ahead, successor};
use crate::decision::{DemotionMode, Step, StoreStep};
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::server::final_wal::FinalWal;
use crate::server::hang;
use crate::situation::Situation;
use crate::time::Moment;

/// Maximum time after the stop for the last WAL to pass through a cascade. It allows for one lost request. No member accepts writes
/// meanwhile.
const LAST_WAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after the checkpoint from which another member may replace an unnamed successor. One request to a lost host takes as long.
const SUBSTITUTE_DELAY: Duration = Duration::from_secs(2);
/// Maximum time for a former leader to start after a clean shutdown, while no member leads.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two requests for the successor's position.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A demotion for a switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    pub successor: MemberName,
    /// When the shutdown checkpoint became known. The postmaster may send WAL for much longer.
    pub(crate) checkpoint_at: Option<Moment>,
    pub(crate) stopped_at: Option<Moment>,
}

impl Handover {
    /// Returns the handover of the running demotion, unless an operator has requested a failover meanwhile.
    pub(crate) fn of<'a>(s: &Situation<'a>, cluster: &Cluster) -> Option<&'a Handover> {
        let is_graceful = s.memory.demotion?.mode == DemotionMode::Graceful;
        let is_forced = cluster
            .failover
            .as_ref()
            .is_some_and(|it| !it.is_switchover());
        s.memory
            .handover
            .as_ref()
            .filter(|_| is_graceful && !is_forced)
    }

    /// Returns the next step of the lock holder, or `None` if it must lead again.
    pub(crate) fn decide(
        &self,
        s: &Situation<'_>,
        cluster: &Cluster,
        final_wal: Option<FinalWal>,
        why: &mut Reasons,
    ) -> RuleResult<Option<Step>> {
        let is_current =
            |it: &&FailoverRequest| it.leader.as_ref() == Some(s.me()) && !lies_ahead(s, it);
        let Some(request) = cluster.failover.as_ref().filter(is_current) else {
            return Ok(None);
        };
        let successor = request.candidate.as_ref().unwrap_or(&self.successor);
        let release = Step::Store(StoreStep::ReleaseLeader {
            optime: final_wal.and_then(FinalWal::optime),
        });
        let is_clean = matches!(final_wal, Some(FinalWal::Checkpoint { .. }));
        // After an unclean stop, the rules of `/sync` still protect each synchronous commit.
        let position = match is_clean || !s.sync_is_active(cluster) {
            true => final_wal.map(FinalWal::end),
            false => Some(Lsn::ZERO),
        };
        let fail = |reason: String, why: &mut Reasons| {
            let Some(hang) = hang::failover_limitation(s).filter(|_| !is_clean) else {
                return Ok(Some(give_up(s, request, &reason, why)));
            };
            why.record(
                Rule::DemotionRelease,
                format!("this member cannot lead again: {hang}"),
            );
            why.summary("released leader key voluntarily");
            Ok(Some(release.clone()))
        };
        let Some(position) = position else {
            let text =
                format!("PostgreSQL wrote no shutdown checkpoint, so {successor} may lack commits");
            return fail(text, why);
        };
        if request.handed_over_at == Some(position) {
            let rule = match self.stopped_at {
                Some(_) => Rule::DemotionRelease,
                None => Rule::DemotionEarlyRelease,
            };
            why.record(
                rule,
                format!("PostgreSQL accepts no writes, and {successor} can take over"),
            );
            why.summary("released leader key voluntarily");
            return Ok(Some(release));
        }
        let named = FailoverRequest {
            candidate: Some(successor.clone()),
            ..request.clone()
        };
        let may_substitute = request.candidate.is_none()
            && self
                .checkpoint_at
                .is_some_and(|at| s.now.since(at) >= SUBSTITUTE_DELAY);
        let needed = |NeedsPeerReports(mut members)| {
            members.retain(|name, _| may_substitute || name == successor);
            NeedsPeerReports(members)
        };
        let chosen = match possible_for(s, cluster, Some(&named), None, Some(position), why)
            .map_err(needed)?
        {
            true => Some(successor),
            false if may_substitute => successor::with_position(s, cluster, request, position),
            false => None,
        };
        if let Some(successor) = chosen {
            why.summary(format!("switchover: handing over to {successor}"));
            let text = FailoverRequest::handover_json(s.me(), successor, position);
            return Ok(Some(Step::Store(StoreStep::WriteFailover(
                request.version,
                text,
            ))));
        }
        if self
            .stopped_at
            .is_some_and(|at| s.now.since(at) >= LAST_WAL_TIMEOUT)
        {
            let text = match is_clean {
                true => format!("{successor} has not confirmed the shutdown checkpoint"),
                false => format!("PostgreSQL has crashed, {successor} is missing its last WAL"),
            };
            return fail(text, why);
        }
        why.summary(format!(
            "switchover: waiting until {successor} has the last WAL"
        ));
        Ok(Some(Step::WaitUntil(s.now + POLL_INTERVAL)))
    }
}

fn give_up(s: &Situation<'_>, request: &FailoverRequest, reason: &str, why: &mut Reasons) -> Step {
    why.record(
        Rule::SwitchoverInvalid,
        format!("{reason}, and {} leads again if it can start", s.me()),
    );
    why.summary("the switchover has failed: leading again");
    Step::Store(match s.global.pause {
        // In a pause, only the candidate of a request is promoted.
        true => StoreStep::WriteFailover(
            request.version,
            FailoverRequest::to_json(None, Some(s.me()), None, None),
        ),
        false => StoreStep::ClearFailover(request.version),
    })
}

/// Returns whether this member, as a leader, follows the steps of this module.
pub fn guards_switchovers(member: &Member) -> bool {
    let release = member.data.release.as_deref().unwrap_or_default();
    let numbers = release.split('.').map_while(|it| it.parse::<u32>().ok());
    numbers.ge([0, 6])
}

/// Returns whether this member's WAL ends before the position that the former leader has handed over.
pub(crate) fn lacks_handed_over_wal(s: &Situation<'_>, request: &FailoverRequest) -> bool {
    let positions = s.wal().zip(request.handed_over_at);
    positions.is_some_and(|(wal, end)| wal.position() < end)
}

/// Returns whether this member lacks WAL of the former leader, and leaves the free lock to it without asking. If the former leader has no
/// member key, or `ttl` has passed, it counts only as long as it responds.
pub(crate) fn awaits_former_leader(
    s: &Situation<'_>,
    cluster: &Cluster,
    request: &FailoverRequest,
    why: &mut Reasons,
) -> bool {
    let (Some(leader), Some(end), Some(wal)) = (&request.leader, request.handed_over_at, s.wal())
    else {
        return false;
    };
    let since = s.memory.race.unlocked_since;
    let may_return =
        cluster.member(leader).is_some() && since.is_none_or(|it| s.now.since(it) < s.global.ttl);
    let waits = leader != s.me() && lacks_handed_over_wal(s, request) && may_return;
    if waits {
        why.record(
            Rule::SwitchoverPosition,
            format!(
                "I am at {}, and {leader} has stopped at {end}",
                wal.position()
            ),
        );
    }
    waits
}

/// Returns whether the race must wait for `name`, which reports no position yet: it was the last primary, its successor has given up the
/// lock without a promotion, and this member lacks some of its WAL. The successor's lock has removed the request by then.
pub(crate) fn is_returning(
    s: &Situation<'_>,
    cluster: &Cluster,
    name: &MemberName,
    own: Lsn,
) -> bool {
    let was_primary = cluster
        .status
        .flushed
        .as_ref()
        .is_some_and(|it| it.primary == *name);
    let had_successor = s.last_healthy.is_some_and(|it| !it.is_led_by(name));
    let state = cluster.member(name).and_then(|it| it.data.state);
    let starts = matches!(
        state,
        Some(State::Stopping | State::Stopped | State::Starting)
    );
    let is_recent = s
        .memory
        .race
        .unlocked_since
        .is_none_or(|at| s.now.since(at) < RETURN_TIMEOUT);
    was_primary
        && had_successor
        && starts
        && is_recent
        && own < cluster.status.optime
        && !s.sync_is_active(cluster)
}
