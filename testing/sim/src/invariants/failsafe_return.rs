//! In failsafe mode, a leader that relied on promises keeps leading when the store returns, even if its key has expired. All members
//! that could have taken the key have promised not to.
//!
//! The check covers one `ttl` after the store's first response, and only if no fault occurs and all agents have run for a `ttl`. A starting
//! agent makes no promise, and a request that a fault delayed may still fail.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_ha::{Event, FailsafeReply, FailsafeVerdict, Lease, RenewalResult};

use super::Invariant;
use crate::world::{Instant, NodeId, World};

/// The outage that a leader must survive if `failsafe_mode` is not set.
const BRIDGED: Duration = Duration::from_secs(60);

const DISTURBED: &str = "another fault, or a new agent";

/// For each leader that is being checked: when the store last responded to it while it relied on promises.
pub(crate) type Returns = BTreeMap<NodeId, Instant>;

/// Tracks whether the store responds to an agent.
pub(crate) fn heard(world: &mut World, node: NodeId, event: &Event) {
    let answers = match event {
        Event::ClusterRead(Ok(cluster)) | Event::ClusterFollowed(cluster) => {
            let leads = cluster.leader_name().map(|name| World::node_of(name));
            cluster.failover.is_none() && leads.is_none_or(|leads| leads == Some(node))
        }
        // A refused or late promise ends the check.
        Event::FailsafeAnswered { answers, .. } => {
            let mut answers = answers.values();
            if answers.all(|answer| matches!(answer, FailsafeReply::Accepted(_))) {
                return;
            }
            false
        }
        Event::Renewed { result, .. } => !matches!(result, RenewalResult::Failed(_)),
        _ => return,
    };
    let now = world.nodes[node].moment(world.now());
    let primary = world.servers[node].writable();
    let at = world.now();
    let Some(agent) = world.nodes[node].agent.as_ref() else {
        return;
    };
    let machine = &agent.machine;
    let by_promises = machine.memory().failsafe.verdict == Some(FailsafeVerdict::Accepted);
    let is_beyond_bridge = machine.global().bridges_outages
        && matches!(machine.lease(), Lease::Held { failing_since: Some(since), .. } if now.since(since) > BRIDGED);
    if !answers || is_beyond_bridge {
        let why = "a promise or a renewal has failed, or another member is to lead";
        excuse(world, node, why);
    } else if by_promises && primary && !machine.global().pause && machine.lease().is_held(now) {
        let ttl = machine.global().ttl;
        world.returns.insert(node, at);
        world.report.returns += 1;
        world.after(ttl, move |world| {
            if world.returns.get(&node) != Some(&at) {
                return;
            }
            if !is_undisturbed(world, at, ttl) {
                return excuse(world, node, DISTURBED);
            }
            world.returns.remove(&node);
            world.judged(Invariant::FailsafeReturn);
        });
    }
}

/// Ends the check of this leader, if there is one.
fn excuse(world: &mut World, node: NodeId, why: &'static str) {
    if world.returns.remove(&node).is_some() {
        world.excused(Invariant::FailsafeReturn, why);
    }
}

/// Checks the invariant when a node stops leading.
pub(crate) fn demoted(world: &mut World, node: NodeId, how: &str) {
    let Some(agent) = &world.nodes[node].agent else {
        return;
    };
    let ttl = agent.machine.global().ttl;
    let Some(&at) = world.returns.get(&node) else {
        return;
    };
    let undisturbed = is_undisturbed(world, at, ttl);
    let leader = world.store.leader.as_ref().map(|leader| leader.value);
    // The store may have refused the renewal just before the other member released the key.
    let timeout = agent.machine.global().retry_timeout;
    let former = (world.former_leader).filter(|(_, until)| *until + timeout >= at);
    let mut holders = leader.into_iter().chain(former.map(|(holder, _)| holder));
    let others = holders.any(|holder| holder != node);
    let named = world
        .store
        .sync
        .as_ref()
        .and_then(|sync| sync.leader.as_ref());
    let is_deposed = named.is_some_and(|name| World::node_of(name) != Some(node));
    // A hang that has just ended remains a reason until the next probe.
    let has_hung = agent
        .machine
        .server()
        .0
        .probes
        .unanswered()
        .next()
        .is_some();
    // A bridge may reach its limit before the renewal arrives.
    let verdict = &agent.machine.memory().failsafe.verdict;
    let is_too_late = agent.machine.global().bridges_outages
        && matches!(verdict, Some(FailsafeVerdict::Refused(_)));
    let (start, now) = (
        &agent.machine.memory().start,
        world.nodes[node].moment(world.now()),
    );
    let timeout = (start.timeout).unwrap_or(agent.machine.global().primary_start_timeout);
    let has_start_timed_out = start.since.is_some_and(|it| now.since(it) >= timeout);
    let excuses = [
        (!undisturbed, DISTURBED),
        (has_hung, "the server has hung"),
        (has_start_timed_out, "the server's start has timed out"),
        (is_too_late, "the bridge has reached its limit"),
        (others || is_deposed, "another member leads"),
    ];
    if let Some(why) = super::first(excuses) {
        return excuse(world, node, why);
    }
    let text = format!(
        "{} lived by promises until the store answered at {at:?}, and is not let lead on: {how}",
        World::name(node)
    );
    world.violate(Invariant::FailsafeReturn, text);
}

/// Returns whether no fault has occurred since the store responded `at`, and all agents had run for a `ttl` by then.
fn is_undisturbed(world: &World, at: Instant, ttl: Duration) -> bool {
    let mut agents = world.nodes.iter().map(|node| node.agent.as_ref());
    let settled = agents.all(|agent| agent.is_some_and(|agent| agent.since + ttl <= at));
    settled && world.active.is_empty() && world.disturbed_at <= at
}
