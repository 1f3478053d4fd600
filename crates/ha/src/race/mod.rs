//! The leader race: decides whether this member takes a free leader lock.

mod comparison;
mod former_leader;
pub(crate) mod members;
pub(crate) mod new_store;
mod paused_standby_leader;
pub(crate) mod position;
mod request;
pub(crate) mod state;
#[cfg(test)]
mod tests;
mod unmanaged_primary;
pub(crate) mod votes;
pub(crate) mod wakeup;

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, SystemIdentifier};

use self::comparison::compare_with_peers;
use self::former_leader::primary_disqualification;
use self::members::{in_sync, listed, race_members};
use self::request::{Race, drop_abandoned, drop_schedule, failover_after_winning, manual_failover};
use self::state::RACE_INTERVAL;
use crate::decision::{DemotionMode, Reason, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::reasons::{Reasons, RuleResult};
use crate::rewind::state::RewindState;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::time::Moment;
use crate::{eligibility, failsafe, follow, slots};

pub(crate) use former_leader::recheck_unconfirmed_lock;
pub(crate) use members::failover_limitation;

pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> RuleResult<Step> {
    if let Some(step) = drop_schedule(s, cluster, why).or_else(|| drop_abandoned(s, cluster, why)) {
        return Ok(step);
    }
    if let Some(step) = unmanaged_primary::defer(s, cluster, why) {
        return Ok(step);
    }
    if let Some(step) = new_store::defer(s, cluster, why) {
        return Ok(step);
    }
    if let Some((until, reason)) = back_off(s, cluster, why) {
        let step = follow::keep_following(s, cluster, why);
        if step == Step::Wait {
            why.summary(format!(
                "the old primary may still be alive, {reason}: not racing for the lock yet"
            ));
            return Ok(Step::WaitUntil(until));
        }
        return Ok(step);
    }
    if is_healthiest(s, cluster, why)? {
        if let Some(until) = slots::defer_to_better_slots(s, cluster, why) {
            why.summary(
                "a member with better replication slots may take the lock: not racing for it yet",
            );
            return Ok(Step::WaitUntil(until));
        }
        why.summary("trying to acquire the leader lock");
        return Ok(Step::Store(StoreStep::AcquireLeader {
            failover: failover_after_winning(s, cluster),
        }));
    }
    if s.is_primary() {
        if s.global.pause {
            why.summary("PAUSE: continue to run as primary without lock");
            return Ok(Step::Wait);
        }
        why.record(
            Rule::RaceLost,
            "a primary that may not take the lock may not accept writes",
        );
        why.summary("demoting self because I am not the healthiest node");
        return Ok(demote(s, DemotionMode::ImmediateNoLock));
    }
    let step = follow::keep_following(s, cluster, why);
    if step == Step::Wait {
        // Alerts match both texts.
        why.summary(match s.local.tags.nofailover() {
            true => "following a different leader because I am not allowed to promote",
            false => "following a different leader because i am not the healthiest node",
        });
        if s.global.pause {
            // Only an operator's request can change the result, and the watch reports those.
            return Ok(Step::Wait);
        }
        return Ok(Step::WaitUntil(s.now + RACE_INTERVAL));
    }
    Ok(step)
}

/// Applies `primary_race_backoff`: up to that time, a standby that still receives WAL leaves the lock to its primary. During the first
/// `loop_wait`, it does so even without new WAL. Returns `None` to race now.
fn back_off(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<(Moment, &'static str)> {
    let backoff = s.global.primary_race_backoff;
    let chosen = cluster
        .failover
        .as_ref()
        .is_some_and(|request| request.candidate.is_some());
    if backoff == Duration::ZERO
        || s.global.pause
        || s.global.standby_cluster.is_some()
        || chosen
        || s.is_primary()
    {
        return None;
    }
    let (_, moved) = s.memory.race.wal_moved?;
    let since = s.memory.race.unlocked_since?;
    let (end, first) = (since + backoff, since + s.global.loop_wait.min(backoff));
    let streams = s.wal()?.receiver.as_ref();
    let streams = streams.is_some_and(|receiver| receiver.status == "streaming");
    let receives = streams && moved.is_some_and(|at| s.now.since(at) < s.global.loop_wait);
    if s.now >= end || !receives && s.now >= first {
        return None;
    }
    let reason = match receives {
        true => "wal position moved since last heart beat loop",
        false => "the first loop_wait is not over",
    };
    why.record(
        Rule::RaceBackoff,
        format!(
            "no leader for {:.1} s < primary_race_backoff {} s, and {reason}",
            s.now.since(since).as_secs_f64(),
            backoff.as_secs(),
        ),
    );
    Some((end.min(s.now + RACE_INTERVAL), reason))
}

/// Returns the rule that keeps this member from taking the free lock. The situation must contain the reports of the other members.
pub(crate) fn lost_race(s: &Situation<'_>, cluster: &Cluster) -> Option<Reason> {
    let mut why = Reasons::default();
    let wins = is_healthiest(s, cluster, &mut why).unwrap_or(false);
    why.reasons.pop().filter(|_| !wins)
}

/// The members that an obstacle keeps from the lock.
#[derive(PartialEq)]
enum Scope {
    Everybody,
    /// Not a running primary, and not the operator's candidate in a paused cluster.
    Standby,
    /// A standby, unless `/failover` contains a request.
    WithoutRequest,
}

/// Records the first obstacle of this scope, and returns whether there is one.
fn has_obstacle(s: &Situation<'_>, cluster: &Cluster, scope: Scope, why: &mut Reasons) -> bool {
    let scope_of = |rule| match rule {
        Rule::RacePrePromoteFailed => Some(Scope::Everybody),
        Rule::RaceFence | Rule::RaceWatchdog => Some(Scope::WithoutRequest),
        Rule::RaceDiverged | Rule::RaceReplacedPrimary
            if votes::races_as_former_primary(s, cluster) =>
        {
            None
        }
        _ => Some(Scope::Standby),
    };
    let obstacle = eligibility::obstacles(s).find(|it| scope_of(it.rule).as_ref() == Some(&scope));
    let is_found = obstacle.is_some();
    why.reasons.extend(obstacle);
    is_found
}

/// Returns whether this member may take the free lock. The first rule that applies decides.
fn is_healthiest(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> RuleResult<bool> {
    if has_obstacle(s, cluster, Scope::Everybody, why) {
        return Ok(false);
    }
    if !s.is_primary()
        && failsafe::others_may_have_promised(s, cluster, || race_members(s, cluster), why)?
    {
        return Ok(false);
    }
    if former_leader::may_rely_on_lease(s, cluster, why)? {
        return Ok(false);
    }
    let immediate = cluster
        .failover
        .as_ref()
        .filter(|request| request.scheduled_at.is_none());
    if s.global.pause
        && !s.local.tags.nofailover()
        && let Some(request) = immediate
        && let race @ (Race::Wins | Race::Loses) = manual_failover(s, cluster, request, why)?
    {
        return Ok(race == Race::Wins);
    }
    let mut no = |rule: Rule, text: String| {
        why.record(rule, text);
        Ok(false)
    };
    let Some(wal) = s.wal() else {
        return no(Rule::RaceNotResponding, eligibility::NOT_RESPONDING.into());
    };
    if let Some((rule, text)) = primary_disqualification(s, cluster, wal) {
        return no(rule, text);
    }
    if s.is_primary() && s.global.pause {
        let mine = s.server.system_identifier.as_ref();
        let theirs = cluster.initialize.system_identifier();
        let same = theirs.is_none() || theirs == mine;
        let show = |identifier: Option<&SystemIdentifier>| match identifier {
            Some(identifier) => identifier.to_string(),
            None => "unknown".to_owned(),
        };
        let relation = if same { "fits" } else { "is not" };
        why.record(
            Rule::RacePausedPrimary,
            format!(
                "paused, and I am a primary: system identifier {} {relation} the cluster's, {}",
                show(mine),
                show(theirs)
            ),
        );
        return Ok(same);
    }
    // Only a primary has this value.
    if let Some(timeline) = wal.timeline {
        why.record(
            Rule::RaceCurrentPrimary,
            format!("I am a primary on timeline {timeline}"),
        );
        return Ok(true);
    }
    if s.global.pause {
        if paused_standby_leader::is_in_place(s, cluster) {
            why.record(
                Rule::RacePaused,
                "paused, but I already follow the remote primary",
            );
            return Ok(!has_obstacle(s, cluster, Scope::Standby, why));
        }
        why.record(Rule::RacePaused, "paused: replicas do not race");
        return Ok(false);
    }
    if has_obstacle(s, cluster, Scope::Standby, why) {
        return Ok(false);
    }
    if let Some(successor) = s.memory.divergence.superseded_by()
        && votes::races_as_former_primary(s, cluster)
    {
        why.record(Rule::RaceReplacedPrimary, format!("I was a primary, and the leader in /sync is {successor}: only members that last streamed from me can vote"));
    }
    let sync_active = s.sync_is_active(cluster);
    if let Some(request) = &cluster.failover {
        if request.is_switchover() && sync_active && !cluster.sync.has_member(s.me()) {
            why.record(
                Rule::RaceNotSynchronous,
                format!("a switchover, and I am not in /sync: {}", in_sync(cluster)),
            );
            return Ok(false);
        }
        // Only in a paused cluster does a request leave the decision to other rules.
        return Ok(manual_failover(s, cluster, request, why)? == Race::Wins);
    }
    if has_obstacle(s, cluster, Scope::WithoutRequest, why) {
        return Ok(false);
    }
    let mut no = |rule: Rule, text: String| {
        why.record(rule, text);
        Ok(false)
    };
    // This applies even if failsafe mode is now off. A leader without the store learns of the change only
    // when a member in `/failsafe` refuses to promise.
    if !cluster.failsafe.is_empty()
        && !cluster.failsafe.contains_key(s.me())
        && !failsafe::no_leader_relies_on_promises(s, cluster, || race_members(s, cluster))?
    {
        return no(
            Rule::RaceFailsafe,
            format!(
                "I am not in /failsafe, and one of its members may be a primary or bound by a failsafe promise: {}",
                listed(cluster.failsafe.keys())
            ),
        );
    }
    if sync_active
        && s.global.synchronous_mode == SynchronousMode::On
        && !cluster.sync.has_member(s.me())
    {
        return no(
            Rule::RaceNotSynchronous,
            format!(
                "synchronous mode, and I am not in /sync: {}",
                in_sync(cluster)
            ),
        );
    }
    let old_leader = s.last_healthy.and_then(Cluster::leader_name);
    let compared = match s.memory.divergence.state() {
        RewindState::Check { .. } | RewindState::AwaitingReplay => false,
        // An agent that has not seen a leader does not know which one its server followed, and a former primary has not
        // followed any.
        RewindState::Initial => old_leader.is_some() && !s.memory.divergence.is_former_primary(),
        _ => true,
    };
    let last = s.memory.divergence.compared_with();
    let compared = compared && last.is_none_or(|leader| cluster.sync.has_leader(leader));
    if s.needs_votes(cluster) && !cluster.sync.has_member(s.me()) && !compared {
        // Voters report only positions, and two members may have created timelines with the same number.
        return no(
            Rule::RaceNotCompared,
            format!(
                "quorum mode, I am not in /sync ({}), and my WAL was not compared with the last leader's",
                in_sync(cluster)
            ),
        );
    }
    let candidates = race_members(s, cluster)
        .into_iter()
        .filter(|(name, _)| !sync_active || cluster.sync.has_member(name))
        .collect();
    compare_with_peers(s, cluster, candidates, true, old_leader, why)
}
