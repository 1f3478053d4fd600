//! After the clean stop of a switchover, the next leader has every commit of the former one, in any replication mode.

use super::Invariant;
use crate::faults::{self, What};
use crate::world::{Instant, NodeId, World};

/// A primary that has begun to stop for a switchover.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stop {
    leader: NodeId,
    at: Instant,
}

pub(crate) fn demoted(world: &mut World, leader: NodeId) {
    let is_switchover = world
        .store
        .read()
        .failover
        .is_some_and(|it| it.is_switchover());
    let at = world.now();
    world.clients.switchover =
        (is_switchover && world.servers[leader].writable()).then_some(Stop { leader, at });
}

pub(crate) fn leader_taken(world: &mut World, node: NodeId) {
    let (Some(stop), Some(last)) = (
        world.clients.switchover.take(),
        world.clients.last_acknowledged,
    ) else {
        return;
    };
    if faults::since(world, stop.at)
        .any(|(target, what)| may_lose_leader(what, target == stop.leader))
    {
        return world.excused(
            Invariant::LosslessSwitchover,
            "the former leader may be lost",
        );
    }
    let has_commit = |node: NodeId| {
        let disk = &world.servers[node].disk;
        world.history.shared((disk.branch, disk.flushed), last) >= last.1
    };
    let is_lost = !has_commit(node);
    if is_lost && !has_commit(stop.leader) {
        let why = "the former leader does not have the last commit either";
        return world.excused(Invariant::LosslessSwitchover, why);
    }
    world.judged(Invariant::LosslessSwitchover);
    if is_lost {
        let text = format!(
            "{} took the lock after a switchover, without the commit of {} at {:X}",
            World::name(node),
            World::name(stop.leader),
            last.1
        );
        world.violate(Invariant::LosslessSwitchover, text);
    }
}

/// Returns whether a fault may cost the former leader its lease, or keep it from leading again.
fn may_lose_leader(what: &What, hits_leader: bool) -> bool {
    match what {
        What::Switchover { .. }
        | What::ScheduledSwitchover
        | What::CancelSwitchover
        | What::Pause
        | What::BulkWrite(_)
        | What::BusyClients
        | What::RejectStream
        | What::SlowReplay
        | What::StallReplay => false,
        What::StoreWithoutMajority
        | What::StoreChangesLeader
        | What::StoreSlow
        | What::StoreFull
        | What::StoreLosesAnswers(_) => true,
        _ => hits_leader,
    }
}
