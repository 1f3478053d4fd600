//! The member that the product recommends has every acknowledged commit that a running member has. If the product recommends nobody, it
//! names the members that may have other commits, and one of the named members has all guaranteed commits.

use primacy_ha::Advice;
use primacy_model::{Cluster, Lsn};

use super::Invariant;
use crate::world::{NodeId, World};

/// Judges the advice while no member leads, and returns the member that an operator would choose with it.
pub(crate) fn check(world: &mut World) -> Option<NodeId> {
    let advice = current(world)?;
    let choice = &advice.choice;
    let first = World::node_of(&choice.candidate)?;
    let mut named = vec![first];
    if advice.candidate().is_some() {
        world.judged(Invariant::SafeAdvice);
    } else {
        let why = "nobody is recommended, so the operator compares the data";
        world.excused(Invariant::SafeAdvice, why);
        named.extend(choice.different.iter().filter_map(|it| World::node_of(it)));
    }
    let running = || (0..world.nodes.len()).filter(|node| runs(world, *node));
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
        let text = format!(
            "the advice loses what {} has of branch {branch}, acknowledged up to {end:X}: {}; {}",
            World::name(node),
            advice.text("sim"),
            super::liveness::summary(world)
        );
        world.violate(Invariant::SafeAdvice, text);
    }
    chosen
}

/// Returns the advice of a member whose keys describe the running members as they are now, unless it tells the operator to wait.
fn current(world: &mut World) -> Option<Advice> {
    if world.store.leader.is_some() {
        return None;
    }
    let machines = (0..world.nodes.len()).filter_map(|node| world.machine(node));
    let mut why = None;
    for (advice, (view, _)) in machines.filter_map(|it| it.advice().zip(it.view())) {
        if !advice.choice.replaying.is_empty() {
            why = Some("the advice is to wait for a standby's replay");
        } else if (0..world.nodes.len()).all(|node| is_described(world, view, node)) {
            return Some(advice);
        } else {
            why = Some("the member keys are not current");
        }
    }
    world.excused(Invariant::SafeAdvice, why?);
    None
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
