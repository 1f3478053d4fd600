//! If a synchronous cluster loses one host and has no other fault, commits are acknowledged again within seconds.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::ScheduledAt;

use super::Invariant;
use super::liveness;
use crate::faults::What;
use crate::world::{NodeId, World};

/// Maximum time without an acknowledged commit, unless a needless failover has raised the silence timeout.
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
    let limit = OUTAGE_MAX + raise(world);
    if !is_lost || lasts <= limit || world.synchronous_mode() == SynchronousMode::Off {
        return;
    }
    if let Some(why) = excuse(world) {
        return world.excused(Invariant::ShortOutage, why);
    }
    let lost_at = world.now();
    world.hurry_clients();
    world.after(limit, move |world| {
        let excuses = [
            (has_due_request(world), "a request in /failover is due"),
            (
                !world.is_single_fault,
                "a second fault, or a stalled checkpointer",
            ),
        ];
        if let Some(why) = super::first(excuses) {
            return world.excused(Invariant::ShortOutage, why);
        }
        world.judged(Invariant::ShortOutage);
        if world.clients.confirmed_at < lost_at + IN_FLIGHT {
            let text = format!(
                "no commit {limit:?} after the loss of {}; {}",
                World::name(node),
                liveness::summary(world)
            );
            world.violate(Invariant::ShortOutage, text);
        }
    });
}

/// Returns by how much needless failovers have raised the silence timeout.
fn raise(world: &World) -> Duration {
    let timeouts = (0..world.nodes.len()).filter_map(|node| world.silence_timeout(node));
    let raises = timeouts.map(|timeout| timeout.effective.saturating_sub(timeout.setting));
    raises.max().unwrap_or_default()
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

/// Returns why the outage may be longer. In strict mode, commits may have to wait for a rewind.
fn excuse(world: &World) -> Option<&'static str> {
    let agents = || world.nodes.iter().filter_map(|node| node.agent.as_ref());
    let is_strict = agents().any(|agent| agent.machine.global().synchronous_mode_strict);
    let is_backing_off = agents().any(|agent| agent.contact.is_backing_off());
    let sync = world.store.sync.as_ref();
    let is_alone = sync.is_none_or(|sync| sync.standbys.is_empty());
    super::first([
        (is_strict, "strict mode"),
        (world.plan.tags.is_some(), "a member has tags"),
        (world.plan.local_commits.is_some(), "local commits"),
        (!world.is_single_fault, "the cluster has not settled"),
        (agents().count() < world.nodes.len(), "an agent is down"),
        (is_alone, "no synchronous standby"),
        (is_backing_off, "a wrong suspicion has raised the timeout"),
        (
            raise(world) > OUTAGE_MAX,
            "several needless failovers have raised the timeout",
        ),
    ])
}
