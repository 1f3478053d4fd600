//! The operator, who does what the product advises and nothing else.
//!
//! A forced failover would hide a rule that wrongly refuses to lead. So the operator waits unless the world can name a reason why no
//! member may lead.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::ProblemKind;
use serde_json::json;

use crate::faults;
use crate::invariants::{Invariant, bounded_loss, liveness, safe_advice};
use crate::world::{NodeId, World};

/// Time between two looks of the operator.
pub(crate) const OPERATOR_INTERVAL: Duration = Duration::from_secs(30);

impl World {
    pub(crate) fn operator_looks(&mut self) {
        self.after(OPERATOR_INTERVAL, World::operator_looks);
        for node in 0..self.nodes.len() {
            let problem = self.machine(node).and_then(|it| it.data_problem("sim"));
            if problem.is_some_and(|(kind, _)| kind == ProblemKind::NewerCopy)
                && liveness::has_leader(self)
            {
                faults::reinitialize(self, node, false);
            }
        }
        let Some(chosen) = safe_advice::check(self) else {
            return;
        };
        let is_calm =
            self.active.is_empty() && self.now() >= self.disturbed_at + liveness::allowed(self);
        if let Some(why) = self.reason_to_choose().filter(|_| is_calm) {
            self.excused(Invariant::LeaderInTime, why);
            self.fail_over(chosen);
        }
    }

    /// Returns why the manual expects the operator to choose the leader.
    pub(crate) fn reason_to_choose(&self) -> Option<&'static str> {
        if self.store.sync.as_ref().is_some_and(|it| it.is_recovered) {
            return Some("the store was recovered");
        }
        if self.lacks_intact_candidates() {
            return Some("too few candidates have the published WAL");
        }
        self.has_forgotten_takeover().then_some(
            "the standbys of an incomplete takeover lag, and their agents have restarted",
        )
    }

    /// Returns whether a takeover has deposed the last primary in `/sync`, and the standbys can neither lead nor vote for that primary.
    fn has_forgotten_takeover(&self) -> bool {
        let (Some(sync), Some(flushed)) = (&self.store.sync, &self.store.status.flushed) else {
            return false;
        };
        let has_restarted = |node: NodeId| {
            let agent = self.nodes[node].agent.as_ref();
            agent.is_some_and(|it| it.since > self.clients.confirmed_at)
        };
        let mut standbys = (0..self.nodes.len()).filter(|node| {
            let name = World::name(*node);
            sync.has_member(&name) && name != flushed.primary.as_str()
        });
        sync.quorum > 0
            && !sync.has_leader(&flushed.primary)
            && standbys.all(|node| !self.is_intact(node) && has_restarted(node))
    }

    fn fail_over(&mut self, node: NodeId) {
        let name = World::name(node);
        self.trace(
            |_| format!("the operator chooses {name}"),
            [15, node as u64, 0],
        );
        if self.nodes[node].tags.nofailover() {
            self.remove_tags(node);
        }
        let disks = self.servers.iter().map(|server| &server.disk);
        let usable = disks.filter(|disk| disk.valid && !disk.half_rewound);
        let wals = Vec::from_iter(usable.map(|disk| (disk.branch, disk.flushed)));
        let why = "the operator has forced a failover, and no disk has the commit";
        self.guarantee_only(&wals, why);
        self.reverts.unpublished = None;
        self.chosen_at = Some(self.now());
        self.write_failover(&json!({"member": name}).to_string(), None);
    }

    /// Returns whether a disk has returned, and too few of the members that may be elected have the WAL that a leader needs.
    fn lacks_intact_candidates(&self) -> bool {
        let is_synchronous = self.synchronous_mode() != SynchronousMode::Off;
        let sync = (self.store.sync.as_ref()).filter(|it| is_synchronous && it.is_active());
        let voters: Vec<NodeId> = (0..self.nodes.len())
            .filter(|node| {
                sync.is_none_or(|it| it.has_member(&World::name(*node))) && self.is_intact(*node)
            })
            .collect();
        // A member outside `/failsafe` waits until all members in it run as standbys, which one without usable data never does.
        let can_run =
            |node: NodeId| self.servers[node].disk.valid && !self.servers[node].disk.half_rewound;
        let failsafe = &self.store.failsafe;
        let mut listed = failsafe.keys().filter_map(|name| World::node_of(name));
        let admits_others = listed.all(can_run);
        let has_candidate = voters.iter().any(|node| {
            !self.nodes[*node].tags.nofailover()
                && can_run(*node)
                && (admits_others || failsafe.contains_key(World::name(*node).as_str()))
        });
        let has_votes = voters.len() > sync.map_or(0, |it| it.quorum as usize);
        (self.has_reverted_disk() || self.primary_that_has_lost_wal().is_some())
            && !(has_candidate && has_votes)
    }

    /// Returns whether the member has the published WAL. A lag is permitted unless its disk has returned.
    fn is_intact(&self, node: NodeId) -> bool {
        let disk = &self.servers[node].disk;
        let published = self.store.status.optime.0;
        let shared = (self.history).shared(
            (disk.branch, disk.flushed),
            (self.store.status_of, published),
        );
        let has_diverged = shared < disk.flushed.min(published);
        let permitted_lag = match disk.is_reverted {
            true => 0,
            false => bounded_loss::limit(self),
        };
        !has_diverged
            && published - shared <= permitted_lag
            && self.primary_that_has_lost_wal() != Some(node)
    }

    /// Returns the last primary, if another member has WAL of its timeline that it lacks.
    fn primary_that_has_lost_wal(&self) -> Option<NodeId> {
        let flushed = self.store.status.flushed.as_ref()?;
        let primary = World::node_of(&flushed.primary)?;
        let own = &self.servers[primary].disk;
        let mut disks = self
            .servers
            .iter()
            .map(|server| &server.disk)
            .filter(|it| it.valid);
        let has_lost = own.valid
            && disks.any(|other| {
                // A disk can return to a time before a promotion that its member had not published.
                let timeline = self.history.timeline(other.branch);
                (timeline == flushed.timeline || timeline > flushed.timeline && own.is_reverted)
                    && !(self.history).contains(
                        own.branch,
                        own.flushed,
                        other.branch,
                        other.flushed,
                    )
            });
        has_lost.then_some(primary)
    }
}
