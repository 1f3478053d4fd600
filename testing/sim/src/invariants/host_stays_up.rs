//! An outage of the store alone makes no watchdog device reset a host, if the settings leave time to demote.

use std::time::Duration;

use super::{Invariant, liveness, short_outage};
use crate::faults::{self, What};
use crate::world::{NodeId, World};

/// The time that a leader needs to stop its server.
const SHUTDOWN: Duration = Duration::from_secs(3);

const NO_TIME: &str = "the settings leave no time";

pub(crate) fn fault_begins(world: &mut World, what: &What, lasts: Duration) {
    let is_armed = world.nodes.iter().any(|node| node.resets_at.is_some());
    if !is_armed || !what.is_store_outage() {
        return;
    }
    let excuses = [
        (lasts <= world.seconds("ttl", 30), "the outage is short"),
        (!world.is_single_fault, "the cluster has not settled"),
        (!has_time(world), NO_TIME),
    ];
    match super::first(excuses) {
        Some(why) => world.excused(Invariant::HostStaysUp, why),
        None => world.judged(Invariant::HostStaysUp),
    }
}

pub(crate) fn reset(world: &mut World, node: NodeId) {
    let since = world.now().saturating_sub(short_outage::SETTLING);
    let is_alone = faults::since(world, since).all(|(_, what)| what.is_store_outage());
    let excuses = [(!is_alone, "another fault"), (!has_time(world), NO_TIME)];
    if let Some(why) = super::first(excuses) {
        return world.excused(Invariant::HostStaysUp, why);
    }
    let text = format!(
        "the watchdog device resets {}; {}",
        World::name(node),
        liveness::summary(world)
    );
    world.violate(Invariant::HostStaysUp, text);
}

/// Returns whether the device outlasts one failed renewal and a shutdown.
fn has_time(world: &World) -> bool {
    let ttl = world.seconds("ttl", 30);
    let margin = world
        .plan
        .watchdog_margin
        .and_then(|it| u64::try_from(it).ok());
    let margin = margin.map_or(ttl / 2, Duration::from_secs);
    let needed = world.seconds("loop_wait", 10) + world.seconds("retry_timeout", 10) + SHUTDOWN;
    world.seconds("leader_ttl", 0).is_zero() && ttl >= margin + needed
}
