//! The record of a major upgrade decides which version may run: the new one exactly if `committed` was written, until a revert.

use primacy_model::{UpgradePhase, UpgradeRecord, UpgradeStep};

use super::Invariant;
use crate::upgrade::SETTING;
use crate::world::{NodeId, World};

fn record(world: &World) -> Option<UpgradeRecord> {
    world.store.upgrade.as_ref().map(|key| key.value.clone())
}

fn require(world: &mut World, holds: bool, node: NodeId, what: &str) {
    world.judged(Invariant::OneVersion);
    if !holds {
        let phase = world.store.upgrade_phase().map(UpgradePhase::as_str);
        let (name, major) = (World::name(node), world.servers[node].disk.major());
        let phase = phase.unwrap_or_default();
        let text = format!("the upgrade is {phase}, and {name} with version {major} {what}");
        world.violate(Invariant::OneVersion, text);
    }
}

pub(crate) fn starts(world: &mut World, node: NodeId) {
    let Some(record) = record(world) else { return };
    let server = &world.servers[node];
    let is_whole = server
        .upgrade
        .as_ref()
        .is_none_or(|it| !it.lacks_control_file);
    let was_committed = !record.phase.is_undecided() && record.phase != UpgradePhase::Aborted;
    let may_start = is_whole && (server.disk.major() < record.to || was_committed);
    require(world, may_start, node, "starts");
}

/// Checks a server that becomes a primary, or acknowledges a commit.
pub(crate) fn accepts_writes(world: &mut World, node: NodeId) {
    let Some(key) = &world.store.upgrade else {
        return;
    };
    let record = &key.value;
    let is_old = world.servers[node].disk.major() < record.to;
    let may_write = match record.phase {
        UpgradePhase::Preparing | UpgradePhase::Aborted => is_old,
        UpgradePhase::Converting => {
            is_old && !world.upgrade.is_converted && World::node_of(&record.leader) == Some(node)
        }
        UpgradePhase::Staging => false,
        UpgradePhase::Committed | UpgradePhase::Finished => !is_old,
        // `single-writer` orders the two versions.
        UpgradePhase::Reverted => true,
    };
    require(world, may_write, node, "accepts writes");
}

/// Checks the members when the commit is written. From then on, each must be able to lead without a loss, in any mode of replication.
pub(crate) fn committed(world: &mut World) {
    for node in 0..world.nodes.len() {
        let is_staged = world.upgrade_step(node) == Some(UpgradeStep::Staged);
        require(world, is_staged, node, "has not staged");
        let disk = &world.servers[node].disk;
        let last = world.clients.last_acknowledged;
        let has_all = last.is_none_or(|(branch, end)| {
            // An earlier failover or revert may have lost a commit on another branch.
            branch != disk.branch || end <= disk.flushed
        });
        require(world, has_all, node, "lacks an acknowledged commit");
    }
}

pub(crate) fn old_data_deleted(world: &mut World, node: NodeId) {
    let is_over = world
        .store
        .upgrade_phase()
        .is_some_and(UpgradePhase::is_over);
    require(world, is_over, node, "deletes its old data");
}

/// Checks the cluster after it has recovered from all faults.
pub(crate) fn at_the_end(world: &mut World) {
    let Some(record) = record(world) else { return };
    let major = match record.phase {
        UpgradePhase::Finished => record.to,
        _ => record.from,
    };
    let config = world.store.config.as_ref();
    let setting = config.and_then(|config| config.value.get(SETTING)?.as_u64());
    let has_settings = (setting == Some(record.to.into())) == (major == record.to);
    for node in 0..world.nodes.len() {
        let server = &world.servers[node];
        let is_done = server.disk.major() == major && server.upgrade.is_none();
        let holds = record.phase.is_over() && has_settings && is_done;
        require(world, holds, node, "has not come to the end");
    }
}
