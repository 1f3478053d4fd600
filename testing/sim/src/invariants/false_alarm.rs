//! Most silences are not failures. A leader whose WAL arrives at a member is not deposed, and a takeover leaves a standby that can
//! follow without a repair.
//!
//! The candidate knows only what the members that it can reach report. So a member with a fault of its own excuses the takeover.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_ha::Machine;
use primacy_model::Version;

use super::sealed::AFTERMATH;
use super::{Invariant, rare};
use crate::faults::{self, What};
use crate::world::{Instant, NodeId, World};

/// Maximum time between two messages of a stream that flows. It is less than the time between two pulses.
const GAP_MAX: Duration = Duration::from_millis(200);

/// Time within which a member must notice that WAL flows: the default of `primary_silence_timeout`.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after a takeover in which the standbys are watched. It covers the promotion, and their change to the new upstream.
const WATCHED: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(crate) struct Alarms {
    flows: BTreeMap<NodeId, Flow>,
    /// The last seal of each member.
    seals: BTreeMap<NodeId, Seal>,
    takeover: Option<Takeover>,
}

/// The latest messages to a standby that came without a gap.
#[derive(Debug)]
struct Flow {
    from: NodeId,
    since: Instant,
    last: Instant,
}

/// The cluster at the moment when a member decided to refuse WAL.
#[derive(Debug)]
struct Seal {
    version: Version,
    at: Instant,
    leader: NodeId,
    /// The other members that streamed from the leader.
    standbys: Vec<NodeId>,
    /// The members at which its WAL flowed.
    receivers: Vec<NodeId>,
    /// Whether `/failsafe` omitted one of the `standbys`. Such a member refuses to seal.
    omits_standby: bool,
    /// Whether the member had not yet received the leader's timeline. WAL is copied only within one timeline.
    lacks_timeline: bool,
}

#[derive(Debug)]
struct Takeover {
    candidate: NodeId,
    seal: Seal,
    at: Instant,
    /// The standbys that could follow at the promotion, and have not diverged since.
    followers: Vec<NodeId>,
}

pub(crate) fn wal_arrives(world: &mut World, node: NodeId, from: NodeId) {
    let last = world.now();
    let before = world.alarms.flows.get(&node);
    let before = before.filter(|flow| flow.from == from && last <= flow.last + GAP_MAX);
    let since = before.map_or(last, |flow| flow.since);
    world.alarms.flows.insert(node, Flow { from, since, last });
}

/// A member has decided to refuse WAL.
pub(crate) fn seals(world: &mut World, node: NodeId, version: Version) {
    let known = world.alarms.seals.get(&node);
    let is_repeated = known.is_some_and(|seal| seal.version == version);
    let Some(leader) = world.store.leader.as_ref().filter(|_| !is_repeated) else {
        return;
    };
    let (at, leader) = (world.now(), leader.value);
    let streams = |member: &NodeId| {
        let server = &world.servers[*member];
        world.nodes[*member].agent.is_some()
            && server.answers()
            && server.streams_from() == Some(leader)
    };
    let flows = |member: &NodeId| {
        world.alarms.flows.get(member).is_some_and(|flow| {
            flow.from == leader && flow.since + NOTICE_TIMEOUT <= at && at <= flow.last + GAP_MAX
        })
    };
    // A member that has sealed a moment earlier no longer streams.
    let has_sealed = |member: &NodeId| {
        let seal = world.alarms.seals.get(member);
        seal.is_some_and(|seal| seal.version == version) && world.is_part_of(*member, leader)
    };
    let members = 0..world.nodes.len();
    let others = members.clone().filter(|member| *member != node);
    let standbys = Vec::from_iter(others.filter(|it| streams(it) || has_sealed(it)));
    let failsafe = &world.store.failsafe;
    let is_listed = |member: &NodeId| failsafe.contains_key(World::name(*member).as_str());
    let seal = Seal {
        version,
        at,
        leader,
        omits_standby: !failsafe.is_empty() && !standbys.iter().all(is_listed),
        lacks_timeline: world.servers[node].disk.branch != world.servers[leader].disk.branch,
        standbys,
        receivers: members.filter(streams).filter(flows).collect(),
    };
    world.alarms.seals.insert(node, seal);
}

/// A member is about to replace the leader in the store.
pub(crate) fn taken_over(world: &mut World, candidate: NodeId) {
    let Some(seal) = world.alarms.seals.remove(&candidate) else {
        return world.excused(Invariant::WalIsContact, "no leader key existed at the seal");
    };
    let mut members = (0..world.nodes.len()).filter(|member| *member != seal.leader);
    let is_reachable = members.all(|member| is_reachable(world, &seal, member));
    let is_awake = faults_of(world, &seal, candidate).all(What::is_harmless);
    let mut receivers = seal.receivers.iter();
    match receivers.find(|member| is_reachable || **member == candidate && is_awake) {
        None if !seal.receivers.is_empty() => {
            world.excused(
                Invariant::WalIsContact,
                "a standby has a fault, or its network is late",
            );
        }
        None => world.judged(Invariant::WalIsContact),
        Some(member) => {
            let [candidate, leader, member] = [candidate, seal.leader, *member].map(World::name);
            let text = format!(
                "{candidate} deposes {leader}, whose WAL arrived at {member} until {:?}",
                seal.at
            );
            world.violate(Invariant::WalIsContact, text);
        }
    }
    let earlier = world.alarms.takeover.replace(Takeover {
        candidate,
        seal,
        at: world.now(),
        followers: Vec::new(),
    });
    if earlier.is_some_and(|it| it.followers.is_empty()) {
        let why = "the candidate was not promoted";
        world.excused(Invariant::StandbyCanFollow, why);
    }
}

pub(crate) fn became_primary(world: &mut World, node: NodeId) {
    let is_candidate = |takeover: &mut Takeover| takeover.candidate == node;
    let Some(mut takeover) = world.alarms.takeover.take_if(is_candidate) else {
        return;
    };
    let seal = &takeover.seal;
    let mut standbys = seal.standbys.iter();
    let has_standby = standbys.any(|member| is_reachable(world, seal, *member));
    let excuses = [
        (seal.standbys.is_empty(), "no other standby"),
        (
            !is_reachable(world, seal, node),
            "the candidate has a fault, or its network is late",
        ),
        (!has_standby, "all other standbys have faults"),
    ];
    if let Some(why) = super::first(excuses) {
        return world.excused(Invariant::StandbyCanFollow, why);
    }
    world.judged(Invariant::StandbyCanFollow);
    let runs =
        |member: &NodeId| ![node, seal.leader].contains(member) && world.servers[*member].answers();
    takeover.followers = (0..world.nodes.len()).filter(runs).collect();
    check_followers(world, takeover);
}

/// A standby has flushed WAL. The deposed leader may have sent it.
pub(crate) fn flushed(world: &mut World, node: NodeId) {
    let is_watched = |takeover: &mut Takeover| takeover.followers.contains(&node);
    if let Some(takeover) = world.alarms.takeover.take_if(is_watched)
        && world.now() < takeover.at + WATCHED
    {
        let mut members = takeover.followers.iter().copied();
        let is_reachable = |member| is_reachable(world, &takeover.seal, member);
        if is_reachable(takeover.candidate) && members.all(is_reachable) {
            check_followers(world, takeover);
        } else {
            let why = "a member has a fault when a standby flushes more WAL";
            world.excused(Invariant::StandbyCanFollow, why);
        }
    }
}

fn check_followers(world: &mut World, mut takeover: Takeover) {
    let candidate = takeover.candidate;
    takeover
        .followers
        .retain(|member| world.is_part_of(*member, candidate));
    if takeover.followers.is_empty() {
        if takeover.seal.omits_standby {
            return world.excused_as(rare::OUTSIDE_FAILSAFE);
        }
        if takeover.seal.lacks_timeline {
            return world.excused_as(rare::BEFORE_NEW_TIMELINE);
        }
        let text = format!(
            "{} has taken over, and all standbys have WAL that it lacks; {}",
            World::name(candidate),
            super::liveness::summary(world)
        );
        world.violate(Invariant::StandbyCanFollow, text);
    }
    world.alarms.takeover = Some(takeover);
}

/// Returns whether the member could respond in time from shortly before the seal until now.
fn is_reachable(world: &World, seal: &Seal, member: NodeId) -> bool {
    // An agent waits this long for a response that the store has lost, and answers no request to seal meanwhile.
    let wait = AFTERMATH + world.seconds("retry_timeout", 10);
    let awaits_store = faults::since(world, seal.at.saturating_sub(wait))
        .any(|(_, what)| matches!(what, What::StoreLosesAnswers(_)));
    // A failsafe promise keeps a member from sealing until it expires.
    let promised_until = world.machine(member).and_then(Machine::failsafe_until);
    let has_promised = promised_until.is_some_and(|it| world.nodes[member].moment(seal.at) < it);
    world.request_late_at + NOTICE_TIMEOUT < seal.at
        && !awaits_store
        && !has_promised
        && faults_of(world, seal, member).all(|what| *what == What::BusyClients)
}

fn faults_of<'a>(
    world: &'a World,
    seal: &Seal,
    member: NodeId,
) -> impl Iterator<Item = &'a What> + use<'a> {
    let faults = faults::since(world, seal.at.saturating_sub(AFTERMATH));
    faults.filter_map(move |(node, what)| (node == member || what.affects_all()).then_some(what))
}
