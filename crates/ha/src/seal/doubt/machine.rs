//! Keeps clients away from a primary for as long as it doubts.

use jiff::Timestamp;
use primacy_model::{Cluster, JournalKind, Process, SyncState};

use super::Doubt;
use crate::decision::{Job, LogLevel};
use crate::lease::state::{FenceState, Lease};
use crate::machine::{Action, Machine};
use crate::time::Moment;

impl Machine {
    /// Returns what this member has written to `/sync` since its last read, also if the outcome is unknown.
    pub fn written_sync(&self) -> Option<&SyncState> {
        self.read.written_sync.as_ref()
    }

    /// Suspends the server of a primary that doubts, also if it has started since the doubt began.
    pub(crate) fn suspend_if_doubted(&mut self, actions: &mut Vec<Action>) {
        // A crashed primary keeps its role until it has started as a standby, and nothing would resume that server.
        let starts_standby = matches!(
            self.job.as_ref().map(|it| &it.job),
            Some(
                Job::Start { .. }
                    | Job::Restart {
                        upstream: Some(_),
                        ..
                    }
            )
        );
        // If this agent dies, only the fence ends the suspension.
        if self.memory.seal.is_doubted
            && !starts_standby
            && self.memory.fence == FenceState::Armed
            && let Process::Running(postmaster) = self.server.process
            && self.memory.seal.suspended.replace(postmaster) != Some(postmaster)
        {
            actions.push(Action::Suspend(postmaster));
        }
    }

    /// Puts a leader in doubt that finds its lock taken over. Its stop needs an observation first, which a slow server delays.
    pub(crate) fn note_takeover(&mut self, cluster: &Cluster) {
        let successor = cluster.leader_name();
        self.memory.seal.is_doubted |= self.lease != Lease::None
            && self.memory.role.accepts_writes()
            && !self.global.pause
            && successor.is_some_and(|it| cluster.sync.has_leader(it));
    }

    /// Records that this primary may have been deposed, or that it still leads. A primary that was deposed stays in doubt until its
    /// demotion.
    pub(crate) fn note_doubt(
        &mut self,
        is_doubted: bool,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let has_successor = |view| Doubt::has_successor(&self.local.name, view);
        if !is_doubted && self.view.as_ref().is_some_and(has_successor) {
            return;
        }
        if !is_doubted {
            actions.push(Action::Resume);
            self.memory.seal.suspended = None;
            // The last observation may be that of the suspended server.
            self.passes.rerun_requested = true;
        }
        if !self.memory.role.accepts_writes() {
            return;
        }
        self.memory.seal.is_doubted = is_doubted;
        let (level, text) = match is_doubted {
            true => (
                LogLevel::Warning,
                "neither the standbys nor the store respond, so another member may have taken over: \
                 the health checks of a leader fail until that is ruled out. Check the network of this host",
            ),
            false if self.may_have_address(now) && self.memory.shutdown.is_none() => (
                LogLevel::Info,
                "no member has taken over: the health checks of a leader pass again",
            ),
            false => return,
        };
        actions.push(Action::Log(level, text.into()));
        self.record(JournalKind::Event, text.into(), now, wall, actions);
    }
}
