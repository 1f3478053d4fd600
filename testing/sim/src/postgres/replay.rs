//! Slow replay. A standby with a backlog confirms WAL at once, but completes no promotion and opens no new stream.

use std::time::Duration;

use crate::world::{Instant, NodeId, World};

/// Time in which a slow standby replays one byte.
const TIME_PER_BYTE: Duration = Duration::from_micros(1);

#[derive(Debug, Default)]
pub(crate) struct SlowReplay {
    pub(crate) faults: u32,
    /// When all received WAL will be replayed.
    ends_at: Instant,
    /// When the backlog last grew by more than a second at once.
    pub(crate) grew_at: Instant,
    /// The postmaster that has the backlog.
    life: u64,
}

impl World {
    /// Writes one large record if the node is a primary.
    pub(crate) fn write_bulk(&mut self, node: NodeId, megabytes: u64) {
        if self.servers[node].writable() {
            self.append(node, megabytes << 20);
        }
    }

    /// A standby is about to flush WAL up to `end`.
    pub(super) fn add_backlog(&mut self, node: NodeId, end: u64) {
        let (now, left, life) = (self.now(), self.replay_time(node), self.life(node));
        let server = &mut self.servers[node];
        let bytes = end.saturating_sub(server.disk.flushed) * u64::from(server.replay.faults > 0);
        let added = TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        (server.replay.ends_at, server.replay.life) = (now + left + added, life);
        if added > Duration::from_secs(1) {
            server.replay.grew_at = now;
        }
    }

    pub(crate) fn replay_time(&self, node: NodeId) -> Duration {
        let replay = &self.servers[node].replay;
        match replay.faults > 0 && replay.life == self.life(node) {
            true => replay.ends_at.saturating_sub(self.now()),
            false => Duration::ZERO,
        }
    }

    pub(super) fn backlog(&self, node: NodeId) -> u64 {
        self.replay_time(node).div_duration_f64(TIME_PER_BYTE) as u64
    }
}
