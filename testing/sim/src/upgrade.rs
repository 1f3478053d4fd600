//! What `primacy upgrade` does. The agents do the rest.

use primacy_model::{
    ProblemKind, ReplicationState, UPGRADE_FORMAT, UpgradePhase, UpgradeRecord, Version,
};
use serde_json::{Map, json};

use crate::faults;
use crate::world::{NodeId, World};

/// A key of `/config` that each upgrade sets to its target.
pub(crate) const SETTING: &str = "upgraded_to";

/// The last upgrade.
#[derive(Debug, Default)]
pub(crate) struct Upgrade {
    /// `pg_upgrade` has begun.
    pub(crate) is_converted: bool,
    /// The abort that an operator has decided on, with the version of the record that the command has read.
    abort: Option<(UpgradeRecord, Version)>,
}

impl World {
    /// Writes a new record if the checks pass. As those of the command, they rely on member keys that may be stale.
    pub(crate) fn begin_upgrade(&mut self, keep: Option<NodeId>) {
        let cluster = self.store.read();
        let Some(leader) = cluster.leader_name().and_then(|name| World::node_of(name)) else {
            return;
        };
        let is_ready = |node: NodeId| {
            let member = cluster.member(&World::name(node));
            let state = member.map(|member| member.data.replication_state);
            self.servers[node].upgrade.is_none()
                && self.servers[node].answers()
                && self.machine(node).is_some()
                && (node == leader || state == Some(Some(ReplicationState::Streaming)))
        };
        let config = cluster.config.as_ref().map(|config| &config.value);
        let value = |key| config.and_then(|config| config.get(key));
        let Some(old_identifier) = cluster.initialize.system_identifier() else {
            return;
        };
        if !(0..self.nodes.len()).all(is_ready)
            || value("pause") == Some(&json!(true))
            || cluster
                .upgrade_record()
                .is_some_and(|it| !it.phase.is_over())
        {
            return;
        }
        // After a revert, a kept member with `nofailover` would be the only one with data, and need an operator for each promotion.
        let has_tags = |node: &NodeId| self.plan.tags.as_ref().is_some_and(|(of, _)| of == node);
        let keep = keep.filter(|node| *node != leader && !has_tags(node));
        let from = self.servers[leader].disk.major();
        let setting = |value| Map::from_iter([(SETTING.to_owned(), value)]);
        let record = UpgradeRecord {
            format: UPGRADE_FORMAT,
            id: self.now().as_millis().to_string(),
            phase: UpgradePhase::Preparing,
            from,
            to: from + 1,
            leader: World::name(leader).into(),
            members: cluster.members.iter().map(|it| it.name.clone()).collect(),
            keep: keep.map(|node| World::name(node).into()),
            max_outage: 30,
            old_identifier: old_identifier.clone(),
            settings: setting(json!(from + 1)),
            previous_settings: setting(json!(value(SETTING))),
            recreate_slots: Vec::new(),
            conversion: None,
            archive_ready: false,
            converting_at: None,
            committed_at: None,
            remaining_work: Vec::new(),
            error: None,
        };
        self.upgrade.is_converted = false;
        self.write_upgrade(record, cluster.upgrade.map(|key| key.version));
    }

    /// Reads the record when the fault begins, and writes it when the fault ends.
    pub(crate) fn abort_upgrade(&mut self, begins: bool) {
        if begins {
            let key = self.store.upgrade.as_ref();
            self.upgrade.abort =
                key.and_then(|key| Some((key.value.aborted("--abort")?, key.version)));
        } else if let Some((record, version)) = self.upgrade.abort.take() {
            self.write_upgrade(record, Some(version));
        }
    }

    /// `--revert` or `--finish`.
    pub(crate) fn end_upgrade(&mut self, reverts: bool) {
        let Some(key) = &self.store.upgrade else {
            return;
        };
        let cluster = self.store.read();
        let record = match reverts {
            true => key.value.reverted(&cluster).ok(),
            false => key.value.finishing(&cluster),
        };
        if let Some(record) = record {
            self.write_upgrade(record, Some(key.version));
        }
    }

    /// Reinitializes the members that a revert has left behind.
    pub(crate) fn reinitialize_left_behind(&mut self) {
        if self.store.upgrade_phase() != Some(UpgradePhase::Reverted) {
            return;
        }
        for node in 0..self.nodes.len() {
            let problem = self.machine(node).and_then(|it| it.upgrade_problem());
            if let Some((ProblemKind::UpgradeLeftBehind, _)) = problem {
                faults::reinitialize(self, node, false);
            }
        }
    }
}
