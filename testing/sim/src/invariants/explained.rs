//! The journal has a reason for every step and for every omitted failover. A standby that sees no leader and does not race records the
//! rule and the compared values.

use primacy_ha::{Event, JournalEntry};

use super::{Invariant, rare};
use crate::faults::{self, What};
use crate::world::{Instant, NodeId, World};

/// Maximum consecutive views without a leader before an agent must have recorded why it does nothing. One usually suffices, but the agent
/// may first have to ask the other members.
const MAX_PASSES: u32 = 3;

/// Tracks whether an agent has recorded a reason since it last saw a leader.
#[derive(Debug, Default)]
pub(crate) struct Leaderless {
    passes: u32,
    /// When the agent first saw that no member leads.
    since: Option<Instant>,
    /// The agent has tried to remove the request in `/failover`.
    has_cleared_request: bool,
    is_explained: bool,
}

impl Leaderless {
    /// Restarts the count after an interruption, because the agent discards its stale view before it decides.
    pub(crate) fn interrupted(&mut self) {
        self.passes = 0;
    }

    /// Records that the agent races, which needs no explanation. The rate limit may omit that step from the journal.
    pub(crate) fn races(&mut self) {
        self.is_explained = true;
    }

    pub(crate) fn clears_request(&mut self) {
        self.has_cleared_request = true;
    }
}

pub(crate) fn journaled(world: &mut World, node: NodeId, entry: &JournalEntry) {
    world.judged(Invariant::Explained);
    // Entries without a step record events or reasons for waiting.
    if !entry.step.is_empty() && entry.reasons.is_empty() {
        let text = format!("{}: {} without a reason", World::name(node), entry.step);
        world.violate(Invariant::Explained, text);
    }
    let mut reasons = entry.reasons.iter();
    let has_reason = reasons.any(|reason| !reason.text.is_empty());
    if let Some(agent) = world.nodes[node].agent.as_mut()
        && agent.leaderless.since.is_some()
    {
        agent.leaderless.is_explained |= has_reason;
    }
}

/// Checks the invariant when an agent receives a cluster view, before it decides.
pub(crate) fn heard(world: &mut World, node: NodeId, event: &Event) {
    let now = world.now();
    let promised = world.failsafe_is_active(node);
    let server = &world.servers[node];
    let replica = server.answers() && !server.is_primary();
    let Some(agent) = world.nodes[node].agent.as_mut() else {
        return;
    };
    let busy = agent.machine.job().is_some();
    let leaderless = &mut agent.leaderless;
    match event {
        Event::ClusterRead(Ok(cluster)) | Event::ClusterFollowed(cluster)
            if cluster.leader.is_some() =>
        {
            *leaderless = Leaderless::default();
            return;
        }
        Event::ClusterRead(Ok(_)) | Event::ClusterFollowed(_) => {
            leaderless.since.get_or_insert(now);
        }
        // A failed read also invalidates the earlier views.
        Event::ClusterRead(Err(_)) => return leaderless.interrupted(),
        Event::ClusterUnchanged if leaderless.since.is_some() => {}
        _ => return,
    }
    // A member with a failsafe promise treats that leader as the cluster's. Its pending decision is stale, but a recorded reason still
    // counts.
    if promised {
        leaderless.interrupted();
    } else if replica && !busy {
        leaderless.passes += 1;
    }
    if leaderless.passes > MAX_PASSES && !leaderless.is_explained {
        let text = format!(
            "{} saw no leader {} times, does not race, and has recorded no reason: {}",
            World::name(node),
            leaderless.passes - 1,
            agent.machine.outcome()
        );
        leaderless.interrupted();
        let (since, has_cleared_request) = (
            leaderless.since.unwrap_or(now),
            leaderless.has_cleared_request,
        );
        let has_had = |fault: What| faults::since(world, since).any(|(_, what)| *what == fault);
        if has_cleared_request && has_had(What::StoreFull) {
            return world.excused_as(rare::REQUEST_IN_FULL_STORE);
        }
        if has_had(What::StoreSlow) {
            return world.excused_as(rare::NO_DECISION_IN_SLOW_STORE);
        }
        world.violate(Invariant::Explained, text);
    }
}
