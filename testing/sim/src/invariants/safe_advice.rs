//! The member that the product recommends has every acknowledged commit that a running member has. If the product recommends nobody, it
//! names the members that may have other commits, and one of the named members has all guaranteed commits.
//!
//! The member keys from which the advice follows can be a `loop_wait` old. So `primacy failover` asks the members for their positions, and
//! either that command or the advice must warn about a member whose commits outdated advice would lose.

use primacy_ha::{Advice, Choice};
use primacy_model::{Cluster, Lsn};

use super::{Invariant, rare};
use crate::world::{NodeId, World};

/// Judges the advice while no member leads. Returns the member that an operator would choose with it, unless it is outdated.
pub(crate) fn check(world: &mut World) -> Option<NodeId> {
    let (advice, view) = best_informed(world)?;
    let first = World::node_of(&advice.choice.candidate)?;
    let excuses = [
        (
            !advice.choice.replaying.is_empty(),
            "the advice is to wait for a standby's replay",
        ),
        (
            !runs(world, first),
            "the member with the most WAL has just stopped",
        ),
    ];
    if let Some(why) = super::first(excuses) {
        world.excused(Invariant::SafeAdvice, why);
        return None;
    }
    if advice.candidate().is_some() {
        world.judged(Invariant::SafeAdvice);
    } else {
        let why = "nobody is recommended, so the operator compares the data";
        world.excused(Invariant::SafeAdvice, why);
    }
    let mut named = vec![first];
    named.extend((advice.choice.different.iter()).filter_map(|it| World::node_of(it)));
    let is_current = describes_all(world, &view);
    if !is_current {
        let absent = advice.choice.absent.iter();
        named.extend(absent.filter_map(|it| World::node_of(it)));
        named.extend(warnings(world, view.clone(), first));
    }
    // A member without a key looks like one that is down.
    let has_key = |node: &NodeId| view.member(&World::name(*node)).is_some();
    let running = || (0..world.nodes.len()).filter(|node| runs(world, *node) && has_key(node));
    let mut unnamed = running().filter(|node| !named.contains(node));
    let lost = unnamed.find_map(|node| {
        let mut acknowledged = world.clients.acknowledged.iter();
        let commit = acknowledged.find_map(|(of, end)| world.given_up(node, first, (*of, *end)));
        Some((node, commit?))
    });
    let guaranteed_loss =
        |chosen| running().find_map(|node| Some((node, world.first_given_up(node, chosen)?)));
    let chosen = (named.iter().copied()).find(|it| guaranteed_loss(*it).is_none());
    let lost = lost.or_else(|| guaranteed_loss(first).filter(|_| chosen.is_none()));
    if let Some((node, (branch, end))) = lost {
        // Positions do not show that two histories differ.
        if !is_current && !world.is_part_of(first, node) {
            world.excused_as(rare::UNPUBLISHED_DIVERGENCE);
            return None;
        }
        let text = format!(
            "the advice loses what {} has of branch {branch}, acknowledged up to {end:X}: {}; {}",
            World::name(node),
            advice.text("sim"),
            super::liveness::summary(world)
        );
        world.violate(Invariant::SafeAdvice, text);
    }
    chosen.filter(|_| is_current)
}

/// Returns the members about which a failover to `candidate` warns (`failover::loss` of the client).
fn warnings(world: &mut World, mut view: Cluster, candidate: NodeId) -> Vec<NodeId> {
    for member in &mut view.members {
        let node = World::node_of(&member.name).filter(|it| runs(world, *it));
        if let Some(report) = node.and_then(|it| world.peer_report(it)) {
            member.data.xlog_location = Some(report.position);
            member.data.timeline = report.timeline.or(member.data.timeline);
        }
    }
    let live = Choice::of(&view, &World::name(candidate).into());
    let names = [live.ahead, live.replaying, live.different, live.absent].concat();
    names.iter().filter_map(|it| World::node_of(it)).collect()
}

/// Returns the advice of one member, with its view. A view that describes the running members as they are now comes first.
fn best_informed(world: &World) -> Option<(Advice, Cluster)> {
    if world.store.leader.is_some() {
        return None;
    }
    let machines = (0..world.nodes.len()).filter_map(|node| world.machine(node));
    let all = machines.filter_map(|it| it.advice().zip(it.view()));
    let (advice, (view, _)) = all.min_by_key(|(advice, (view, _))| {
        (
            !advice.choice.replaying.is_empty(),
            !describes_all(world, view),
        )
    })?;
    Some((advice, view.clone()))
}

fn describes_all(world: &World, view: &Cluster) -> bool {
    (0..world.nodes.len()).all(|node| is_described(world, view, node))
}

fn is_described(world: &World, view: &Cluster, node: NodeId) -> bool {
    let data = view.member(&World::name(node)).map(|it| &it.data);
    let published = data.and_then(|it| it.timeline.zip(it.xlog_location));
    let disk = &world.servers[node].disk;
    // A former primary publishes its doubt only at the end of a pass in which it has seen that no member leads.
    let doubts = data.map(|it| it.may_have_diverged);
    let stored = world.store.members.get(World::name(node).as_str());
    let agent = world.nodes[node].agent.as_ref();
    published == runs(world, node).then(|| (world.reported_timeline(node), Lsn(disk.flushed)))
        && doubts == stored.map(|it| it.value.may_have_diverged)
        && agent.is_none_or(|it| published.is_none() || it.leaderless_doubt == doubts)
}

fn runs(world: &World, node: NodeId) -> bool {
    world.machine(node).is_some() && world.servers[node].answers()
}
