//! Walsenders and walreceivers.

use std::time::Duration;

use primacy_model::{Lsn, StandbyConnection};

use super::{Phase, RETRIEVE_RETRY, Receiver, STREAM_TIMEOUT, Sender};
use crate::invariants::{self, Invariant};
use crate::world::{NodeId, World};

impl World {
    /// Changes the upstream with a reload.
    pub(crate) fn follow(&mut self, node: NodeId, upstream: Option<NodeId>) {
        let server = &mut self.servers[node];
        if server.disk.upstream == upstream && server.streams_from() == upstream {
            return;
        }
        server.disk.upstream = upstream;
        if let Some(running) = server.running.as_mut() {
            let receiver = running.receiver.take();
            if let Some(Receiver {
                from, connection, ..
            }) = receiver
            {
                self.sender_lost(from, node, connection);
            }
        }
        self.connect(node);
    }

    /// The stream ends and no other one begins. A confirmation that is on its way still arrives.
    pub(crate) fn refuse_wal(&mut self, node: NodeId) {
        let server = &mut self.servers[node];
        server.disk.upstream = None;
        let Some(running) = server.running.as_mut() else {
            return;
        };
        running.connection += 1;
        if let Some(Receiver {
            from, connection, ..
        }) = running.receiver.take()
        {
            let delay = self.delay_between(node, from);
            self.after(delay, move |world| {
                world.sender_lost(from, node, connection)
            });
        }
    }

    pub(crate) fn reject_stream(&mut self, node: NodeId, begins: bool) {
        let server = &mut self.servers[node];
        crate::faults::count_fault(&mut server.stream_rejections, begins);
        if begins && let Some(receiver) = server.running.as_mut().and_then(|it| it.receiver.take())
        {
            self.sender_lost(receiver.from, node, receiver.connection);
            self.connect(node);
        }
    }

    pub(crate) fn has_standby_signal(&self, node: NodeId) -> bool {
        self.servers[node].disk.standby_signal
    }

    /// The walreceiver tries to connect, and again later if it cannot.
    pub(crate) fn connect(&mut self, node: NodeId) {
        let server = &mut self.servers[node];
        let upstream = server.disk.upstream;
        let Some(running) = server.running.as_mut() else {
            return;
        };
        if running.primary
            || running.promoting
            || running.replayed.is_some()
            || running.phase != Phase::Ready
            || running.receiver.is_some()
        {
            return;
        }
        running.connection += 1;
        let connection = running.connection;
        let Some(upstream) = upstream else { return };
        let Some(opening) = self.connection_delay(node, upstream) else {
            return self.connect_later(node, connection);
        };
        let delay = opening + self.round_trip(node, upstream);
        self.server_after(node, delay, move |world| {
            world.connected(node, upstream, connection)
        });
    }

    fn connect_later(&mut self, node: NodeId, connection: u64) {
        self.server_after(node, RETRIEVE_RETRY, move |world| {
            let running = world.servers[node].running.as_ref();
            if running.is_some_and(|running| running.connection == connection) {
                world.connect(node);
            }
        });
    }

    fn connected(&mut self, node: NodeId, upstream: NodeId, connection: u64) {
        let Some(running) = &self.servers[node].running else {
            return;
        };
        if running.connection != connection
            || running.receiver.is_some()
            || running.phase != Phase::Ready
        {
            return;
        }
        if self.backlog(node) > 0 {
            let delay = self.replay_time(node).min(RETRIEVE_RETRY);
            return self.server_after(node, delay, move |world| {
                world.connected(node, upstream, connection)
            });
        }
        let reached = self.servers[node].stream_rejections == 0
            && self.network.connects(node, upstream)
            && self.servers[upstream].answers();
        let (mine, theirs) = (&self.servers[node].disk, &self.servers[upstream].disk);
        let fits = self
            .history
            .can_continue((mine.branch, mine.flushed), (theirs.branch, theirs.flushed));
        // PostgreSQL refuses a server of another major version by its system identifier.
        let same_number = mine.major() == theirs.major()
            && self.history.timeline(mine.branch) == self.history.timeline(theirs.branch);
        // Only an agent that knows the leader can prevent this. Without one, PostgreSQL receives incompatible records and reports errors.
        if reached && !fits && same_number && mine.flushed <= theirs.flushed {
            // Data with a history of its own gets no upstream before a comparison, whatever happens to its agent.
            let has_only_followed = !mine.former_primary && !mine.diverged;
            if has_only_followed && let Some(why) = self.why_unattended(node, upstream) {
                self.excused(Invariant::UsableData, why);
                return self.connect_later(node, connection);
            }
            if has_only_followed && self.reverts.repeats_timeline == Some(upstream) {
                self.excused_as(invariants::rare::TIMELINE_CREATED_AGAIN);
                return self.connect_later(node, connection);
            }
            // PostgreSQL sees the same timeline number and a valid position, so it would stream incompatible WAL.
            let text = format!(
                "{} streams from {}, whose timeline only has the same number",
                Self::name(node),
                Self::name(upstream)
            );
            return self.violate(Invariant::UsableData, text);
        }
        let possible = reached && fits && mine.identifier == theirs.identifier;
        if !possible {
            return self.connect_later(node, connection);
        }
        let branch = self.servers[upstream].disk.branch;
        if self.servers[node].disk.branch != branch {
            self.servers[node].disk.branch = branch;
            self.end_timeline(node);
        }
        let last_message = self.now();
        let mine = &mut self.servers[node];
        let start = mine.disk.flushed;
        mine.disk.is_reverted = false;
        if let Some(running) = mine.running.as_mut() {
            running.receiver = Some(Receiver {
                from: upstream,
                connection,
                last_message,
            });
        }
        if let Some(running) = self.servers[upstream].running.as_mut() {
            running.senders.insert(
                node,
                Sender {
                    connection,
                    sent: start,
                    flushed: start,
                },
            );
        }
        self.trace(
            |_| {
                format!(
                    "{} streams from {} at {start:X}",
                    Self::name(node),
                    Self::name(upstream)
                )
            },
            [6, node as u64, upstream as u64],
        );
        self.pump(upstream);
        self.release(upstream);
    }

    /// Sends what is flushed to every standby that does not have it yet.
    pub(crate) fn pump(&mut self, node: NodeId) {
        if self.servers[node].hung > 0 {
            return;
        }
        let end = self.servers[node].disk.flushed;
        let Some(running) = self.servers[node].running.as_ref() else {
            return;
        };
        let behind: Vec<(NodeId, u64)> = running
            .senders
            .iter()
            .filter(|(_, sender)| sender.sent < end)
            .map(|(standby, sender)| (*standby, sender.connection))
            .collect();
        for (standby, connection) in behind {
            if !self.network.connects(node, standby) {
                continue;
            }
            if let Some(sender) = self.servers[node]
                .running
                .as_mut()
                .and_then(|running| running.senders.get_mut(&standby))
            {
                sender.sent = end;
            }
            let delay = self.delay_between(node, standby);
            self.after(delay, move |world| {
                world.received(standby, node, connection, end)
            });
        }
    }

    pub(super) fn is_connected(&self, node: NodeId, upstream: NodeId, connection: u64) -> bool {
        let receiver = self.servers[node]
            .running
            .as_ref()
            .and_then(|running| running.receiver.as_ref());
        receiver
            .is_some_and(|receiver| receiver.from == upstream && receiver.connection == connection)
    }

    fn received(&mut self, node: NodeId, upstream: NodeId, connection: u64, end: u64) {
        if !self.is_connected(node, upstream, connection) {
            return;
        }
        let now = self.now();
        let server = &mut self.servers[node];
        if server.hung == 0
            && let Some(receiver) = server.running.as_mut().and_then(|it| it.receiver.as_mut())
        {
            receiver.last_message = now;
            invariants::false_alarm::wal_arrives(self, node, upstream);
        }
        let delay = self.fsync(node);
        self.server_after(node, delay, move |world| {
            if world.servers[node].full > 0 {
                return world.kill_server(node, "standby: no space left");
            }
            if world.servers[node].wal_full > 0 {
                return world.crash_restart(node, "walreceiver: PANIC, no space left");
            }
            if !world.is_connected(node, upstream, connection) {
                return;
            }
            invariants::sealed::received(world, node, upstream);
            world.add_backlog(node, end);
            let disk = &mut world.servers[node].disk;
            disk.flushed = disk.flushed.max(end);
            invariants::false_alarm::flushed(world, node);
            world.pump(node);
            let delay = world.delay_between(node, upstream);
            world.after(delay, move |world| {
                world.confirmed(upstream, node, connection, end)
            });
        });
    }

    fn confirmed(&mut self, node: NodeId, standby: NodeId, connection: u64, end: u64) {
        if !self.network.connects(node, standby) || self.servers[node].hung > 0 {
            // TCP retransmits the confirmation when the link is back.
            return self.after(Duration::from_secs(1), move |world| {
                if world.is_connected(standby, node, connection) {
                    world.confirmed(node, standby, connection, end);
                }
            });
        }
        let Some(running) = self.servers[node].running.as_mut() else {
            return;
        };
        let Some(sender) = running.senders.get_mut(&standby) else {
            return;
        };
        if sender.connection != connection {
            return;
        }
        sender.flushed = sender.flushed.max(end);
        self.release(node);
        self.end_if_sent(node);
    }

    /// Returns the rows of `pg_stat_replication`. The process id is the number of the standby.
    pub(crate) fn standby_connections(&self, node: NodeId) -> Vec<StandbyConnection> {
        let server = &self.servers[node];
        let Some(running) = &server.running else {
            return Vec::new();
        };
        let connection = |(standby, sender): (&NodeId, &Sender)| {
            let name = World::name(*standby);
            StandbyConnection {
                pid: *standby as i32,
                has_unconfirmed_wal: sender.flushed < server.disk.flushed,
                holds_up_commits: running.sender_names.contains(&name)
                    && sender.flushed < server.disk.flushed,
                application_name: name,
                flushed: Lsn(sender.flushed),
                last_message: sender.connection.to_string(),
            }
        };
        running.senders.iter().map(connection).collect()
    }

    /// `pg_terminate_backend` of a walsender, unless its standby has confirmed more.
    pub(crate) fn end_standby_connection(&mut self, node: NodeId, connection: &StandbyConnection) {
        let standby = connection.pid as NodeId;
        let running = self.servers[node].running.as_ref();
        if let Some(sender) = running.and_then(|running| running.senders.get(&standby))
            && sender.flushed == connection.flushed.0
        {
            self.sender_lost(node, standby, sender.connection);
            let delay = match self.network.connects(node, standby) {
                true => self.delay_between(node, standby),
                false => STREAM_TIMEOUT,
            };
            self.server_after(standby, delay, move |world| {
                world.receiver_lost(standby, node)
            });
        }
    }

    /// The walsender notices that its standby is gone.
    pub(super) fn sender_lost(&mut self, node: NodeId, standby: NodeId, connection: u64) {
        if let Some(running) = self.servers[node].running.as_mut()
            && running
                .senders
                .get(&standby)
                .is_some_and(|sender| sender.connection == connection)
        {
            running.senders.remove(&standby);
            self.expect_replies(node);
            self.end_if_sent(node);
        }
    }

    /// The walreceiver notices that its upstream is gone.
    pub(super) fn receiver_lost(&mut self, node: NodeId, upstream: NodeId) {
        let Some(running) = self.servers[node].running.as_mut() else {
            return;
        };
        let connection = match &running.receiver {
            Some(receiver) if receiver.from == upstream => receiver.connection,
            _ => return,
        };
        // Another postmaster of the same node may have taken the connection up since.
        let alive = self.servers[upstream]
            .running
            .as_ref()
            .and_then(|running| running.senders.get(&node))
            .is_some_and(|sender| sender.connection == connection);
        if !alive && let Some(running) = self.servers[node].running.as_mut() {
            running.receiver = None;
            self.connect(node);
        }
    }

    /// A link was cut: connections over it end after their timeout if it is still cut then.
    pub(crate) fn link_cut(&mut self, one: NodeId, other: NodeId) {
        for (node, upstream) in [(one, other), (other, one)] {
            let receiver = self.servers[node]
                .running
                .as_ref()
                .and_then(|running| running.receiver.as_ref());
            let Some(connection) = receiver
                .filter(|receiver| receiver.from == upstream)
                .map(|receiver| receiver.connection)
            else {
                continue;
            };
            self.after(STREAM_TIMEOUT, move |world| {
                if world.network.connects(node, upstream)
                    || !world.is_connected(node, upstream, connection)
                {
                    return;
                }
                world.sender_lost(upstream, node, connection);
                world.receiver_lost(node, upstream);
            });
        }
    }

    /// Sends all pending WAL after links were restored.
    pub(crate) fn pump_all(&mut self) {
        for node in 0..self.servers.len() {
            self.pump(node);
        }
    }
}
