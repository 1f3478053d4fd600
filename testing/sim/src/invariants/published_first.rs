//! A standby counts for a failover only after it has confirmed all acknowledged commits.
//!
//! The check is stronger than the order of two writes: at every instant, every set of `/sync` members that can elect a leader contains a
//! member with all acknowledged commits.

use super::Invariant;
use crate::world::{NodeId, World};

pub(crate) fn sync_written(world: &mut World) {
    check(world);
}

pub(crate) fn check(world: &mut World) {
    let Some(sync) = world.store.sync.clone() else {
        return;
    };
    if world.synchronous_mode() == primacy_config::SynchronousMode::Off {
        return;
    }
    world.judged(Invariant::PublishedFirst);
    // A member with an older disk must not take part in an election, which `no_lost_commit` checks.
    let mut behind = std::mem::take(&mut world.reverts.behind);
    // Until it streams again, a commit that it had confirmed before may still be acknowledged.
    behind.retain(|node| !world.has_promised(*node) || world.servers[*node].disk.is_reverted);
    world.reverts.behind = behind;
    let counts =
        |node: NodeId| world.servers[node].disk.valid && !world.reverts.behind.contains(&node);
    let lacking: Vec<String> = sync
        .standbys
        .iter()
        .filter(|name| {
            World::node_of(name).is_some_and(|node| counts(node) && !world.has_promised(node))
        })
        .map(|name| {
            let missing = World::node_of(name).and_then(|node| world.missing_commit(node));
            let (branch, end) = missing.unwrap_or_default();
            format!("{name} lacks {end:X} on branch {branch}")
        })
        .collect();
    if lacking.len() > sync.quorum as usize {
        let text = format!(
            "/sync is {}, but of what was acknowledged {}",
            sync.to_json(),
            lacking.join(", ")
        );
        world.violate(Invariant::PublishedFirst, text);
    }
}
