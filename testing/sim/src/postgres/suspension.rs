//! The suspension of a primary in doubt (`process/suspension.rs` of the `postgres` crate). It is a hang that the probes ignore.

use primacy_model::PostmasterIdentity;

use super::Phase;
use crate::world::{NodeId, World};

impl World {
    pub(crate) fn suspend_server(&mut self, node: NodeId, identity: PostmasterIdentity) {
        let now = self.now();
        let server = &mut self.servers[node];
        let running = server.running.as_ref();
        if running.is_some_and(|it| it.identity == identity && it.phase != Phase::Stopping)
            && !std::mem::replace(&mut server.is_suspended, true)
        {
            server.hang(true, now);
            self.report.suspensions += 1;
            self.trace(
                |_| format!("{} server is suspended", Self::name(node)),
                [8, node as u64, 1],
            );
        }
    }

    pub(crate) fn resume_server(&mut self, node: NodeId) {
        if self.end_suspension(node) {
            self.unstall(node);
        }
    }

    /// Resumes a suspended server for its stop, without an answer to any request that has waited. Returns whether it was suspended.
    pub(super) fn end_suspension_for_stop(&mut self, node: NodeId) -> bool {
        let was_suspended = self.end_suspension(node);
        if was_suspended && let Some(running) = &mut self.servers[node].running {
            self.clients.unknown += std::mem::take(&mut running.waiting).len() as u64;
            self.end_timeline(node);
        }
        was_suspended
    }

    /// Returns whether the server was suspended.
    pub(super) fn end_suspension(&mut self, node: NodeId) -> bool {
        let now = self.now();
        let server = &mut self.servers[node];
        if !std::mem::take(&mut server.is_suspended) {
            return false;
        }
        server.hung_since = None;
        server.hang(false, now);
        self.trace(
            |_| format!("{} server is no longer suspended", Self::name(node)),
            [8, node as u64, 0],
        );
        true
    }
}
