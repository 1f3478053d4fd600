//! Takeovers from silent leaders: a member that has promised to refuse WAL gets none before `/sync` has changed, and no leader is
//! deposed in a pause, or while it responds to other members, however slow DNS is.

use std::time::Duration;

use primacy_model::Version;

use super::Invariant;
use crate::faults::{self, What};
use crate::world::{NodeId, World};

/// After a fault, members may still suspect each other for this time.
pub(super) const AFTERMATH: Duration = Duration::from_secs(10);

/// Records that the member has promised to refuse WAL.
pub(crate) fn promised(world: &mut World, node: NodeId, version: Version) {
    world.nodes[node].refuses_until_after = Some((version, world.now()));
}

/// The member gets WAL from another one.
pub(crate) fn received(world: &mut World, node: NodeId, upstream: NodeId) {
    let place = &world.nodes[node];
    let Some((version, promised_at)) = place.refuses_until_after else {
        return;
    };
    let sync = world
        .store
        .sync
        .as_ref()
        .filter(|sync| sync.version == Some(version));
    let is_current = sync.is_some();
    if let Some(sync) = sync {
        // A standby passes no confirmation on to the leader.
        let is_copy = place.copies_from == Some(upstream) && !world.servers[upstream].is_primary();
        let is_voter = sync.has_standby(&World::name(node));
        let has_restarted = place
            .agent
            .as_ref()
            .is_none_or(|agent| agent.since > promised_at);
        let excuses = [
            (is_copy, "a candidate copies from another standby"),
            (
                !is_voter && has_restarted,
                "a member whose seal does not count has a new agent",
            ),
        ];
        if let Some(why) = super::first(excuses) {
            return world.excused(Invariant::SealKept, why);
        }
    }
    world.judged(Invariant::SealKept);
    if is_current {
        let text = format!(
            "{} gets WAL, and has promised to refuse it while /sync has version {version:?}",
            World::name(node)
        );
        world.violate(Invariant::SealKept, text);
    } else {
        world.nodes[node].refuses_until_after = None;
        world.nodes[node].copies_from = None;
    }
}

/// A member has decided to take over. A wrong suspicion would lose the commits that wait for no standby.
pub(crate) fn takeover_begins(world: &mut World, node: NodeId) {
    let Some(name) = world.plan.local_commits.map(World::name) else {
        return world.judged(Invariant::LocalCommits);
    };
    let view = world.machine(node).and_then(|machine| machine.view());
    let member = view.and_then(|(view, _)| view.member(&name));
    if member.is_none_or(|member| member.data.receive_lsn.is_none()) {
        let why = "the member with that setting is no running standby";
        return world.excused(Invariant::LocalCommits, why);
    }
    let text = format!(
        "{} takes over although {name} has synchronous_commit: local",
        World::name(node)
    );
    world.violate(Invariant::LocalCommits, text);
}

/// A member is about to replace the leader in the store.
pub(crate) fn taken_over(world: &mut World, node: NodeId) {
    let now = world.now();
    let config = world.store.config.as_ref();
    let paused = config.is_some_and(|config| config.value.get("pause") == Some(&true.into()));
    let calm = match world.active[..] {
        [(_, _, What::CutFromOne(_))] => {
            world.is_single_fault && world.nodes.len() > 2 && now > world.pulse_late_at + AFTERMATH
        }
        _ => {
            faults::since(world, now.saturating_sub(AFTERMATH)).all(|(_, what)| what.is_harmless())
        }
    };
    // An agent may end long after the request, if its server is slow to stop.
    let leader = world.store.leader.as_ref();
    let agent = leader.and_then(|it| world.nodes[it.value].agent.as_ref());
    let has_run = agent.is_some_and(|it| it.since + AFTERMATH <= now);
    let violations = [
        // Without a transaction, a pause may begin between the last read and the writes.
        (paused && !world.plan.two_writes, "in a pause"),
        (
            calm && has_run,
            "although other members have contact with it",
        ),
    ];
    let excuses = [
        (paused, "a pause, in a store without transactions"),
        (calm, "the leader's agent has just ended"),
    ];
    let Some(why) = super::first(violations) else {
        return match super::first(excuses) {
            Some(why) => world.excused(Invariant::JustifiedTakeover, why),
            None => world.judged(Invariant::JustifiedTakeover),
        };
    };
    let text = format!("{} takes over from the leader {why}", World::name(node));
    world.violate(Invariant::JustifiedTakeover, text);
}

/// Checks that a deposed leader does not free itself from its standbys while the second write of the takeover can still apply.
pub(crate) fn sync_replaced(world: &mut World, writer: NodeId) {
    let Some((candidate, version)) = world.half_taken_over else {
        return;
    };
    world.judged(Invariant::DeposedLeavesSync);
    if let Some(leader) = &world.store.leader
        && (leader.value, leader.version) == (writer, version)
    {
        let (writer, candidate) = (World::name(writer), World::name(candidate));
        let text = format!("{writer} writes /sync although {candidate} has deposed it");
        world.violate(Invariant::DeposedLeavesSync, text);
    }
}
