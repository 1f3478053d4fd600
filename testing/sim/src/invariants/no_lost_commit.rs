//! With synchronous mode or quorum commit, an acknowledged commit is on every later primary.

use super::Invariant;
use super::single_writer;
use crate::world::{NodeId, World};

pub(crate) fn became_primary(world: &mut World, node: NodeId) {
    if world.takes_for_paused(node) {
        // In pause, the operator is responsible for a second primary.
        return world.excused(Invariant::NoLostCommit, "pause");
    }
    if single_writer::is_deposed(world, node) {
        // Its server restarts under a lease that has not expired, and acknowledges nothing without its standbys.
        return world.excused(Invariant::NoLostCommit, "a deposed leader restarts");
    }
    if world.clients.guaranteed.is_empty() {
        return;
    }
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
