//! I5, for a single fault: if a synchronous cluster loses one host, commits are acknowledged again within seconds.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::ScheduledAt;

use super::liveness;
use crate::faults::What;
use crate::world::{NodeId, World};

/// Maximum time without an acknowledged commit.
const OUTAGE_MAX: Duration = Duration::from_secs(4);

/// Time for confirmations that were on their way when the host was lost.
const IN_FLIGHT: Duration = Duration::from_millis(500);

/// Time after a fault until streams have timed out, and a new leader has led for the longest `ttl`.
pub(crate) const SETTLING: Duration = Duration::from_secs(240);

/// Returns whether the cluster has recovered from all faults.
pub(crate) fn is_settled(world: &World) -> bool {
    world.active.is_empty()
        && world.now() >= world.disturbed_at + SETTLING
        && liveness::healed(world).is_ok()
}

pub(crate) fn fault_begins(world: &mut World, node: NodeId, what: &What, lasts: Duration) {
    let is_lost = matches!(what, What::KillNode | What::Isolate | What::SuspendNode);
    if !is_lost || lasts <= OUTAGE_MAX || !world.is_single_fault || !is_promised(world) {
        return;
    }
    let lost_at = world.now();
    world.hurry_clients();
    world.after(OUTAGE_MAX, move |world| {
        if !has_due_request(world)
            && world.is_single_fault
            && world.clients.confirmed_at < lost_at + IN_FLIGHT
        {
            let text = format!(
                "no commit {OUTAGE_MAX:?} after the loss of {}; {}",
                World::name(node),
                liveness::summary(world)
            );
            world.violate("I5 liveness", text);
        }
    });
}

/// Returns whether a request in `/failover` is due by any member's wall clock. The failover then waits for the lease.
/// Such a request stays in the store if the leader's clock is behind.
fn has_due_request(world: &World) -> bool {
    let Some(request) = world.store.read().failover else {
        return false;
    };
    let Some(ScheduledAt::At { timestamp, .. }) = request.scheduled_at else {
        return true;
    };
    let remaining = timestamp.duration_since(world.wall()).as_secs();
    world.nodes.iter().any(|node| node.wall_offset >= remaining)
}

/// Returns whether the settings permit a short outage. In strict mode, commits may have to wait for a rewind.
fn is_promised(world: &World) -> bool {
    let plan = &world.plan;
    let mut agents = world.nodes.iter().map(|node| node.agent.as_ref());
    let sync = world.store.sync.as_ref();
    sync.is_some_and(|sync| !sync.standbys.is_empty())
        && plan.tags.is_none()
        && plan.local_commits.is_none()
        && world.synchronous_mode() != SynchronousMode::Off
        && agents.all(|agent| {
            agent.is_some_and(|agent| {
                !agent.contact.is_backing_off() && !agent.machine.global().synchronous_mode_strict
            })
        })
}
