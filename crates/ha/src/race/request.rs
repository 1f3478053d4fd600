//! The leader race while `/failover` contains the request of an operator.

use std::collections::BTreeMap;

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, FailoverRequest, MemberName, Version};

use super::comparison::compare_with_peers;
use super::members::{everybody, failover_limitation, in_sync, race_members};
use super::position::WalPosition;
use super::state::PeerReport;
use crate::decision::{Step, StoreStep};
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::switchover::{self, handover};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Race {
    Wins,
    Loses,
    /// The other rules decide.
    Undecided,
}

impl Race {
    fn of(wins: bool) -> Self {
        if wins { Race::Wins } else { Race::Loses }
    }
}

/// Decides the race under a request that no leader can carry out.
pub(super) fn manual_failover(
    s: &Situation<'_>,
    cluster: &Cluster,
    request: &FailoverRequest,
    why: &mut Reasons,
) -> RuleResult<Race> {
    if handover::awaits_former_leader(s, cluster, request, why) {
        return Ok(Race::Loses);
    }
    if let Some(candidate) = &request.candidate {
        if candidate == s.me() {
            if !may_win(s, cluster, request, candidate) {
                why.record(
                    Rule::RaceNotSynchronous,
                    format!("a switchover, and I am not in /sync: {}", in_sync(cluster)),
                );
                return Ok(Race::Loses);
            }
            why.record(Rule::SwitchoverChosen, "the request names me");
            if !needs_votes(s, cluster, request) {
                return Ok(Race::Wins);
            }
            // A voter may lack commits, because the leader may have died before it completed the switchover.
            let voters = race_members(s, cluster)
                .into_iter()
                .filter(|(name, _)| cluster.sync.has_member(name))
                .collect();
            return compare_with_peers(s, cluster, voters, false, None, why).map(Race::of);
        }
        let member = cluster.member(candidate);
        if s.global.pause {
            if member.is_none() && s.is_primary() {
                return Ok(Race::Undecided);
            }
            if request.leader.as_ref() == Some(s.me()) && handover::is_unclaimed(s, request) {
                why.record(
                    Rule::SwitchoverHandedOver,
                    format!(
                        "paused, and {candidate} has not taken the lock that I released for it"
                    ),
                );
                return Ok(Race::Wins);
            }
            why.record(
                Rule::SwitchoverOtherChosen,
                format!("paused, and an operator chose {candidate}"),
            );
            return Ok(Race::Loses);
        }
        if s.sync_is_active(cluster)
            && s.global.synchronous_mode == SynchronousMode::On
            && !cluster.sync.has_member(s.me())
        {
            why.record(
                Rule::RaceNotSynchronous,
                format!(
                    "synchronous mode, and I am not in /sync: {}",
                    in_sync(cluster)
                ),
            );
            return Ok(Race::Loses);
        }
        if let Some(url) = member.and_then(|member| member.data.api_url.clone()) {
            let Some(peers) = s.peers else {
                return Err(NeedsPeerReports(everybody(
                    s,
                    cluster,
                    [(candidate.clone(), url)].into(),
                )));
            };
            let behind = |peer: &PeerReport| {
                needs_votes(s, cluster, request)
                    && s.wal().is_some_and(|wal| {
                        WalPosition::of(wal).is_ahead_of(WalPosition::of_peer(peer))
                    })
            };
            let overruled = !request.is_switchover()
                && member.is_some_and(|member| member.data.withdrawn.is_some());
            let able = |peer: &PeerReport| match overruled {
                true => !peer.watchdog_failed,
                false => failover_limitation(peer).is_none(),
            };
            if let Some(Some(peer)) = peers.get(candidate)
                && able(peer)
                && may_win(s, cluster, request, candidate)
                && !behind(peer)
                && !handover::is_unclaimed(s, request)
            {
                why.record(
                    Rule::SwitchoverOtherChosen,
                    format!("the request names {candidate}, and it can take over"),
                );
                return Ok(Race::Loses);
            }
        }
        why.record(
            Rule::SwitchoverChosenUnavailable,
            format!("{candidate} was chosen, and cannot take over"),
        );
    } else if s.global.pause {
        why.record(
            Rule::SwitchoverNoCandidate,
            "paused, and no candidate was chosen",
        );
        return Ok(Race::Loses);
    }
    if request.leader.as_ref() == Some(s.me()) {
        if !handover::is_unclaimed_by_all(s, request)
            && switchover::has_substitute(s, cluster, request, why)?
        {
            why.record(
                Rule::SwitchoverHandedOver,
                "I released the lock for a switchover, and another member can take it",
            );
            return Ok(Race::Loses);
        }
        why.record(
            Rule::SwitchoverHandedOver,
            "I released the lock for a switchover, but no other member can take it",
        );
        return Ok(Race::Wins);
    }
    let sync_active = s.sync_is_active(cluster);
    // The former leader leaves the lock to any member that has its WAL, and to no other.
    let is_behind = handover::lacks_handed_over_wal(s, request);
    let candidates: BTreeMap<MemberName, String> = s
        .others(cluster)
        .filter(|member| is_behind || request.leader.as_ref() != Some(&member.name))
        .filter(|member| !sync_active || cluster.sync.has_standby(&member.name))
        .filter(|member| !member.data.tags.nofailover())
        .filter_map(|member| Some((member.name.clone(), member.data.api_url.clone()?)))
        .collect();
    // The leader may have died before it sent its WAL, and a switchover does not accept that loss.
    let check_lag = request.is_switchover();
    compare_with_peers(s, cluster, candidates, check_lag, None, why).map(Race::of)
}

/// Returns whether even the chosen candidate needs a quorum. If a switchover is not due yet or its leader died, nothing has verified that
/// the candidate has all commits. In a failover, the operator forces the choice.
fn needs_votes(s: &Situation<'_>, cluster: &Cluster, request: &FailoverRequest) -> bool {
    request.is_switchover() && s.needs_votes(cluster)
}

/// Returns whether the chosen candidate can win: in synchronous mode, that of a switchover must be in `/sync`. Others would wait
/// for it for ever.
fn may_win(
    s: &Situation<'_>,
    cluster: &Cluster,
    request: &FailoverRequest,
    candidate: &MemberName,
) -> bool {
    !request.is_switchover() || !s.sync_is_active(cluster) || cluster.sync.has_member(candidate)
}

/// Drops a future switchover whose leader is already gone. Its candidate has no precedence in this race, but Patroni members would wait for
/// it. The winner would drop the request anyway.
pub(super) fn drop_schedule(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let request = cluster.failover.as_ref()?;
    if s.global.pause || s.is_primary() || !switchover::lies_ahead(s, request) {
        return None;
    }
    why.record(
        Rule::SwitchoverStaleSchedule,
        "the switchover is scheduled for later, and the leader is gone already",
    );
    why.summary("dropping the scheduled switchover: the leader is gone before its time");
    Some(Step::Store(StoreStep::ClearFailover(request.version)))
}

/// Drops a switchover whose leader was lost before the handover. The candidate may lack commits that another member has.
pub(super) fn drop_abandoned(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let request = cluster.failover.as_ref()?;
    let leader = request.leader.as_ref()?;
    if request.handed_over_at.is_some() || s.is_primary() {
        return None;
    }
    let member = cluster
        .member(leader)
        .or_else(|| s.last_healthy?.member(leader))?;
    let would_hand_over =
        handover::guards_switchovers(member) && s.global.standby_cluster.is_none();
    // Release 0.5.0 publishes the end of its wait before it releases the lock, and then keeps its member key.
    let was_preparing = member.data.awaits_candidates
        && member.data.state == Some(primacy_model::State::Stopping)
        && cluster.member(leader).is_none();
    let was_waiting = member.data.switchover_wait.is_some() || was_preparing;
    if !would_hand_over && !was_waiting {
        return None;
    }
    why.record(
        Rule::SwitchoverStaleSchedule,
        format!("{leader} lost the lock before it could hand it over"),
    );
    why.summary("dropping the switchover: the leader is gone, and the candidate was not ready");
    Some(Step::Store(StoreStep::ClearFailover(request.version)))
}

/// Returns the winner's update of `/failover`. In pause, the request names the winner until it is the primary.
pub(super) fn failover_after_winning(
    s: &Situation<'_>,
    cluster: &Cluster,
) -> Option<(Version, String)> {
    let request = cluster.failover.as_ref()?;
    let text = match (&request.leader, &request.candidate) {
        (_, Some(_)) if s.global.pause && !s.is_primary() => {
            FailoverRequest::to_json(None, Some(s.me()), None, None)
        }
        _ => FailoverRequest::CLEARED.to_owned(),
    };
    Some((request.version, text))
}
