//! With synchronous mode or quorum commit, an acknowledged commit is on every later primary.

use super::Invariant;
use super::single_writer;
use crate::world::{NodeId, World};

pub(crate) fn became_primary(world: &mut World, node: NodeId) {
    if world.clients.guaranteed.is_empty() {
        return;
    }
    // A primary without the leader lock replaces nobody's data.
    if !world.has_promised(node) && !world.store.is_led_by(node) {
        let excuses = [
            (
                single_writer::replaced_in_pause(world, node).is_some(),
                "a primary that was replaced in maintenance mode restarts",
            ),
            // Its server restarts under a lease that has not expired, and acknowledges nothing without its standbys.
            (
                single_writer::deposed(world, node).is_some(),
                "a deposed leader restarts",
            ),
        ];
        if let Some(why) = super::first(excuses) {
            return world.excused(Invariant::NoLostCommit, why);
        }
    }
    check(world, node);
}

/// Checks a running primary that takes a free leader lock, because the other members are then rewound to it.
pub(crate) fn leader_taken(world: &mut World, node: NodeId) {
    if world.servers[node].is_primary() && !world.clients.guaranteed.is_empty() {
        check(world, node);
    }
}

fn check(world: &mut World, node: NodeId) {
    world.judged(Invariant::NoLostCommit);
    if let Some((branch, end)) = world.missing_commit(node) {
        let disk = &world.servers[node].disk;
        let text = format!(
            "{} became the primary with WAL up to {:X} on branch {}, without the commit at {end:X} on branch {branch} that was \
             acknowledged under synchronous replication",
            World::name(node),
            disk.flushed,
            disk.branch
        );
        world.violate(Invariant::NoLostCommit, text);
    }
}
