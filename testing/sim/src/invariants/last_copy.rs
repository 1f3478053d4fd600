//! A data directory is deleted or rewound only if an operator requested it, or the source has all its guaranteed commits. That
//! includes those that the source has acknowledged itself, and has lost with its disk. The data of an interrupted pg_rewind is never used.

use super::Invariant;
use crate::history::Branch;
use crate::world::{NodeId, World};

pub(crate) fn wiped(world: &mut World, node: NodeId, source: Option<NodeId>) {
    let asked = std::mem::take(&mut world.nodes[node].reinitialize_asked);
    let configured = world.removes_diverged(node);
    match source {
        _ if asked => world.excused(Invariant::LastCopy, "an operator has requested it"),
        _ if configured && world.servers[node].disk.half_rewound => world.excused(
            Invariant::LastCopy,
            "an interrupted pg_rewind has left no usable data",
        ),
        Some(source) if configured => rewound(world, node, source),
        _ => world.violate(
            Invariant::LastCopy,
            format!("{} was wiped without a request", World::name(node)),
        ),
    }
}

pub(crate) fn rewound(world: &mut World, node: NodeId, source: NodeId) {
    world.judged(Invariant::LastCopy);
    if let Some((branch, end)) = world
        .first_given_up(node, source)
        .or_else(|| unpublished_commit(world, node, source))
    {
        let text = format!(
            "{} is rewound to {}, which lacks what it has of branch {branch}, acknowledged up to {end:X}",
            World::name(node),
            World::name(source)
        );
        world.violate(Invariant::LastCopy, text);
    }
}

/// Returns an acknowledged commit that `node` has, and that `source` has written and lost.
fn unpublished_commit(world: &mut World, node: NodeId, source: NodeId) -> Option<(Branch, u64)> {
    let lost = world.reverts.unpublished.clone()?;
    let commit = world
        .given_up(node, source, (lost.branch, lost.end))
        .filter(|_| lost.writer == source)?;
    let excuses = [
        (
            world.nodes[source].agents != lost.agent,
            "the primary has lost its disk, and its agent has restarted again",
        ),
        (
            !lost.followers.contains(&node),
            "the primary lost its disk before it had published the standby's stream",
        ),
    ];
    if let Some(why) = super::first(excuses) {
        world.excused(Invariant::LastCopy, why);
        return None;
    }
    Some(commit)
}

/// Checks the invariant when the data is used for a start, a comparison, or a race.
pub(crate) fn used(world: &mut World, node: NodeId, how: &str) {
    world.judged(Invariant::UsableData);
    if world.servers[node].disk.half_rewound {
        let text = format!(
            "what an interrupted pg_rewind left on {} is {how}",
            World::name(node)
        );
        world.violate(Invariant::UsableData, text);
    }
}
