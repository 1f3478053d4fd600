//! Decides when a standby seals, and when it is released. A seal is a promise to receive no WAL until `/sync` has a later version.
//! `mod.rs` has the argument why this is safe, and `takeover.rs` chooses the member that replaces the leader.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{
    Cluster, FailoverRequest, Lsn, MemberName, Process, TakeoverMethod, WalReceiver,
};

use super::{Contact, FollowedLeader, Pulse, Seal, SealReport, SealRequest, takeover, two_writes};
use crate::decision::{Job, LocalStep, Step, StoreStep, Upstream};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::{Situation, StoreView};
use crate::{eligibility, failsafe, replay, switchover};

/// Maximum time of a seal while the member can write `/sync`. A takeover needs a tenth of it.
pub(super) const SEAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Time between two requests for the seals of the other members.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two observations of a replay that delays a takeover. Clients may wait this long in addition.
const REPLAY_INTERVAL: Duration = Duration::from_millis(250);

/// The end of the refusal of a member that has contact with the leader. Candidates read it, so it must not change.
pub(super) const HAS_CONTACT: &str = "responds to this member";

/// Returns what to do about a silent leader, while another member holds the leader key.
pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if let Some(seal) = s.memory.seal.current(cluster) {
        return while_sealed(s, cluster, seal, why);
    }
    let leader = cluster.leader_name()?;
    let silence = s.memory.seal.silence.as_ref()?;
    let requested = s.memory.seal.requested.as_ref() == Some(&request(cluster)?);
    if silence.leader != *leader || !silence.is_suspicious && !requested {
        return None;
    }
    let silent_for = s.now.since(silence.since).as_secs_f64();
    if !cluster.sync.has_standby(s.me()) && !requested {
        return None;
    }
    if let Some(reason) = why_fast_failover_is_off(s, cluster) {
        why.record(
            Rule::SealClosed,
            format!("{leader} has been silent for {silent_for:.1} s. The failover waits for its lease, because {reason}"),
        );
        return None;
    }
    if !requested {
        if let Some(reason) = disqualification(s) {
            why.record(Rule::SealIneligible, reason);
            return None;
        }
        if let Some(reason) = replay::delays_takeover(s) {
            why.record(
                Rule::SealReplay,
                format!("{leader} has been silent for {silent_for:.1} s, but {reason}"),
            );
            why.summary(format!(
                "{leader} does not respond, and this member still replays its WAL"
            ));
            return Some(Step::WaitUntil(s.now + REPLAY_INTERVAL));
        }
        let others = other_members(s, cluster, leader);
        let none = BTreeMap::new();
        let pulses = match &s.answers.pulses {
            Some(pulses) => pulses,
            None if others.is_empty() => &none,
            None => return Some(Step::AskPulses(others)),
        };
        if let Err(reason) = confirm(s, cluster, leader, pulses) {
            why.record(Rule::SealUnconfirmed, reason);
            why.summary(format!(
                "{leader} does not respond to this member, which does not suffice for a failover"
            ));
            let interval = Contact::interval(s.global.primary_silence_timeout);
            return Some(Step::WaitUntil(s.now + interval));
        }
    }
    why.record(
        Rule::SealSilence,
        format!("{leader} has been silent for {silent_for:.2} s"),
    );
    why.summary(format!(
        "refusing WAL from {leader}, which does not respond"
    ));
    cluster.sync.version.map(LocalStep::Seal).map(Step::Local)
}

/// Returns why this member does not seal at the request of another one. `None` if it will.
pub(crate) fn refusal(s: &Situation<'_>, request: &SealRequest) -> Option<String> {
    let StoreView::Seen(cluster) = s.store else {
        return Some("the store does not respond".into());
    };
    if self::request(cluster).as_ref() != Some(request) {
        return Some("the leader key or /sync has changed".into());
    }
    if !cluster.sync.has_standby(s.me()) && (s.wal().is_none() || s.job.is_some()) {
        return Some("this member is not a synchronous standby, and does not stream".into());
    }
    let silence = s.memory.seal.silence.as_ref();
    if silence.is_none_or(|silence| silence.leader != request.leader) {
        return Some(format!("{} {HAS_CONTACT}", request.leader));
    }
    why_fast_failover_is_off(s, cluster)
}

/// Returns the request that other members get for this state of the store.
pub(super) fn request(cluster: &Cluster) -> Option<SealRequest> {
    Some(SealRequest {
        leader: cluster.leader_name()?.clone(),
        version: cluster.sync.version?,
    })
}

/// Returns why the standbys of this cluster cannot depose the leader.
fn why_fast_failover_is_off(s: &Situation<'_>, cluster: &Cluster) -> Option<String> {
    let leader = cluster.leader_name()?;
    let promise = s.memory.failsafe.promise.as_ref();
    let unsupported = cluster.members.iter().find(|member| !member.data.seals);
    // The candidate knows whether the leader may rely on promises, also if this agent has just started.
    let is_requested = request(cluster).is_some_and(|it| s.memory.seal.requested == Some(it));
    // A switchover whose leader is lost before the handover is dropped, so it need not delay the failover.
    let names_successor = |it: &FailoverRequest| {
        !switchover::lies_ahead(s, it) && (!it.is_switchover() || it.handed_over_at.is_some())
    };
    let reason = if s.local.takeover_method == TakeoverMethod::Unsupported {
        "this store cannot change several keys together"
    } else if s.global.primary_silence_timeout.is_zero() {
        "primary_silence_timeout is 0"
    } else if s.global.synchronous_mode == SynchronousMode::Off {
        "synchronous_mode is off"
    } else if s.global.pause {
        "the cluster is paused"
    } else if !cluster.sync.has_leader(leader) || cluster.sync.standbys.is_empty() {
        "there is no synchronous standby"
    } else if cluster.failover.as_ref().is_some_and(names_successor) {
        "an operator has requested a failover"
    } else if promise.is_some_and(|promise| s.now < promise.until) {
        "this member has promised in failsafe mode not to take over"
    } else if !cluster.failsafe.is_empty() && !cluster.failsafe.contains_key(s.me()) {
        // Without the store, the leader continues if all members in /failsafe accept it. It would not ask this one.
        "this member is not in /failsafe"
    } else if let Some(writer) = s.wal().and_then(|wal| wal.asynchronous_writers.first()) {
        // The leader may not have published that yet, or may have an earlier release.
        return Some(format!("commits {writer} wait for no standby"));
    } else if let Some(member) = unsupported {
        return Some(format!(
            "{} does not support faster failovers (another version, or synchronous_commit is off)",
            member.name
        ));
    } else if !is_requested && failsafe::may_have_forgotten(s, cluster) {
        "this agent has just started, and the previous one may have promised not to take over"
    } else {
        return None;
    };
    Some(reason.to_owned())
}

/// Returns why this member cannot be promoted.
fn disqualification(s: &Situation<'_>) -> Option<String> {
    eligibility::obstacles(s).next().map(|reason| reason.text)
}

pub(super) fn other_members(
    s: &Situation<'_>,
    cluster: &Cluster,
    leader: &MemberName,
) -> BTreeMap<MemberName, String> {
    s.others(cluster)
        .filter(|member| member.name != *leader)
        .filter_map(|member| Some((member.name.clone(), member.data.api_url.clone()?)))
        .collect()
}

/// Checks whether enough members see the same silence. More than half of the members except the leader must, so that a member
/// with a bad connection deposes no leader.
fn confirm(
    s: &Situation<'_>,
    cluster: &Cluster,
    leader: &MemberName,
    pulses: &BTreeMap<MemberName, Option<Pulse>>,
) -> Result<(), String> {
    let half = s.global.primary_silence_timeout / 2;
    let mut confirming = vec![s.me()];
    for (name, pulse) in pulses {
        let Some(pulse) = pulse else { continue };
        if pulse.leader.as_ref() != Some(leader) {
            continue;
        }
        if pulse.silence < half {
            return Err(format!("{leader} responds to {name}"));
        }
        confirming.push(name);
    }
    let members = cluster.members.iter();
    let members = members.filter(|member| member.name != *leader).count();
    let voters = confirming
        .iter()
        .filter(|name| cluster.sync.has_standby(name));
    let (voters, needed) = (voters.count(), cluster.sync.quorum as usize + 1);
    if confirming.len() * 2 <= members || voters < needed {
        return Err(format!(
            "{} of {members} members confirm that {leader} is silent, {voters} of them synchronous standbys ({needed} needed)",
            confirming.len()
        ));
    }
    Ok(())
}

/// Returns the write that ends a seal without a takeover. It comes before all other work of a member, also without a server: the seal
/// keeps the member from copying the leader.
pub(crate) fn release(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let seal = s.memory.seal.current(cluster)?;
    let reason = reason_to_release(s, cluster, seal)?;
    why.record(Rule::SealEnd, reason);
    why.summary("writing /sync again, so that this member may receive WAL");
    Some(Step::Store(StoreStep::TouchSync(cluster.sync.clone())))
}

fn while_sealed(
    s: &Situation<'_>,
    cluster: &Cluster,
    seal: &Seal,
    why: &mut Reasons,
) -> Option<Step> {
    let leader = cluster.leader_name()?;
    if !s.server.process.is_alive() || !cluster.sync.has_leader(leader) {
        // The other rules apply, but the server gets no upstream.
        return None;
    }
    if !seal.is_effective {
        why.record(Rule::SealSilence, "the stream may not have ended");
        why.summary("ending the stream from the leader");
        return Some(Step::Local(LocalStep::Seal(seal.version)));
    }
    why.summary(format!("waiting for the failover from {leader}"));
    let wait = Some(Step::WaitUntil(seal.since + SEAL_TIMEOUT));
    if !cluster.sync.has_standby(s.me()) {
        why.record(
            Rule::SealFollower,
            "this member refuses WAL so that it can follow the next leader",
        );
        return wait;
    }
    if let Some(reason) = why_fast_failover_is_off(s, cluster).or_else(|| disqualification(s)) {
        why.record(Rule::SealIneligible, reason);
        return wait;
    }
    // WAL that was copied for the takeover does not delay it, because the seals would end first.
    if let Some(reason) = replay::delays_takeover(s).filter(|_| !seal.has_copied) {
        why.record(Rule::SealReplay, reason);
        return Some(Step::WaitUntil(s.now + REPLAY_INTERVAL));
    }
    takeover::decide(s, cluster, seal, why)
}

/// Returns why this member should write `/sync` again.
fn reason_to_release(s: &Situation<'_>, cluster: &Cluster, seal: &Seal) -> Option<String> {
    // A demoted site keeps its last /sync during a switch of sites.
    if s.global.standby_cluster.is_some() {
        return Some("a standby cluster has no fast failover".into());
    }
    let leader = cluster.leader_name()?;
    let age = s.now.since(seal.since);
    let is_silent = s.memory.seal.silence.as_ref();
    let is_silent = is_silent.is_some_and(|silence| silence.leader == *leader);
    if !cluster.sync.has_leader(leader) {
        // The new leader writes /sync before its promotion.
        return (age >= s.global.ttl).then(|| format!("{leader} has not changed /sync"));
    }
    if !is_silent {
        return Some(format!("{leader} responds"));
    }
    let reason = || {
        format!(
            "no member has taken over within {} s",
            SEAL_TIMEOUT.as_secs()
        )
    };
    (age >= SEAL_TIMEOUT).then(reason)
}

/// Returns the report of a sealed member for other candidates.
pub(crate) fn report(s: &Situation<'_>, cluster: &Cluster, seal: &Seal) -> Option<SealReport> {
    let wal = s.wal().filter(|_| seal.is_effective)?;
    let Process::Running(server) = s.server.process else {
        return None;
    };
    let timeline = wal.timeline_in_use();
    let has_followed = |followed: &&FollowedLeader| {
        // Zero after a crash of the server's processes, as after a restart.
        followed.server == server
            && Some(followed.timeline) == timeline
            && wal.receive_lsn > Lsn::ZERO
            && cluster.sync.has_leader(&followed.name)
            // It may have confirmed more than it has.
            && s.memory.own_wal.lost().is_none()
    };
    let followed = s.memory.seal.followed.as_ref().filter(has_followed);
    Some(SealReport {
        version: seal.version,
        timeline,
        flushed: wal.position(),
        followed: followed.map(|followed| followed.name.clone()),
        is_eligible: disqualification(s).is_none() && replay::delays_takeover(s).is_none(),
    })
}

/// Changes a step so that a sealed member receives no WAL by it.
pub(crate) fn without_upstream(s: &Situation<'_>, step: Step) -> Step {
    // Without transactions, a takeover writes `/sync` first, which ends all seals. WAL is refused until the leader key follows.
    let sealed = match s.store {
        StoreView::Seen(cluster) => {
            s.memory.seal.current(cluster).is_some() || two_writes::successor(s, cluster).is_some()
        }
        StoreView::Unreachable => s.memory.seal.promise.is_some(),
    };
    if !sealed {
        return step;
    }
    match step {
        Step::Local(LocalStep::Follow(upstream)) if upstream != Upstream::Nobody => {
            Step::WaitUntil(s.now + REQUEST_INTERVAL)
        }
        Step::StartJob(Job::Start { .. }) => Step::StartJob(Job::Start {
            upstream: Upstream::Nobody,
        }),
        Step::StartJob(Job::Restart {
            upstream: Some(_),
            timeout,
        }) => Step::StartJob(Job::Restart {
            upstream: Some(Upstream::Nobody),
            timeout,
        }),
        Step::StartJob(
            Job::CreateReplica { .. } | Job::Rewind { .. } | Job::CopyLogicalSlots { .. },
        ) => Step::WaitUntil(s.now + REQUEST_INTERVAL),
        step => step,
    }
}

/// Returns the leader that this server streams from, if that leader is a primary.
pub(crate) fn followed_leader(
    cluster: &Cluster,
    receiver: &WalReceiver,
    server: Process,
    comes_from_leader: bool,
) -> Option<FollowedLeader> {
    let leader = cluster.leader_member()?;
    let timeline = leader.data.timeline?;
    let Process::Running(server) = server else {
        return None;
    };
    let streams = receiver.status == "streaming" && receiver.timeline == Some(timeline);
    let is_primary = leader.data.role == Some(primacy_model::Role::Primary);
    (streams && is_primary && comes_from_leader).then(|| FollowedLeader {
        name: leader.name.clone(),
        timeline,
        server,
    })
}
