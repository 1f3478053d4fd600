//! The member that the product advises has every guaranteed commit that a running member has. If it lacks another acknowledged commit of a
//! running member, the advice names that member.

use primacy_ha::Advice;
use primacy_model::{Cluster, Lsn};

use super::Invariant;
use crate::history::Branch;
use crate::world::{NodeId, World};

/// Returns the advice of this member, if the keys that it has read describe the running members as they are now.
pub(crate) fn current(world: &World, node: NodeId) -> Option<Advice> {
    let machine = world.machine(node)?;
    let advice = machine
        .advice()
        .filter(|it| world.store.leader.is_none() && it.choice.replaying.is_empty())?;
    let (view, _) = machine.view()?;
    (0..world.nodes.len())
        .all(|node| is_described(world, view, node))
        .then_some(advice)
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

pub(crate) fn check(world: &mut World, advice: &Advice) {
    world.judged(Invariant::SafeAdvice);
    let choice = &advice.choice;
    let Some(candidate) = World::node_of(&choice.candidate) else {
        return;
    };
    let is_named = |node| (choice.different.iter()).any(|name| World::node_of(name) == Some(node));
    let lost = (0..world.nodes.len())
        .filter(|node| runs(world, *node))
        .find_map(|node| {
            let mut acknowledged = (world.clients.acknowledged.iter()).filter(|_| !is_named(node));
            let unnamed = acknowledged
                .find_map(|(branch, end)| world.given_up(node, candidate, (*branch, *end)));
            Some((node, world.first_given_up(node, candidate).or(unnamed)?))
        });
    if let Some((node, (branch, end))) = lost {
        if is_named(node) && has_left_twin(world, candidate, branch) {
            let why = "a named member has repeated the number of an earlier timeline";
            return world.excused(Invariant::SafeAdvice, why);
        }
        let text = format!(
            "the advice loses what {} has of branch {branch}, acknowledged up to {end:X}: {}; {}",
            World::name(node),
            advice.text("sim"),
            super::liveness::summary(world)
        );
        world.violate(Invariant::SafeAdvice, text);
    }
}

/// Returns whether the member has continued from another timeline with the number of `branch`. Until the primary of `branch` has
/// published its timeline, the keys show that primary as a diverged member of the past.
fn has_left_twin(world: &World, node: NodeId, branch: Branch) -> bool {
    let disk = &world.servers[node].disk;
    let number = world.history.timeline(branch);
    let twin = (world.history).on_timeline((disk.branch, disk.flushed), number);
    twin.is_some_and(|(twin, _)| twin != branch && twin != disk.branch)
}
