//! After the last fault, a member leads within `ttl`, `loop_wait`, and the time for a promotion. Eventually there is one primary, which
//! holds the lock and from which all other members stream.

use std::time::Duration;

use super::Invariant;
use crate::node::watchdog::BOOT;
use crate::operator::OPERATOR_INTERVAL;
use crate::world::{Instant, NodeId, World};

/// Time allowed for a promotion and its preparation. A stopping server waits up to `wal_sender_timeout` for its standbys, and recovery and
/// comparisons take seconds. The longest total in 500 cluster-hours was 23 s.
const PROMOTION: Duration = Duration::from_secs(60);

/// Returns the maximum time until a member leads: the old lease expires, the others run a pass, and one is promoted.
pub(crate) fn allowed(world: &World) -> Duration {
    world.seconds("ttl", 30) + world.seconds("loop_wait", 10) + PROMOTION
}

/// Returns when a member must lead if the last fault has ended at `end`. A reset of a host and an operator's choice take more time.
pub(crate) fn deadline(world: &World, end: Instant) -> Instant {
    let reset = world.reset_at.filter(|at| *at >= end);
    let reset = reset.map(|_| allowed(world) + BOOT);
    let needs_choice = world.chosen_at >= Some(end) || world.reason_to_choose().is_some();
    let choice = needs_choice.then(|| allowed(world) + OPERATOR_INTERVAL);
    end + allowed(world) + reset.unwrap_or_default() + choice.unwrap_or_default()
}

/// There is a primary that holds the lock and takes writes.
pub(crate) fn has_leader(world: &World) -> bool {
    let leader = world.store.leader.as_ref().map(|leader| leader.value);
    leader.is_some_and(|leader| world.servers[leader].writable())
}

/// Reports that no member led in time.
pub(crate) fn late(world: &mut World, since: Instant) {
    let waited = world.now() - since;
    let text = format!(
        "no member leads {waited:?} after the faults; {}",
        summary(world)
    );
    world.violate(Invariant::LeaderInTime, text);
}

pub(crate) fn check(world: &mut World) {
    world.judged(Invariant::Healed);
    if let Err(text) = healed(world) {
        world.violate(Invariant::Healed, text);
    }
}

pub(super) fn healed(world: &World) -> Result<(), String> {
    let Some(leader) = world.store.leader.as_ref().map(|leader| leader.value) else {
        return Err(format!("no member leads; {}", summary(world)));
    };
    let is_whole = |node: NodeId| {
        let server = &world.servers[node];
        if node == leader {
            server.writable()
        } else {
            let upstream = world.nodes[node]
                .tags
                .replicatefrom()
                .and_then(World::node_of);
            server.answers()
                && !server.is_primary()
                && server.streams_from() == upstream.or(Some(leader))
        }
    };
    match (0..world.nodes.len()).find(|node| !is_whole(*node)) {
        None => Ok(()),
        Some(node) => Err(format!(
            "{} leads, and {} is not what it should be; {}",
            World::name(leader),
            World::name(node),
            summary(world)
        )),
    }
}

pub(crate) fn summary(world: &World) -> String {
    let one = |node: NodeId| {
        let server = &world.servers[node];
        format!(
            "{}: {}",
            World::name(node),
            match (&server.running, world.machine(node)) {
                (_, None) => "no agent".to_owned(),
                (None, Some(machine)) => format!(
                    "no server, {:?}: {}",
                    machine.memory().state,
                    machine.outcome()
                ),
                (Some(running), Some(machine)) => format!(
                    "{} {:?} at {:X} on branch {}, from {:?}: {}",
                    if running.primary {
                        "primary"
                    } else {
                        "standby"
                    },
                    running.phase,
                    server.disk.flushed,
                    server.disk.branch,
                    server.streams_from().map(World::name),
                    machine.outcome()
                ),
            }
        )
    };
    (0..world.nodes.len())
        .map(one)
        .collect::<Vec<_>>()
        .join(" | ")
}
