//! DCS failsafe mode: a leader that cannot reach the store stays primary as long as every member that could
//! take its place promises not to.
//!
//! Why there is never a second writer:
//!
//! 1. Only members in `/failsafe` may race, and the leader asks all of them. If the outcome of its last write of that key is unknown,
//!    it asks the members of both values.
//! 2. The leader reads its clock, `t`, before the first request. It may write until `t + ttl`. Its agent kills PostgreSQL half a second
//!    earlier, and the fence a quarter of a second.
//! 3. A member promises at some `r >= t`, until `r + ttl` or later. The request contains `ttl`, because configurations may differ.
//!    The time limit of a bridge shortens both periods (`bridge.rs`).
//!    During the promise, the member does not race, and releases a lock that an earlier request has left in its name.
//! 4. A member does not promise if it leads, or if the outcome of its lock request is unknown.
//! 5. Promises are kept in memory, so an agent that started less than `ttl` ago may have lost one. It takes the lock only if every
//!    member of `/failsafe` reports that it is no primary and has not promised. A member outside `/failsafe` that an operator has
//!    chosen needs one such report. A new agent begins a fast failover only if the leader has reported a renewed lease to it.
//! 6. A leader without the store may not know that the mode was turned off. Members in `/failsafe` then refuse it, so they apply
//!    rule 5 for one more `ttl`. Other members apply it until a leader empties the key. That leader relies on no promises before it
//!    has read the key again.
//!
//! So `r + ttl >= t + ttl` ends no earlier than the right to write, as long as two clocks drift apart by less than
//! that half second within `ttl`.

pub(crate) mod bridge;
mod machine;
pub(crate) mod requests;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use primacy_model::{Cluster, Leader, Lsn, Member, MemberData, MemberName, Role, State};
use primacy_model::{Version, slot_name};

use self::state::{
    FailsafeAnswer, FailsafeLeader, FailsafePromise, FailsafeReply, FailsafeVerdict,
};
use crate::decision::{Job, Step, StoreStep};
use crate::lease::state::Lease;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::{Situation, StoreView};
use crate::time::Moment;

/// Returns whether a primary continues although its lock could not be renewed.
pub(crate) fn stays(s: &Situation<'_>, why: &mut Reasons) -> bool {
    let bridges = s.global.bridges_outages && s.memory.failsafe.is_listed;
    if !(s.global.failsafe_mode || bridges) || !s.lease.is_held(s.now) {
        return false;
    }
    match &s.memory.failsafe.verdict {
        None => {
            why.record(
                Rule::FailsafeAsk,
                "asking all members whether they accept me",
            );
            why.summary("DCS is not accessible, asking the members in failsafe mode");
            true
        }
        Some(FailsafeVerdict::Accepted) => {
            why.record(
                Rule::FailsafeAccepted,
                "every member promised not to take over",
            );
            why.summary(match bridges {
true => "DCS is not accessible, continuing as the leader for a short time because all members agree",
false => "continue to run as a leader because failsafe mode is enabled and all members are accessible",
});
            true
        }
        Some(FailsafeVerdict::Refused(text)) => {
            why.record(Rule::FailsafeRefused, format!("failsafe mode: {text}"));
            false
        }
    }
}

/// Waits for the heartbeat to create a leader key again that has expired during the promises.
pub(crate) fn lock_expired(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let leads = s.lease.is_held(s.now) && (s.is_primary() || s.job.is_some());
    if !cluster.is_unlocked() || !leads {
        return None;
    }
    why.record(
        Rule::FailsafeRestored,
        "the leader key expired while the members kept their promises: creating it again",
    );
    why.summary("the leader key expired in failsafe mode, taking it again");
    Some(Step::Wait)
}

/// The lock is in this member's name although it promised another one not to take it: the answer to an earlier
/// attempt was lost.
pub(crate) fn unwanted_lock(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let promise = s.memory.failsafe.promise.as_ref()?;
    if s.now >= promise.until {
        return None;
    }
    let name = &promise.leader.name;
    why.record(
        Rule::FailsafePromised,
        format!("the lock is mine, but {name} was promised not to be replaced"),
    );
    why.summary(format!(
        "released the leader key: {name} is the leader in failsafe mode"
    ));
    Some(Step::Store(StoreStep::ReleaseLeader { optime: None }))
}

/// Returns the API addresses of the other members that were `seen` in `/failsafe`, or may have been `written` since.
/// Fails if this member has never seen itself in the key, which then binds no member.
pub(crate) fn members_to_ask(
    me: &MemberName,
    seen: &BTreeMap<MemberName, String>,
    written: &BTreeMap<MemberName, String>,
) -> Result<BTreeMap<MemberName, String>, String> {
    if !seen.contains_key(me) {
        return Err(match seen.is_empty() {
            true => "no /failsafe key is known".into(),
            false => "I am not in the /failsafe key".into(),
        });
    }
    let mut others = written.clone();
    others.extend(seen.iter().map(|(name, url)| (name.clone(), url.clone())));
    others.remove(me);
    Ok(others)
}

/// Accepts only if every member has.
pub(crate) fn verdict(answers: &BTreeMap<MemberName, FailsafeReply>) -> FailsafeVerdict {
    let refusal = answers.iter().find_map(|(name, reply)| match reply {
        FailsafeReply::Accepted(_) => None,
        FailsafeReply::Refused(text) => Some(format!("{name} does not accept me: {text}")),
        FailsafeReply::Silent(text) => Some(format!("{name} does not answer: {text}")),
    });
    match refusal {
        None => FailsafeVerdict::Accepted,
        Some(text) => FailsafeVerdict::Refused(text),
    }
}

/// Decides whether this member promises not to replace `asking`. `acquiring`: the outcome of its lock request is unknown.
pub(crate) fn answer(
    s: &Situation<'_>,
    acquiring: bool,
    asking: &FailsafeLeader,
) -> FailsafeAnswer {
    if !(s.global.failsafe_mode || s.global.bridges_outages && asking.is_bridging) {
        return FailsafeAnswer::Off;
    }
    let promoting = matches!(s.job.map(|job| &job.job), Some(Job::Promote));
    let names_me = matches!(s.store, StoreView::Seen(cluster) if cluster.is_led_by(s.me()));
    if acquiring
        || promoting
        || names_me
        || s.lease != Lease::None
        || s.memory.role.accepts_writes()
        || s.server.promoting
        || s.memory.seal.promise.is_some()
        || asking.name == *s.me()
    {
        return FailsafeAnswer::RunningAsLeader;
    }
    if let Some(other) = other_leader(s, asking) {
        return FailsafeAnswer::OtherLeader(other);
    }
    FailsafeAnswer::Accepted(s.wal().map(primacy_model::WalStatus::position))
}

/// Returns a leader that takes precedence over `asking`: by its address, by the store, by a promise, or by a later timeline.
fn other_leader(s: &Situation<'_>, asking: &FailsafeLeader) -> Option<MemberName> {
    let differs = |name: &&MemberName| **name != asking.name;
    let namesake = s.last_healthy.and_then(|view| view.member(&asking.name));
    let url = namesake.and_then(|member| member.data.api_url.as_ref());
    // The leader of a cloned cluster has the same name at another address.
    if asking.is_bridging && url.is_some_and(|url| *url != asking.api_url) {
        return Some(asking.name.clone());
    }
    if let StoreView::Seen(cluster) = s.store
        && cluster.leader.is_some()
    {
        return cluster.leader_name().filter(differs).cloned();
    }
    let known = s.last_healthy.and_then(Cluster::leader_name);
    if let Some(promise) = &s.memory.failsafe.promise
        && s.now < promise.until
        && promise.leader.name != asking.name
        && known != Some(&asking.name)
    {
        return Some(promise.leader.name.clone());
    }
    let theirs = s.last_healthy?.member(&asking.name)?.data.timeline;
    known
        .filter(differs)
        .filter(|_| theirs.is_some() && s.memory.last_timeline > theirs)
        .cloned()
}

/// Returns the view with the leader that this member has promised not to replace, if the view lacks a leader.
pub(crate) fn with_promised_leader(
    view: &Cluster,
    promise: Option<&FailsafePromise>,
    now: Moment,
) -> Option<Cluster> {
    let FailsafePromise { leader, .. } = promise.filter(|promise| now < promise.until)?;
    if !view.is_unlocked() {
        return None;
    }
    let mut cluster = view.clone();
    cluster.leader = Some(Leader {
        name: leader.name.clone(),
        version: Version(0),
        session: None,
    });
    if let Some(slots) = &leader.slots {
        cluster.status.slots.clone_from(slots);
        if let Some(position) = slots.get(&slot_name(&leader.name)) {
            cluster.status.optime = cluster.status.optime.max(*position);
        }
    }
    let addresses = |data: &mut MemberData| {
        data.conn_url = Some(leader.conn_url.clone());
        data.api_url = Some(leader.api_url.clone());
    };
    match cluster
        .members
        .iter_mut()
        .find(|member| member.name == leader.name)
    {
        Some(member) => addresses(&mut member.data),
        None => {
            let mut data = MemberData {
                state: Some(State::Running),
                role: Some(Role::Primary),
                ..MemberData::default()
            };
            addresses(&mut data);
            cluster.members.push(Member {
                name: leader.name.clone(),
                version: Version(0),
                session: None,
                data,
            });
        }
    }
    Some(cluster)
}

/// Returns whether a leader may rely on promises: they are in use, or were less than `ttl` ago. A new agent must assume that they were.
fn may_be_relied_on(s: &Situation<'_>) -> bool {
    let off_since = s.memory.failsafe.off_since.unwrap_or(s.memory.began);
    s.global.failsafe_mode || s.global.bridges_outages || s.now.since(off_since) < s.global.ttl
}

/// Returns whether the previous agent of this member may have given a promise on which the leader still relies.
pub(crate) fn may_have_forgotten(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let silence = s.memory.seal.silence.as_ref();
    s.now.since(s.memory.began) < s.global.ttl
        && cluster.failsafe.contains_key(s.me())
        && !silence.is_some_and(|it| it.was_renewed)
}

/// Returns whether a leader may rely on promises that this member does not know (rule 5). An operator cannot overrule it.
pub(crate) fn others_may_have_promised(
    s: &Situation<'_>,
    cluster: &Cluster,
    everybody: impl FnOnce() -> BTreeMap<MemberName, String>,
    why: &mut Reasons,
) -> RuleResult<bool> {
    let young = s.now.since(s.memory.began) < s.global.ttl;
    let others = || cluster.failsafe.iter().filter(|(name, _)| *name != s.me());
    let concerned = match cluster.failsafe.contains_key(s.me()) {
        true => young && may_be_relied_on(s),
        // Without an operator's request, `race.failsafe` keeps it from the race. A failover is the way out once the mode is off, and those
        // in the key are gone.
        false => (cluster.failover.as_ref())
            .is_some_and(|request| request.is_switchover() || may_be_relied_on(s)),
    };
    if !concerned || bridge::has_ended(s, cluster) || others().next().is_none() {
        return Ok(false);
    }
    let Some(peers) = s.peers else {
        let mut members = everybody();
        for (name, url) in others() {
            members.entry(name.clone()).or_insert_with(|| url.clone());
        }
        return Err(NeedsPeerReports(members));
    };
    let answer = |name: &MemberName| peers.get(name).and_then(Option::as_ref);
    let evidence = others().find_map(|(name, _)| {
        let peer = answer(name)?;
        let how = match peer {
            peer if !peer.in_recovery => "is a primary",
            peer if peer.failsafe_active => "has promised",
            _ => return None,
        };
        Some(format!("{name} {how}"))
    });
    let silent = others().find(|(name, _)| answer(name).is_none());
    let danger = match (evidence, silent) {
        (Some(text), _) => Some(text),
        // Every member's promise is needed: one that gave none is enough, unless all of them may have forgotten.
        (None, Some((name, _))) if young || others().all(|(name, _)| answer(name).is_none()) => {
            Some(format!("{name} does not answer"))
        }
        (None, _) => None,
    };
    if let Some(text) = &danger {
        let mine = match young {
            true => "this agent started less than ttl ago",
            false => "I am not in /failsafe",
        };
        why.record(
            Rule::RaceFailsafe,
            format!("{mine}, and {text}: another member may lead in failsafe mode"),
        );
    }
    Ok(danger.is_some())
}

/// Returns whether all members in `/failsafe` report that they are no primary and have not promised. Without this check, the cluster
/// would stay without a leader if none of them can lead.
pub(crate) fn no_leader_relies_on_promises(
    s: &Situation<'_>,
    cluster: &Cluster,
    everybody: impl FnOnce() -> BTreeMap<MemberName, String>,
) -> RuleResult<bool> {
    if bridge::has_ended(s, cluster) {
        return Ok(true);
    }
    let Some(peers) = s.peers else {
        let mut members = everybody();
        for (name, url) in &cluster.failsafe {
            members.entry(name.clone()).or_insert_with(|| url.clone());
        }
        return Err(NeedsPeerReports(members));
    };
    Ok(cluster.failsafe.keys().all(|name| {
        let peer = peers.get(name).and_then(Option::as_ref);
        peer.is_some_and(|peer| peer.in_recovery && !peer.failsafe_active)
    }))
}

/// Returns the known state of the cluster while promises replace the store, so that slots keep advancing.
pub(crate) fn view_without_store(s: &Situation<'_>) -> Option<Cluster> {
    let mut view = s.last_healthy?.clone();
    let failsafe = &s.memory.failsafe;
    if s.is_primary() {
        let leads = failsafe.verdict == Some(FailsafeVerdict::Accepted) && s.lease.is_held(s.now);
        if !leads || !view.is_led_by(s.me()) {
            return None;
        }
        for member in &mut view.members {
            let reported = failsafe.positions.get(&member.name).copied();
            member.data.xlog_location = member.data.xlog_location.max(reported);
        }
        return Some(view);
    }
    view.leader = None;
    with_promised_leader(&view, failsafe.promise.as_ref(), s.now)
}

/// Returns this leader's request for promises.
pub(crate) fn question(s: &Situation<'_>, slots: Option<BTreeMap<String, Lsn>>) -> FailsafeLeader {
    FailsafeLeader {
        name: s.me().clone(),
        conn_url: s.local.conn_url.clone(),
        api_url: s.local.api_url.clone(),
        slots,
        ttl: Some(s.global.ttl),
        is_bridging: s.global.bridges_outages,
    }
}
