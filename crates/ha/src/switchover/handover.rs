//! Passes the leader lock on after the stop of a switchover, so that no commit is lost in any replication mode.
//!
//! 1. The stopped leader keeps its lock until the successor reports the end of its WAL: the shutdown checkpoint, or the last commit
//!    before a crash. If that takes too long, it chooses another member that has it, unless the operator has named one. Otherwise it
//!    removes the request, and leads again.
//! 2. It writes the successor and that position into `/failover`, and then releases the lock. Patroni and earlier releases read this as
//!    an operator's choice.
//! 3. If the successor fails now, a member without that position leaves the lock to the former leader.
//!
//! A request can be withdrawn until PostgreSQL gets its signal. After that, the leader takes these steps whatever happens to the request,
//! to maintenance mode, or to its own service. Only a request for a failover replaces them. A new agent continues them (`machine.rs`).
//!
//! A free lock beside a request without the position shows that the leader was lost. The request is then dropped, and a failover follows.

use std::time::Duration;

use primacy_model::{Cluster, FailoverRequest, Lsn, Member, MemberName, State};

use super::candidates::possible_for;
use super::{lies_ahead, successor};
use crate::decision::{DemotionMode, Step, StoreStep};
use crate::lease::state::Lease;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::server::final_wal::FinalWal;
use crate::server::hang;
use crate::situation::Situation;
use crate::time::Moment;

/// Maximum time after the stop for the last WAL to pass through a cascade. It allows for one lost request. No member accepts writes
/// meanwhile.
const LAST_WAL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time after a crash in which the WAL after the last commit arrives, if it was sent. A promotion before that would make each member
/// diverge that has more of it.
const CRASH_DELAY: Duration = Duration::from_millis(500);
/// Time after the checkpoint from which another member may replace an unnamed successor. One request to a lost host takes as long.
const SUBSTITUTE_DELAY: Duration = Duration::from_secs(2);
/// Maximum time for a former leader to start after a clean shutdown, while no member leads.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the successor to take the free lock, before others may. It needs a few requests to the store.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two requests for the successor's position.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A demotion for a switchover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Handover {
    pub successor: MemberName,
    /// A new agent has taken any eligible member for the successor, because it had no reports yet.
    pub(crate) is_provisional: bool,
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

    /// Returns the next step after the signal, or `None` if the lock holder must lead again.
    fn pass_lock(
        &self,
        s: &Situation<'_>,
        cluster: &Cluster,
        final_wal: Option<FinalWal>,
        why: &mut Reasons,
    ) -> RuleResult<Option<Step>> {
        let release = Step::Store(StoreStep::ReleaseLeader {
            optime: final_wal.and_then(FinalWal::optime),
        });
        let is_clean = matches!(final_wal, Some(FinalWal::Checkpoint { .. }));
        let is_overdue = self
            .stopped_at
            .is_some_and(|at| s.now.since(at) >= LAST_WAL_TIMEOUT);
        // If an unclean stop has kept the last commits from the successor, the rules of `/sync` still protect the synchronous ones.
        let relies_on_sync =
            !is_clean && s.sync_is_active(cluster) && (final_wal.is_none() || is_overdue);
        let position = match relies_on_sync {
            true => Some(Lsn::ZERO),
            false => final_wal.map(FinalWal::end),
        };
        let Some(request) = own_request(s, cluster) else {
            // After a failure, this member has removed the request itself.
            let has_failed = position.is_none() || is_overdue;
            return Ok(match has_failed {
                true => None,
                false => self.restore_request(s, cluster, why),
            });
        };
        let successor = request.candidate.as_ref().unwrap_or(&self.successor);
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
        if matches!(final_wal, Some(FinalWal::Crash(_)))
            && let Some(until) = self
                .stopped_at
                .map(|at| at + CRASH_DELAY)
                .filter(|it| s.now < *it)
        {
            why.summary(format!(
                "switchover: waiting until {successor} has the last WAL"
            ));
            return Ok(Some(Step::WaitUntil(until)));
        }
        let named = FailoverRequest {
            candidate: Some(successor.clone()),
            ..request.clone()
        };
        let is_open = request.candidate.is_none() && self.is_provisional;
        let may_substitute = is_open
            || request.candidate.is_none()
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
            true if !is_open => Some(successor),
            _ if may_substitute => successor::with_position(s, cluster, request, position),
            _ => None,
        };
        if let Some(successor) = chosen {
            why.summary(format!("switchover: handing over to {successor}"));
            let text = FailoverRequest::handover_json(s.me(), successor, position);
            return Ok(Some(Step::Store(StoreStep::WriteFailover(
                request.version,
                text,
            ))));
        }
        if is_overdue {
            let text = match is_clean {
                true => format!("{successor} has not confirmed the shutdown checkpoint"),
                false => format!("PostgreSQL has crashed, {successor} is missing its last commits"),
            };
            return fail(text, why);
        }
        why.summary(format!(
            "switchover: waiting until {successor} has the last WAL"
        ));
        Ok(Some(Step::WaitUntil(s.now + POLL_INTERVAL)))
    }

    /// Returns the step that writes the request again, after it was removed or replaced too late.
    fn restore_request(
        &self,
        s: &Situation<'_>,
        cluster: &Cluster,
        why: &mut Reasons,
    ) -> Option<Step> {
        let version = cluster.failover.as_ref().map(|it| it.version);
        let version = version.or(cluster.empty_failover)?;
        why.record(
            Rule::SwitchoverWithdrawn,
            "the request was withdrawn after PostgreSQL had received its stop signal",
        );
        why.summary(format!("switchover: handing over to {}", self.successor));
        let text = FailoverRequest::to_json(Some(s.me()), Some(&self.successor), None, None);
        Some(Step::Store(StoreStep::WriteFailover(version, text)))
    }
}

/// Returns the next step of a leader that stops or has stopped for a switchover, or `None` if the other rules apply.
pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    // Without a lease, an earlier release may still take effect.
    let has_lock = cluster.is_led_by(s.me()) && s.lease != Lease::None;
    let demotion = s
        .memory
        .demotion
        .filter(|it| has_lock && it.released_at.is_none());
    let (Some(handover), Some(demotion)) = (Handover::of(s, cluster), demotion) else {
        return Ok(None);
    };
    let Some(job) = s.job else {
        return match demotion.stopped {
            true => handover.pass_lock(s, cluster, demotion.final_wal, why),
            false => Ok(None),
        };
    };
    if demotion.stopped
        || job.cancelling
        || !s.lease.is_held(s.now)
        || hang::stop_is_stuck(s, cluster).is_some()
    {
        return Ok(None);
    }
    if job.final_wal.is_some() {
        return handover.pass_lock(s, cluster, job.final_wal, why);
    }
    let successor = &handover.successor;
    let has_left_sync = s.sync_is_active(cluster) && !cluster.sync.has_standby(successor);
    let reason = match own_request(s, cluster) {
        _ if job.is_withdrawn => return Ok(None),
        None => "the request was withdrawn".into(),
        Some(_) if has_left_sync => format!("{successor} is no longer a synchronous standby"),
        Some(_) => return Ok(None),
    };
    why.record(
        Rule::SwitchoverWithdrawn,
        format!("{reason}: PostgreSQL continues, unless it has received its stop signal"),
    );
    Ok(Some(Step::WithdrawStop))
}

/// Returns the request for a switchover from this leader, if it is due.
fn own_request<'a>(s: &Situation<'_>, cluster: &'a Cluster) -> Option<&'a FailoverRequest> {
    let request = cluster.failover.as_ref();
    request.filter(|it| it.leader.as_ref() == Some(s.me()) && !lies_ahead(s, it))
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
    member.data.is_of_release(0, 6)
}

/// Returns whether the successor has left the lock free for too long. It may respond to the other members, but not reach the store.
pub(crate) fn is_unclaimed(s: &Situation<'_>, request: &FailoverRequest) -> bool {
    is_free_for(s, request, CLAIM_TIMEOUT)
}

/// Returns whether its substitutes have then done the same, so that the former leader takes the lock back.
pub(crate) fn is_unclaimed_by_all(s: &Situation<'_>, request: &FailoverRequest) -> bool {
    is_free_for(s, request, 2 * CLAIM_TIMEOUT)
}

fn is_free_for(s: &Situation<'_>, request: &FailoverRequest, time: Duration) -> bool {
    let since = s.memory.race.unlocked_since;
    request.handed_over_at.is_some() && since.is_some_and(|it| s.now.since(it) >= time)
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
