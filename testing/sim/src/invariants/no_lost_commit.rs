//! With synchronous mode or quorum commit, an acknowledged commit is on every later primary.

use super::Invariant;
use super::single_writer;
use crate::world::{NodeId, World};

pub(crate) fn became_primary(world: &mut World, node: NodeId) {
    if world.clients.guaranteed.is_empty() {
        return;
    }
    let missing = world.missing_commit(node);
    // A primary without the leader lock replaces nobody's data.
    if missing.is_some() && !world.store.is_led_by(node) {
        let excuses = [
            // In pause, the operator is responsible for a second primary.
            (world.takes_for_paused(node), "a second primary in a pause"),
            // Its server restarts under a lease that has not expired, and acknowledges nothing without its standbys.
            (
                single_writer::is_deposed(world, node),
                "a deposed leader restarts",
            ),
        ];
        if let Some(why) = super::first(excuses) {
            return world.excused(Invariant::NoLostCommit, why);
        }
    }
    world.judged(Invariant::NoLostCommit);
    if let Some((branch, end)) = missing {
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
