//! Commits, and the standbys that they wait for.

use std::time::Duration;

use super::{
    EMPTY_COMMIT_RECORD, IMPATIENT, Level, PANIC_DELAY, STATUS_INTERVAL, UNINTERRUPTIBLE, Waiting,
};
use crate::synchronous::Names;
use crate::world::{NodeId, World};

impl World {
    /// Starts a client's commit. The result is reported to [`crate::clients`].
    pub(crate) fn commit(&mut self, node: NodeId, bytes: u64, level: Level) {
        let Some(position) = self.append(node, bytes) else {
            return;
        };
        let Some(running) = self.servers[node].running.as_mut() else {
            return;
        };
        if level == Level::Off {
            return self.acknowledged(node, position, level);
        }
        running.waiting.push(Waiting {
            position,
            level,
            remote: None,
        });
        if self.plan.impatient_clients && self.chance(IMPATIENT) {
            let timeout = self.millis(100, 15_000);
            let terminated = self.chance(300);
            self.server_after(node, timeout, move |world| {
                world.interrupt_commit(node, position, terminated)
            });
        }
    }

    /// Cancels a commit or terminates its backend. Only the wait for standbys is interruptible, so the transaction is committed locally and
    /// becomes visible (`SyncRepWaitForLSN`).
    pub(crate) fn interrupt_commit(&mut self, node: NodeId, position: u64, terminated: bool) {
        let Some(running) = self.servers[node].running.as_mut() else {
            return;
        };
        let waiting = &mut running.waiting;
        let Some(index) = waiting.iter().position(|one| one.position == position) else {
            return;
        };
        match waiting[index].remote {
            Some(true) => {
                waiting.remove(index);
                self.interrupted(node, position, terminated);
            }
            _ => self.server_after(node, UNINTERRUPTIBLE, move |world| {
                world.interrupt_commit(node, position, terminated)
            }),
        }
    }

    /// `Server::write_empty_commit`.
    pub(crate) fn write_empty_commit(&mut self, node: NodeId) {
        if self.servers[node].writable() {
            self.append(node, EMPTY_COMMIT_RECORD);
        }
    }

    /// Writes WAL and has it flushed soon.
    pub(super) fn append(&mut self, node: NodeId, bytes: u64) -> Option<u64> {
        let server = &mut self.servers[node];
        let full = !server.has_space();
        let running = server.running.as_mut().filter(|running| running.primary)?;
        running.inserted += bytes;
        let position = running.inserted;
        if full {
            self.server_after(node, PANIC_DELAY, move |world| {
                world.crash_restart(node, "PANIC: no space left")
            });
            return None;
        }
        if !running.flushing {
            running.flushing = true;
            let delay = self.fsync(node);
            self.server_after(node, delay, move |world| world.flushed(node));
        }
        Some(position)
    }

    fn flushed(&mut self, node: NodeId) {
        if self.servers[node].full > 0 {
            return self.kill_server(node, "PANIC: no space left");
        }
        if self.servers[node].wal_full > 0 {
            return self.crash_restart(node, "PANIC: no space left");
        }
        let server = &mut self.servers[node];
        let Some(running) = server.running.as_mut() else {
            return;
        };
        running.flushing = false;
        server.disk.flushed = running.inserted.max(server.disk.flushed);
        self.release(node);
        self.pump(node);
    }

    /// Acknowledges the commits that are flushed locally and on the required standbys.
    pub(super) fn release(&mut self, node: NodeId) {
        let server = &mut self.servers[node];
        let flushed = server.disk.flushed;
        let Some(running) = server.running.as_mut() else {
            return;
        };
        let confirmed = Names::parse(&running.sender_names).released(
            running
                .senders
                .iter()
                .map(|(standby, sender)| (World::name(*standby), sender.flushed)),
        );
        let waits = running.commits_wait;
        for waiting in running
            .waiting
            .iter_mut()
            .filter(|waiting| waiting.position <= flushed)
        {
            waiting
                .remote
                .get_or_insert(waiting.level == Level::On && waits);
        }
        let is_done = |waiting: &Waiting| match waiting.remote {
            None => false,
            Some(false) => true,
            Some(true) => confirmed.is_some_and(|confirmed| waiting.position <= confirmed),
        };
        let done: Vec<Waiting> = running
            .waiting
            .iter()
            .filter(|waiting| is_done(waiting))
            .cloned()
            .collect();
        running.waiting.retain(|waiting| !is_done(waiting));
        for waiting in done {
            self.acknowledged(node, waiting.position, waiting.level);
        }
    }

    /// Reloads the configuration. Sessions, walsenders, and the checkpointer see it after separate delays.
    pub(crate) fn reload(&mut self, node: NodeId) {
        if self.servers[node].running.is_none() {
            return;
        }
        let (sessions, senders) = (self.millis(5, 60), self.millis(5, 400));
        // The checkpointer is busy with fsync at times.
        let checkpointer = if self.chance(20) {
            self.is_single_fault = false;
            self.stalled_at = self.now();
            self.millis(100, 8_000)
        } else {
            self.millis(1, 30)
        };
        self.server_after(node, sessions, move |world| {
            let server = &mut world.servers[node];
            if let Some(running) = server.running.as_mut() {
                running.session_names.clone_from(&server.disk.names);
            }
        });
        self.server_after(node, checkpointer, move |world| {
            let server = &mut world.servers[node];
            if let Some(running) = server.running.as_mut() {
                running.commits_wait = !server.disk.names.is_empty();
                if !running.commits_wait {
                    // SyncRepUpdateSyncStandbysDefined wakes all waiting backends.
                    running
                        .waiting
                        .iter_mut()
                        .for_each(|waiting| waiting.remote = waiting.remote.and(Some(false)));
                }
            }
            world.release(node);
        });
        self.server_after(node, senders, move |world| {
            let server = &mut world.servers[node];
            if let Some(running) = server.running.as_mut() {
                running.sender_names.clone_from(&server.disk.names);
            }
            world.expect_replies(node);
        });
    }

    /// Schedules the next reply of each standby. Only then does its walsender react to new names or to the exit of another walsender.
    pub(super) fn expect_replies(&mut self, node: NodeId) {
        let Some(running) = &self.servers[node].running else {
            return;
        };
        let senders = running.senders.iter();
        let senders: Vec<(NodeId, u64)> = senders
            .map(|(standby, sender)| (*standby, sender.connection))
            .collect();
        for (standby, connection) in senders {
            let delay = self.below(STATUS_INTERVAL.as_millis() as usize) as u64;
            self.after(Duration::from_millis(delay), move |world| {
                world.replied(node, standby, connection);
            });
        }
    }

    fn replied(&mut self, node: NodeId, standby: NodeId, connection: u64) {
        if !self.is_connected(standby, node, connection) {
            return;
        }
        let passes = self.network.connects(node, standby);
        if passes && self.servers[node].hung == 0 && self.servers[standby].hung == 0 {
            return self.release(node);
        }
        self.after(STATUS_INTERVAL, move |world| {
            world.replied(node, standby, connection);
        });
    }

    /// Returns whether sessions show the configured names and, unless those are empty, commits use them.
    pub(crate) fn names_in_force(&self, node: NodeId) -> bool {
        let server = &self.servers[node];
        server.running.as_ref().is_some_and(|running| {
            running.session_names == server.disk.names
                && (server.disk.names.is_empty()
                    || running.commits_wait && running.sender_names == server.disk.names)
        })
    }
}
