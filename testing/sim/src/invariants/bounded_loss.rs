//! Without synchronous mode, a member that takes a free lock lacks at most `maximum_lag_on_failover` of the leader's WAL up to the last
//! published position. Its own diverged WAL does not count.

use primacy_config::SynchronousMode;

use super::{Invariant, rare};
use crate::world::{NodeId, World};

pub(crate) fn leader_taken(world: &mut World, node: NodeId) {
    let server = &world.servers[node];
    if world.synchronous_mode() != SynchronousMode::Off || !server.disk.valid {
        return;
    }
    if server.is_primary() {
        return world.excused(Invariant::BoundedLoss, "a running primary takes the lock");
    }
    let limit = limit(world);
    let disk = &server.disk;
    let history = &world.history;
    // On an abandoned timeline, only WAL up to the switch point counts. The earlier failover already lost the rest.
    let cluster = world.store.read();
    let status = world.store.status.optime;
    let timeline = history.timeline(world.store.status_of);
    let left = cluster.left_timeline_before(Some(timeline), status);
    let published = left.map_or(status, |(_, at)| at).0;
    let own = (disk.branch, disk.flushed);
    let same = history.shared(own, (world.store.status_of, published));
    // Without a comparison, independent timelines with the same number look identical, and so do their descendants. Only the position
    // decides then (docs/develop/simulator.md).
    let of_theirs = history.on_timeline(own, timeline);
    let of_mine = history.on_timeline(
        (world.store.status_of, published),
        history.timeline(disk.branch),
    );
    let twin = of_theirs.is_some_and(|(branch, _)| branch != world.store.status_of)
        || of_mine.is_some_and(|(branch, _)| branch != disk.branch);
    let (lacking, flushed) = (published.saturating_sub(same), disk.flushed);
    if cluster.failover.is_some() {
        return world.excused(Invariant::BoundedLoss, "an operator has requested it");
    }
    if lacking > limit && twin && !disk.diverged && published.saturating_sub(flushed) <= limit {
        return world.excused_as(rare::TWIN_IN_RACE);
    }
    world.judged(Invariant::BoundedLoss);
    if lacking > limit {
        let text = format!(
            "{} took the lock at {:X}, with the leader's WAL up to {same:X}, {} bytes short of {published:X}; maximum_lag_on_failover is {limit}",
            World::name(node),
            flushed,
            lacking
        );
        world.violate(Invariant::BoundedLoss, text);
    }
}

/// Returns `maximum_lag_on_failover`.
pub(crate) fn limit(world: &World) -> u64 {
    world
        .store
        .config
        .as_ref()
        .and_then(|config| config.value.get("maximum_lag_on_failover")?.as_u64())
        .unwrap_or(1_048_576)
}
