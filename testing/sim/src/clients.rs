//! Simulates clients that write continuously to every writable server, and tracks which commits are guaranteed.

use std::collections::BTreeMap;

use primacy_config::SynchronousMode;

use crate::history::Branch;
use crate::invariants;
use crate::postgres::Level;
use crate::world::{Instant, NodeId, World};

/// Average time between two commit attempts of a client.
const PAUSE_MS: u64 = 3_000;
/// Average time between attempts during a burst around a leader change.
const EAGER_PAUSE_MS: u64 = 150;
const EAGER_TRIES: u32 = 120;
/// Maximum time between attempts of busy clients.
const BUSY_PAUSE_MS: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct Clients {
    /// The number of commits with an unknown outcome.
    pub(crate) unknown: u64,
    /// In a scripted run, the node and position of each acknowledged commit. Only the script commits then.
    pub(crate) scripted: Option<Vec<(NodeId, u64)>>,
    /// The branch of the newest acknowledged commit.
    pub(crate) newest: Option<Branch>,
    /// The branch and the position of the last acknowledged commit, at any level of `synchronous_commit`.
    pub(crate) last_acknowledged: Option<(Branch, u64)>,
    /// Time of the last acknowledged commit with `synchronous_commit: on`.
    pub(crate) confirmed_at: Instant,
    /// The position of the last acknowledged commit on each branch, at any level of `synchronous_commit`.
    pub(crate) acknowledged: BTreeMap<Branch, u64>,
    /// The position on each branch up to which commits must survive.
    pub(crate) guaranteed: BTreeMap<Branch, u64>,
    /// The switchover for whose end the clients wait.
    pub(crate) switchover: Option<invariants::lossless_switchover::Stop>,
}

impl Clients {
    /// Drops the guarantees, which end when the operator switches synchronous mode off.
    pub(crate) fn forget_guarantees(&mut self) {
        self.guaranteed.clear();
    }
}

impl World {
    pub(crate) fn history_of_commits(&mut self) -> &mut Clients {
        &mut self.clients
    }

    pub(crate) fn schedule_client(&mut self, node: NodeId) {
        let pause = self.millis(0, 2 * PAUSE_MS);
        self.after(pause, move |world| {
            world.try_commit(node);
            world.schedule_client(node);
        });
    }

    /// Clients that lost their connections come back at once.
    fn schedule_eager(&mut self, node: NodeId, left: u32) {
        if left == 0 || self.clients.scripted.is_some() {
            return;
        }
        let pause = self.millis(0, 2 * EAGER_PAUSE_MS);
        self.after(pause, move |world| {
            world.try_commit(node);
            world.schedule_eager(node, left - 1);
        });
    }

    /// Clients write to all servers continuously until then.
    pub(crate) fn keep_busy(&mut self, until: Instant) {
        for node in 0..self.nodes.len() {
            self.try_commit(node);
        }
        if self.now() < until {
            let pause = self.millis(BUSY_PAUSE_MS / 2, BUSY_PAUSE_MS);
            self.after(pause, move |world| world.keep_busy(until));
        }
    }

    pub(crate) fn try_commit(&mut self, node: NodeId) {
        if !self.servers[node].writable() {
            return;
        }
        let level = match self.below(10) {
            0 => Level::Off,
            1 => Level::Local,
            _ => Level::On,
        };
        let bytes = match self.below(40) {
            0 => 3_000_000,
            _ => 100 + self.below(2_000) as u64,
        };
        self.commit(node, bytes, level);
    }

    /// Returns whether commits are guaranteed: synchronous mode is on and `/sync` names a leader. This binds a new primary from its first
    /// commit, even before `/sync` names it.
    fn promises(&self) -> bool {
        self.synchronous_mode() != SynchronousMode::Off
            && self
                .store
                .sync
                .as_ref()
                .is_some_and(|sync| sync.is_active())
    }

    /// The mode that the store has.
    pub(crate) fn synchronous_mode(&self) -> SynchronousMode {
        let value = self
            .store
            .config
            .as_ref()
            .and_then(|config| config.value.get("synchronous_mode"));
        match value {
            Some(serde_json::Value::Bool(true)) => SynchronousMode::On,
            Some(serde_json::Value::String(text)) if text == "quorum" => SynchronousMode::Quorum,
            _ => SynchronousMode::Off,
        }
    }

    pub(crate) fn acknowledged(&mut self, node: NodeId, position: u64, level: Level) {
        let branch = self.branch_of(node);
        self.report.acknowledged += 1;
        if let Some(acknowledged) = &mut self.clients.scripted {
            acknowledged.push((node, position));
        }
        self.trace(
            |_| format!("{} acknowledges {position:X} ({level:?})", Self::name(node)),
            [30, node as u64, position],
        );
        if level == Level::On {
            self.clients.confirmed_at = self.now();
        }
        self.clients.last_acknowledged = Some((branch, position));
        let end = self.clients.acknowledged.entry(branch).or_default();
        *end = position.max(*end);
        invariants::one_version::accepts_writes(self, node);
        let waited = (level == Level::On).then_some(position);
        invariants::single_writer::acknowledged(self, node, branch, waited);
        let is_replaced = invariants::single_writer::replaced_in_pause(self, node).is_some();
        if level == Level::On && self.promises() && !is_replaced {
            let end = self.clients.guaranteed.entry(branch).or_default();
            *end = position.max(*end);
            invariants::published_first::check(self);
        }
    }

    /// Handles a commit whose wait for standbys was interrupted. It is visible but may be lost with its primary. The client got a warning
    /// or no response, so it is not guaranteed. A response still counts as a write for the single-writer check.
    pub(crate) fn interrupted(&mut self, node: NodeId, position: u64, terminated: bool) {
        let branch = self.branch_of(node);
        self.trace(
            |_| {
                let how = if terminated {
                    "terminated"
                } else {
                    "cancelled"
                };
                format!("{} {how} the wait of {position:X}", Self::name(node))
            },
            [31, node as u64, position],
        );
        self.report.interrupted += 1;
        if terminated {
            self.clients.unknown += 1;
        } else {
            invariants::single_writer::acknowledged(self, node, branch, None);
        }
    }

    /// A server takes writes from now on.
    pub(crate) fn became_primary(&mut self, node: NodeId) {
        invariants::one_version::accepts_writes(self, node);
        self.clients.switchover = None;
        invariants::no_lost_commit::became_primary(self, node);
        invariants::false_alarm::became_primary(self, node);
        crate::other_site::became_primary(self, node);
        self.reverts.unpublished.take_if(|it| it.writer != node);
        self.hurry_clients();
    }

    /// All clients write often for a while.
    pub(crate) fn hurry_clients(&mut self) {
        for node in 0..self.nodes.len() {
            self.schedule_eager(node, EAGER_TRIES);
        }
    }

    /// Returns whether the server's WAL contains all guaranteed commits.
    pub(crate) fn has_promised(&self, node: NodeId) -> bool {
        self.missing_commit(node).is_none()
    }

    pub(crate) fn missing_commit(&self, node: NodeId) -> Option<(Branch, u64)> {
        let disk = &self.servers[node].disk;
        // Ancestors have lower numbers, so one walk from the newest branch visits all of them.
        let (mut at, mut reach) = (disk.branch, disk.flushed);
        for (&branch, &end) in self.clients.guaranteed.iter().rev() {
            match self.history.reach(at, reach, branch) {
                Some(found) if end <= found => (at, reach) = (branch, found),
                _ => return Some((branch, end)),
            }
        }
        None
    }

    /// Returns a guaranteed commit that `node` would lose if its data were replaced with that of `other`.
    pub(crate) fn first_given_up(&self, node: NodeId, other: NodeId) -> Option<(Branch, u64)> {
        let mut guaranteed = self.clients.guaranteed.iter();
        guaranteed.find_map(|(branch, end)| self.given_up(node, other, (*branch, *end)))
    }

    /// Returns the last of these commits that `node` has, if `other` lacks it.
    pub(crate) fn given_up(
        &self,
        node: NodeId,
        other: NodeId,
        (branch, end): (Branch, u64),
    ) -> Option<(Branch, u64)> {
        let (mine, theirs) = (&self.servers[node].disk, &self.servers[other].disk);
        let had = self
            .history
            .reach(mine.branch, mine.flushed, branch)?
            .min(end);
        // A standby may follow a branch whose fork it has not reached.
        let branch = self.history.branch_at(branch, had);
        let kept = self
            .history
            .contains(theirs.branch, theirs.flushed, branch, had);
        (!kept).then_some((branch, had))
    }
}
