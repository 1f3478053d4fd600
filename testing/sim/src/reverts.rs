//! Disks that return to an earlier state.

use std::time::Duration;

use crate::faults::{self, What};
use crate::history::Branch;
use crate::invariants::Invariant;
use crate::postgres::Disk;
use crate::world::{NodeId, World};

#[derive(Debug, Default)]
pub(crate) struct Reverts {
    /// The members that still lack guaranteed commits since their disk has returned.
    pub(crate) behind: Vec<NodeId>,
    pub(crate) unpublished: Option<Unpublished>,
    /// The member whose disk has last returned, if that has undone a change of its timeline. It may create that timeline again.
    pub(crate) repeats_timeline: Option<NodeId>,
}

/// Acknowledged commits that a primary has lost before it had published their position. It may lead without them, but a standby that has
/// them must keep them. The evidence for that ends when another member leads, or when the primary's agent restarts again.
#[derive(Clone, Debug)]
pub(crate) struct Unpublished {
    pub(crate) writer: NodeId,
    /// The number of the first agent after the loss.
    pub(crate) agent: u64,
    pub(crate) branch: Branch,
    pub(crate) end: u64,
    /// The standbys whose stream of this timeline `/status` shows. For the others, there is no evidence.
    pub(crate) followers: Vec<NodeId>,
}

impl World {
    /// Takes a snapshot now. After `age`, the host restarts from it.
    pub(crate) fn revert_disk(&mut self, node: NodeId, age: Duration) {
        let snapshot = self.servers[node].disk.clone();
        self.after(age, move |world| {
            let is_usable = |disk: &Disk| disk.valid && !disk.half_rewound && !disk.unfinished;
            if is_usable(&snapshot)
                && world.store.upgrade.is_none()
                && world.now() < world.plan.length
            {
                let lasts = world.millis(100, 3_000);
                faults::inject(world, node, What::KillNode, lasts);
                world.restore(node, snapshot);
            }
        });
    }

    fn restore(&mut self, node: NodeId, mut snapshot: Disk) {
        snapshot.is_reverted = true;
        let (branch, end) = (snapshot.branch, snapshot.flushed);
        self.trace(
            |_| format!("{} returns to {end:X} on branch {branch}", Self::name(node)),
            [14, node as u64, end],
        );
        let before = std::mem::replace(&mut self.servers[node].disk, snapshot);
        self.reverts.repeats_timeline = (before.branch != branch).then_some(node);
        self.nodes[node].refuses_until_after = None;
        self.reverts.behind.push(node);
        self.reverts.unpublished = None;
        if self
            .store
            .sync
            .as_ref()
            .is_some_and(|sync| sync.has_member(&Self::name(node)))
        {
            self.limit_guarantee(node, &before);
        }
    }

    /// The guarantee now covers only what this member still has, or what `/status` shows that it had.
    fn limit_guarantee(&mut self, node: NodeId, before: &Disk) {
        let (name, disk) = (Self::name(node), &self.servers[node].disk);
        let flushed = self.store.status.flushed.as_ref();
        let published = flushed.and_then(|it| it.members.get(name.as_str()));
        let known = [
            Some((disk.branch, disk.flushed)),
            published.map(|it| (self.store.status_of, it.0)),
        ];
        let is_writer = flushed.is_some_and(|it| it.primary.as_str() == name)
            && self.store.status_of == before.branch;
        let acknowledged = self
            .clients
            .guaranteed
            .get(&before.branch)
            .filter(|_| is_writer);
        let followers = (flushed.iter().flat_map(|it| &it.followers))
            .filter(|(_, timeline)| **timeline == self.history.timeline(before.branch))
            .filter_map(|(name, _)| Self::node_of(name));
        self.reverts.unpublished = acknowledged.map(|&end| Unpublished {
            writer: node,
            agent: self.nodes[node].agents + 1,
            branch: before.branch,
            end,
            followers: followers.collect(),
        });
        let why = "a disk has lost commits before they were published";
        self.guarantee_only(&known.into_iter().flatten().collect::<Vec<_>>(), why);
    }

    /// Limits the guarantee to the commits in these WALs, each given as a branch and an end. `why` excuses the other commits.
    pub(crate) fn guarantee_only(&mut self, wals: &[(Branch, u64)], why: &'static str) {
        let before = self.clients.guaranteed.clone();
        self.clients.guaranteed.retain(|of, end| {
            let reach = |(branch, end): &(Branch, u64)| self.history.reach(*branch, *end, *of);
            let reach = wals.iter().filter_map(reach).max();
            *end = reach.unwrap_or_default().min(*end);
            reach.is_some()
        });
        if self.clients.guaranteed != before {
            self.excused(Invariant::NoLostCommit, why);
        }
    }

    /// Returns whether a member has neither streamed nor led since its disk has returned.
    pub(crate) fn has_reverted_disk(&self) -> bool {
        self.servers.iter().any(|server| server.disk.is_reverted)
    }
}
