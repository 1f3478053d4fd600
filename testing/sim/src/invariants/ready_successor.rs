//! A primary whose lease is valid gives way only to a standby that can accept writes within seconds.

use std::time::Duration;

use super::Invariant;
use crate::faults::{self, What};
use crate::world::{NodeId, World};

/// Maximum replay that the successor may have ahead.
const REPLAY_MAX: Duration = Duration::from_secs(3);
/// Time for which a new backlog, or a fault, may leave the agents with an outdated estimate.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(10);

/// A member is about to replace a silent leader.
pub(crate) fn taken_over(world: &mut World, candidate: NodeId) {
    check(world, &[candidate], "a fast failover");
}

/// A leader begins to stop its primary for the request in `/failover`.
pub(crate) fn switches_over(world: &mut World, leader: NodeId) {
    let request = world.store.read().failover;
    let Some(request) = request.filter(|it| it.is_switchover() && world.servers[leader].writable())
    else {
        return;
    };
    let is_candidate = |node: &NodeId| {
        *node != leader
            && request
                .candidate
                .as_ref()
                .is_none_or(|it| World::node_of(it) == Some(*node))
    };
    let candidates: Vec<NodeId> = (0..world.nodes.len()).filter(is_candidate).collect();
    // The leader has had no reason to ask for a promise since the last report.
    let is_calm = recent_faults(world)
        .all(|(_, what)| is_expected(what) || *what == What::StoreWithoutMajority);
    if is_calm
        && world.store.down == 0
        && !candidates.is_empty()
        && candidates.iter().all(|it| world.failsafe_is_active(*it))
    {
        let text = format!(
            "{} stops while its candidates have promised not to take over",
            World::name(leader)
        );
        return world.violate(Invariant::ReadySuccessor, text);
    }
    if !recent_faults(world).all(|(_, what)| is_expected(what)) {
        return world.excused(Invariant::ReadySuccessor, "another fault");
    }
    check(world, &candidates, "a switchover");
}

fn check(world: &mut World, candidates: &[NodeId], change: &str) {
    let Some(best) = candidates
        .iter()
        .copied()
        .min_by_key(|it| world.replay_time(*it))
    else {
        return world.excused(Invariant::ReadySuccessor, "the request names the leader");
    };
    let (replay, time) = (&world.servers[best].replay, world.replay_time(best));
    if replay.faults == 0 {
        return world.excused(Invariant::ReadySuccessor, "the successor replays quickly");
    }
    if world.now() < replay.grew_at + NOTICE_TIMEOUT {
        return world.excused(Invariant::ReadySuccessor, "the backlog is new");
    }
    if recent_faults(world).any(|(node, what)| node == best && !is_expected(what)) {
        return world.excused(Invariant::ReadySuccessor, "another fault");
    }
    world.judged(Invariant::ReadySuccessor);
    if time > REPLAY_MAX {
        let text = format!(
            "{change} begins, and {} has {time:?} of replay ahead",
            World::name(best)
        );
        world.violate(Invariant::ReadySuccessor, text);
    }
}

fn recent_faults(world: &World) -> impl Iterator<Item = (NodeId, &What)> {
    faults::since(world, world.now().saturating_sub(NOTICE_TIMEOUT))
}

fn is_expected(what: &What) -> bool {
    matches!(
        what,
        What::SlowReplay | What::BulkWrite(_) | What::Switchover { .. } | What::ScheduledSwitchover
    )
}
