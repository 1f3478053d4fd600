//! All WAL ever written, as a tree in which each promotion starts a branch. Branches have their own numbers, because independent promotions
//! can create timelines with the same number.

use std::collections::BTreeMap;
use std::ops::Range;

use primacy_model::Timeline;

/// The number of a branch.
pub(crate) type Branch = usize;

#[derive(Debug)]
struct Begun {
    parent: Option<(Branch, u64)>,
    timeline: u32,
}

/// All branches.
#[derive(Debug, Default)]
pub(crate) struct History {
    branches: Vec<Begun>,
    /// The start of each shutdown checkpoint, by its branch and its end. Crash recovery ends with such a record too.
    shutdown_checkpoints: BTreeMap<(Branch, u64), u64>,
}

impl History {
    /// The first branch of a new cluster.
    pub(crate) fn found(&mut self) -> Branch {
        self.branches.push(Begun {
            parent: None,
            timeline: 1,
        });
        self.branches.len() - 1
    }

    /// Creates the branch of a promotion at `at`, with the next timeline after its parent's.
    pub(crate) fn fork(&mut self, parent: Branch, at: u64) -> Branch {
        let timeline = self.branches[parent].timeline + 1;
        self.branches.push(Begun {
            parent: Some((parent, at)),
            timeline,
        });
        self.branches.len() - 1
    }

    /// Creates the branch of a primary that has lost its WAL after `at`, and writes other WAL on the same timeline.
    pub(crate) fn overwrite(&mut self, parent: Branch, at: u64) -> Branch {
        self.branches.push(Begun {
            parent: Some((parent, at)),
            timeline: self.branches[parent].timeline,
        });
        self.branches.len() - 1
    }

    /// Creates the first branch of a new major version. It has the commits of its parent up to `at`, and begins at timeline 1 again.
    pub(crate) fn upgrade(&mut self, parent: Branch, at: u64) -> Branch {
        self.branches.push(Begun {
            parent: Some((parent, at)),
            timeline: 1,
        });
        self.branches.len() - 1
    }

    /// Records that a clean shutdown or a crash recovery has written this checkpoint.
    pub(crate) fn note_shutdown_checkpoint(&mut self, branch: Branch, record: Range<u64>) {
        self.shutdown_checkpoints
            .insert((branch, record.end), record.start);
    }

    /// Returns whether a standby with the WAL `mine` can stream the WAL `theirs`. Each is given as a branch and an end.
    ///
    /// That also holds if a primary has lost only shutdown checkpoints, and has written others in their place. They follow the same WAL, and
    /// so describe the same data. The next record refers to them only by position. The WAL receiver starts at the beginning of the segment,
    /// and replaces them. Until then, a comparison of the bytes finds a divergence.
    pub(crate) fn can_continue(&self, mine: (Branch, u64), theirs: (Branch, u64)) -> bool {
        let (mut branch, mut end) = mine;
        while !self.contains(theirs.0, theirs.1, branch, end) {
            let other = self.branch_at(theirs.0, end);
            let start_on = |branch| self.shutdown_checkpoints.get(&(branch, end)).copied();
            let is_replaced = end <= theirs.1
                && self.timeline(other) == self.timeline(branch)
                && start_on(other) == start_on(branch);
            let Some(start) = start_on(branch).filter(|_| is_replaced) else {
                return false;
            };
            (branch, end) = (self.branch_at(branch, start), start);
        }
        true
    }

    /// Returns PostgreSQL's timeline number for the branch.
    pub(crate) fn timeline(&self, branch: Branch) -> Timeline {
        Timeline(self.branches[branch].timeline)
    }

    /// Returns the branch on which `position` was written: `branch` or one of its ancestors.
    pub(crate) fn branch_at(&self, mut branch: Branch, position: u64) -> Branch {
        while let Some((parent, fork)) = self.branches[branch].parent
            && position <= fork
        {
            branch = parent;
        }
        branch
    }

    /// Whether WAL that ends at `end` on `branch` has what was written up to `position` on `of`.
    pub(crate) fn contains(&self, branch: Branch, end: u64, of: Branch, position: u64) -> bool {
        let reach = self.reach(branch, end, of);
        reach.is_some_and(|reach| position <= reach)
    }

    /// Returns how much of the branch `of` the given WAL contains, or `None` if it was never on that branch.
    pub(crate) fn reach(&self, branch: Branch, end: u64, of: Branch) -> Option<u64> {
        let (mut branch, mut end) = (branch, end);
        while branch != of {
            let (parent, fork) = self.branches[branch].parent?;
            (branch, end) = (parent, fork.min(end));
        }
        Some(end)
    }

    /// Returns the branch that has this timeline number in the given WAL, and where the WAL ends on that branch.
    pub(crate) fn on_timeline(
        &self,
        (mut branch, mut end): (Branch, u64),
        timeline: Timeline,
    ) -> Option<(Branch, u64)> {
        while self.timeline(branch) != timeline {
            let (parent, fork) = self.branches[branch].parent?;
            (branch, end) = (parent, fork.min(end));
        }
        Some((branch, end))
    }

    /// Returns the end of the common prefix of two WALs, each given as a branch and an end.
    pub(crate) fn shared(&self, one: (Branch, u64), other: (Branch, u64)) -> u64 {
        let (mut branch, mut end) = other;
        loop {
            if let Some(reach) = self.reach(one.0, one.1, branch) {
                return reach.min(end);
            }
            let Some((parent, fork)) = self.branches[branch].parent else {
                return 0;
            };
            (branch, end) = (parent, fork.min(end));
        }
    }

    /// Returns the lines of the branch's history file: timeline and switch point.
    pub(crate) fn lines(&self, branch: Branch) -> Vec<(Timeline, u64)> {
        let mut lines = Vec::new();
        let mut at = branch;
        while let Some((parent, fork)) = self.branches[at].parent
            && self.branches[at].timeline > 1
        {
            if self.timeline(parent) != self.timeline(at) {
                lines.push((self.timeline(parent), fork));
            }
            at = parent;
        }
        lines.reverse();
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_before_a_fork_is_shared_and_wal_after_it_is_not() {
        let mut history = History::default();
        let first = history.found();
        let second = history.fork(first, 100);
        let other = history.fork(first, 150);
        assert!(history.contains(second, 200, first, 100));
        assert!(!history.contains(second, 200, first, 101));
        assert!(history.contains(other, 160, first, 150));
        assert!(!history.contains(other, 160, second, 1));
        assert_eq!(history.shared((second, 200), (other, 160)), 100);
        assert_eq!(history.shared((first, 120), (other, 160)), 120);
        assert_eq!(history.timeline(second), history.timeline(other));
        assert_eq!(history.lines(second), [(Timeline(1), 100)]);
        let third = history.fork(other, 170);
        let on = |timeline| history.on_timeline((third, 200), Timeline(timeline));
        assert_eq!(on(3), Some((third, 200)));
        assert_eq!(on(2), Some((other, 170)));
        assert_eq!(on(1), Some((first, 150)));
        assert_eq!(on(4), None);
    }

    #[test]
    fn a_standby_continues_after_another_shutdown_checkpoint_at_the_same_position() {
        let mut history = History::default();
        let first = history.found();
        let mut recover = |parent, at| {
            let branch = history.overwrite(parent, at);
            history.note_shutdown_checkpoint(branch, at..at + 10);
            branch
        };
        let (once, again) = (recover(first, 100), recover(first, 100));
        let older = recover(first, 90);
        let older_twice = recover(older, 100);
        let promoted = history.fork(again, 110);
        for (name, mine, theirs, expected) in [
            ("a prefix", (first, 100), (again, 110), true),
            ("a repeated recovery", (once, 110), (again, 110), true),
            ("and a promotion", (once, 110), (promoted, 200), true),
            ("a commit in its place", (first, 110), (again, 110), false),
            ("a commit upstream", (once, 110), (first, 200), false),
            ("a commit after it", (once, 120), (again, 200), false),
            ("a commit before it", (once, 110), (older_twice, 110), false),
            ("ahead", (once, 110), (again, 100), false),
        ] {
            assert_eq!(history.can_continue(mine, theirs), expected, "{name}");
        }
    }
}
