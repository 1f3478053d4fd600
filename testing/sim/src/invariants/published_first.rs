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
    // The key of a recovered store permits no election.
    let Some(sync) = world.store.sync.clone().filter(|it| !it.is_recovered) else {
        return;
    };
    if world.synchronous_mode() == primacy_config::SynchronousMode::Off {
        return;
    }
    // A member with an older disk must not take part in an election, which `no_lost_commit` checks.
    let mut behind = std::mem::take(&mut world.reverts.behind);
    // Until it streams again, a commit that it had confirmed before may still be acknowledged.
    behind.retain(|node| !world.has_promised(*node) || world.servers[*node].disk.is_reverted);
    world.reverts.behind = behind;
    let counts =
        |node: NodeId| world.servers[node].disk.valid && !world.reverts.behind.contains(&node);
    let standbys = sync.standbys.iter().filter_map(|name| World::node_of(name));
    let (lacking, exempt): (Vec<_>, Vec<_>) = standbys
        .filter_map(|node| Some((node, world.missing_commit(node)?)))
        .partition(|(node, _)| counts(*node));
    let quorum = sync.quorum as usize;
    if lacking.len() <= quorum && lacking.len() + exempt.len() > quorum {
        let why = "a standby has no data, or its disk has returned";
        return world.excused(Invariant::PublishedFirst, why);
    }
    world.judged(Invariant::PublishedFirst);
    if lacking.len() > quorum {
        let lacking = lacking.into_iter().map(|(node, (branch, end))| {
            format!("{} lacks {end:X} on branch {branch}", World::name(node))
        });
        let text = format!(
            "/sync is {}, but of what was acknowledged {}",
            sync.to_json(),
            Vec::from_iter(lacking).join(", ")
        );
        world.violate(Invariant::PublishedFirst, text);
    }
}
