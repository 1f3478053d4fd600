//! If a synchronous cluster loses one host and has no other fault, commits are acknowledged again within seconds.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{ScheduledAt, Version};

use super::Invariant;
use super::liveness;
use crate::faults::{self, What};
use crate::world::{NodeId, World};

/// Maximum time without an acknowledged commit, unless a needless failover has raised the silence timeout.
const OUTAGE_MAX: Duration = Duration::from_secs(4);

/// The same after one needless failover. The standbys then wait 3 s, so a short lease can expire before their takeover. The leader race
/// that follows waits another 2 s for the failed member.
const RAISED_OUTAGE_MAX: Duration = Duration::from_secs(7);

/// Time for confirmations that were on their way when the host was lost.
const IN_FLIGHT: Duration = Duration::from_millis(500);

/// Time after a fault until streams have timed out, and the longest `ttl` has passed.
pub(crate) const SETTLING: Duration = Duration::from_secs(240);

/// The manual says that each needless failover triples `primary_silence_timeout`, until this time passes without a silence.
const RAISED_FOR: Duration = Duration::from_secs(3600);

/// The failovers from a leader that was alive, for which the members may still wait longer.
#[derive(Debug, Default)]
pub(crate) struct Needless {
    count: u32,
    /// The leader key that the last one has replaced.
    replaced: Option<Version>,
}

/// A member has made a write that deposes the holder of this leader key.
pub(crate) fn deposed(world: &mut World, key: Version) {
    let leader = world.store.leader.as_ref().map(|leader| leader.value);
    let is_alive = leader.is_some_and(|node| world.nodes[node].agent.is_some());
    if is_alive && world.needless.replaced.replace(key) != Some(key) {
        world.needless.count += 1;
    }
}

/// Returns whether the cluster has recovered from all faults.
pub(crate) fn is_settled(world: &World) -> bool {
    world.active.is_empty()
        && world.now() >= world.disturbed_at + SETTLING
        && liveness::healed(world).is_ok()
}

pub(crate) fn fault_begins(world: &mut World, node: NodeId, what: &What, lasts: Duration) {
    let is_lost = matches!(what, What::KillNode | What::Isolate | What::SuspendNode);
    let has_true_clocks = world.nodes.iter().all(|node| node.wall_offset == 0);
    let is_over = world.active.is_empty()
        && world.now() > world.disturbed_at.max(world.pulse_late_at) + RAISED_FOR;
    if is_over && has_true_clocks
        || matches!(what, What::Configure(key, _) if key == "primary_silence_timeout")
    {
        world.needless.count = 0;
    }
    let limit = match world.needless.count {
        0 => OUTAGE_MAX,
        _ => RAISED_OUTAGE_MAX,
    };
    if !is_lost || world.synchronous_mode() == SynchronousMode::Off {
        return;
    }
    if !faults::outlasts(world, lasts, limit) {
        return world.excused(Invariant::ShortOutage, "the host returns within the limit");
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
            world.needless.count > 1,
            "several needless failovers have raised the timeout",
        ),
    ])
}
