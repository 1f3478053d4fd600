//! Starts, stops, crashes, and promotions.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{ControlState, Lsn, PostmasterIdentity};

use super::{
    CHECKPOINT_RECORD, Disk, FIRST_POSITION, Phase, Receiver, Running, STILL_RECOVERING,
    STREAM_TIMEOUT, Shutdown,
};
use crate::invariants;
use crate::world::{Happening, NodeId, World};

impl World {
    /// initdb.
    pub(crate) fn init_database(&mut self, node: NodeId) {
        let branch = self.history.found();
        self.servers[node].disk = Disk {
            valid: true,
            identifier: Disk::identifier_of(branch),
            branch,
            flushed: FIRST_POSITION,
            state: Some(ControlState::ShutDown),
            checkpoint: FIRST_POSITION - CHECKPOINT_RECORD,
            checkpoint_timeline: 1,
            ..Disk::default()
        };
    }

    /// A copy of another server's data, consistent as of now.
    pub(crate) fn copy_database(&mut self, node: NodeId, source: NodeId) {
        let from = &self.servers[source].disk;
        let disk = Disk {
            valid: true,
            identifier: from.identifier,
            upgrades: from.upgrades,
            branch: from.branch,
            flushed: from.flushed,
            state: Some(ControlState::InArchiveRecovery),
            min_recovery: from.flushed,
            checkpoint: from.checkpoint,
            checkpoint_timeline: from.checkpoint_timeline,
            standby_signal: true,
            unfinished: self.servers[node].disk.unfinished,
            diverged: from.diverged,
            newer_copy: from.newer_copy,
            is_reverted: false,
            former_primary: from.former_primary,
            half_rewound: false,
            upstream: None,
            names: String::new(),
        };
        self.servers[node].disk = disk;
    }

    /// The data directory is deleted.
    pub(crate) fn wipe(&mut self, node: NodeId) {
        let unfinished = self.servers[node].disk.unfinished;
        self.servers[node].disk = Disk {
            unfinished,
            ..Disk::default()
        };
    }

    /// Starts the postmaster: into recovery with an upstream, or as a primary.
    pub(crate) fn start_server(&mut self, node: NodeId, standby: Option<Option<NodeId>>) {
        let server = &self.servers[node];
        if server.running.is_some() || !server.disk.valid || server.unreadable > 0 {
            return;
        }
        invariants::last_copy::used(self, node, "started");
        invariants::one_version::starts(self, node);
        let (now, recovery) = (self.now(), self.millis(200, 3_000));
        self.nodes[node]
            .replaced_in_pause
            .take_if(|_| standby.is_some());
        let server = &mut self.servers[node];
        match standby {
            Some(upstream) => {
                server.disk.standby_signal = true;
                server.disk.upstream = upstream;
                server.disk.former_primary |=
                    server.disk.state.is_some_and(ControlState::is_a_primarys);
            }
            None => server.disk.standby_signal = false,
        }
        server.next_pid += 1;
        server.lives += 1;
        let identity = PostmasterIdentity {
            pid: server.next_pid,
            start_ticks: u64::try_from(now.as_millis()).unwrap_or(0),
        };
        server.running = Some(Running {
            identity,
            life: server.lives,
            since: now,
            phase: Phase::Starting,
            primary: false,
            promoting: false,
            replayed: None,
            inserted: server.disk.flushed,
            flushing: false,
            session_names: server.disk.names.clone(),
            sender_names: server.disk.names.clone(),
            commits_wait: !server.disk.names.is_empty(),
            waiting: Vec::new(),
            senders: BTreeMap::new(),
            receiver: None,
            // The timeout of an earlier postmaster's connection must not end one of these.
            connection: server.lives << 32,
            shutdown: None,
        });
        self.trace(
            |_| format!("{} server starts, standby {standby:?}", Self::name(node)),
            [1, node as u64, 0],
        );
        // Connections to the postmaster before it are reset as soon as something is sent on them.
        for other in (0..self.servers.len()).filter(|other| *other != node) {
            let delay = self.millis(0, 10_000);
            self.after(delay, move |world| {
                if world.network.connects(other, node) {
                    world.receiver_lost(other, node);
                }
            });
        }
        self.server_after(node, recovery, move |world| world.server_ready(node));
    }

    /// Runs `what` after `delay` if the server still runs. A hung server runs it when it resumes.
    pub(super) fn server_after(
        &mut self,
        node: NodeId,
        delay: Duration,
        what: impl FnOnce(&mut World) + 'static,
    ) {
        let life = self.life(node);
        self.after(delay, move |world| {
            if world.life(node) != life {
                return;
            }
            if world.servers[node].hung > 0 {
                world.nodes[node].stalled.push((life, Box::new(what)));
                return;
            }
            what(world);
        });
    }

    /// Runs the events that were deferred while the server hung, unless it still hangs.
    pub(crate) fn unstall(&mut self, node: NodeId) {
        if self.servers[node].hung > 0 {
            return;
        }
        for (life, what) in std::mem::take(&mut self.nodes[node].stalled) {
            if self.life(node) == life {
                what(self);
            }
        }
        self.pump(node);
    }

    fn server_ready(&mut self, node: NodeId) {
        if self.servers[node].slow_start > 0 {
            return self.server_after(node, STILL_RECOVERING, move |world| {
                world.server_ready(node)
            });
        }
        let server = &mut self.servers[node];
        // A primary's recovery ends with a checkpoint. A standby writes when it receives something.
        let no_wal = server.wal_full > 0 && !server.disk.standby_signal;
        if server.full > 0 || no_wal {
            return self.kill_server(node, "no space at the start");
        }
        let Some(running) = server.running.as_mut() else {
            return;
        };
        if running.phase != Phase::Starting {
            return;
        }
        running.phase = Phase::Ready;
        if server.disk.standby_signal {
            let disk = &mut server.disk;
            if !disk.was_standby() {
                disk.min_recovery = disk.flushed;
            }
            disk.state = Some(ControlState::InArchiveRecovery);
            running.replayed = (server.replay_stalled_at)
                .filter(|(branch, position)| *branch == disk.branch && *position < disk.flushed)
                .map(|(_, position)| position);
            self.connect(node);
        } else {
            running.primary = true;
            server.disk.state = Some(ControlState::InProduction);
            server.disk.checkpoint_timeline = self.history.timeline(server.disk.branch).0;
            self.leave_lost_wal(node);
            self.became_primary(node);
        }
    }

    /// A server is about to write WAL without a promotion. If its disk has returned, other WAL exists at that position.
    fn leave_lost_wal(&mut self, node: NodeId) {
        let disk = &mut self.servers[node].disk;
        if std::mem::take(&mut disk.is_reverted) {
            disk.branch = self.history.overwrite(disk.branch, disk.flushed);
        }
    }

    /// Stalls or resumes replay.
    pub(crate) fn stall_replay(&mut self, node: NodeId, begins: bool) {
        let server = &mut self.servers[node];
        server.replay_stalled_at = begins.then_some((server.disk.branch, server.disk.flushed));
        if !begins
            && let Some(running) = &mut server.running
            && running.replayed.take().is_some()
        {
            self.connect(node);
        }
    }

    /// Simulates SIGKILL or a crash. Unflushed WAL is lost, and waiting clients get no response.
    pub(crate) fn kill_server(&mut self, node: NodeId, why: &'static str) {
        self.end_helper(node);
        self.end_suspension(node);
        let Some(running) = self.servers[node].running.take() else {
            return;
        };
        // A standby's last restartpoint may be old.
        let disk = &mut self.servers[node].disk;
        if disk.was_standby() && disk.flushed.is_multiple_of(3) {
            disk.min_recovery = disk.flushed;
        }
        self.trace(
            |_| format!("{} server dies: {why}", Self::name(node)),
            [2, node as u64, 0],
        );
        self.clients.unknown += running.waiting.len() as u64;
        let silently = why == "machine";
        self.hang_up(&running, node, silently);
        self.postmaster_gone(node, running.identity.pid);
    }

    /// Simulates `restart_after_crash`: the postmaster terminates all other processes and recovers. Commits that were waiting for standbys
    /// become visible.
    pub(crate) fn crash_restart(&mut self, node: NodeId, why: &'static str) {
        let recovery = self.millis(200, 3_000);
        let server = &mut self.servers[node];
        let Some(running) = &mut server.running else {
            return;
        };
        if running.phase != Phase::Ready || running.promoting {
            // A crash of the startup process or during a shutdown ends the postmaster.
            return self.kill_server(node, why);
        }
        server.lives += 1;
        let restarted = Running {
            identity: running.identity,
            life: server.lives,
            since: running.since,
            phase: Phase::Starting,
            primary: false,
            promoting: false,
            replayed: None,
            inserted: server.disk.flushed,
            flushing: false,
            session_names: server.disk.names.clone(),
            sender_names: server.disk.names.clone(),
            commits_wait: !server.disk.names.is_empty(),
            waiting: Vec::new(),
            senders: BTreeMap::new(),
            receiver: None,
            connection: running.connection + 1,
            shutdown: None,
        };
        let before = std::mem::replace(running, restarted);
        self.clients.unknown += before.waiting.len() as u64;
        self.trace(
            |_| format!("{} server crashes and recovers: {why}", Self::name(node)),
            [7, node as u64, 0],
        );
        self.hang_up(&before, node, false);
        self.server_after(node, recovery, move |world| world.server_ready(node));
    }

    /// Closes the connections of a server that is gone. If its host was lost (`silently`), peers notice only after a timeout.
    fn hang_up(&mut self, running: &Running, node: NodeId, silently: bool) {
        for standby in running.senders.keys().copied().collect::<Vec<_>>() {
            let delay = if silently {
                STREAM_TIMEOUT
            } else {
                self.delay_between(node, standby)
            };
            self.after(delay, move |world| world.receiver_lost(standby, node));
        }
        if let Some(Receiver {
            from, connection, ..
        }) = running.receiver
        {
            let delay = if silently {
                STREAM_TIMEOUT
            } else {
                self.delay_between(node, from)
            };
            self.after(delay, move |world| {
                world.sender_lost(from, node, connection)
            });
        }
    }

    /// Starts a fast or immediate stop, without waiting for it.
    pub(crate) fn stop_server(&mut self, node: NodeId, fast: bool) {
        self.end_helper(node);
        if self.end_suspension_for_stop(node) {
            self.stop_server(node, fast);
            return self.unstall(node);
        }
        if self.servers[node].hung > 0 && self.servers[node].running.is_some() {
            // The signal stays pending until the server resumes.
            let stop: Happening = Box::new(move |world| world.stop_server(node, fast));
            let life = self.life(node);
            self.nodes[node].stalled.push((life, stop));
            return;
        }
        let Some(running) = self.servers[node].running.as_mut() else {
            return;
        };
        if !fast || running.phase == Phase::Starting {
            return self.kill_server(node, "immediate stop");
        }
        if running.phase == Phase::Stopping {
            return;
        }
        running.phase = Phase::Stopping;
        running.shutdown = Some(Shutdown { checkpoint: None });
        let waiting = std::mem::take(&mut running.waiting);
        self.clients.unknown += waiting.len() as u64;
        self.trace(
            |_| format!("{} server stops", Self::name(node)),
            [3, node as u64, 0],
        );
        let delay = self.millis(20, 400) + self.fsync(node);
        self.server_after(node, delay, move |world| world.shutdown_checkpoint(node));
    }

    fn shutdown_checkpoint(&mut self, node: NodeId) {
        if !self.servers[node].has_space() && self.servers[node].is_primary() {
            return self.kill_server(node, "no space for the shutdown checkpoint");
        }
        let timeline = self.history.timeline(self.servers[node].disk.branch).0;
        let server = &mut self.servers[node];
        let Some(running) = server.running.as_mut() else {
            return;
        };
        if running.primary {
            server.disk.checkpoint = running.inserted;
            running.inserted += CHECKPOINT_RECORD;
            server.disk.flushed = running.inserted;
            server.disk.state = Some(ControlState::ShutDown);
            let disk = &server.disk;
            self.history
                .note_shutdown_checkpoint(disk.branch, disk.checkpoint..disk.flushed);
        } else {
            server.disk.state = Some(ControlState::ShutDownInRecovery);
            server.disk.min_recovery = server.disk.flushed;
        }
        // A standby's shutdown makes a restartpoint.
        server.disk.checkpoint_timeline = timeline;
        let end = server.disk.flushed;
        running.shutdown = Some(Shutdown {
            checkpoint: Some(end),
        });
        self.pump(node);
        self.end_if_sent(node);
    }

    /// Ends each walsender whose standby has all WAL, and completes the fast shutdown after the last one.
    pub(super) fn end_if_sent(&mut self, node: NodeId) {
        let Some(running) = &mut self.servers[node].running else {
            return;
        };
        let Some(Shutdown {
            checkpoint: Some(end),
        }) = running.shutdown
        else {
            return;
        };
        let done = running
            .senders
            .extract_if(.., |_, sender| sender.flushed >= end);
        for standby in done.map(|(standby, _)| standby).collect::<Vec<_>>() {
            let delay = self.delay_between(node, standby);
            self.after(delay, move |world| world.receiver_lost(standby, node));
        }
        let server = &mut self.servers[node];
        if let Some(running) = server.running.take_if(|running| running.senders.is_empty()) {
            self.trace(
                |_| format!("{} server has stopped", Self::name(node)),
                [4, node as u64, end],
            );
            self.hang_up(&running, node, false);
            self.postmaster_gone(node, running.identity.pid);
        }
    }

    /// Returns the start of the shutdown checkpoint record once it is written, even if the server is still sending WAL.
    pub(crate) fn shutdown_position(&self, node: NodeId) -> Option<Lsn> {
        let server = &self.servers[node];
        let written = match &server.running {
            Some(running) => running.shutdown.as_ref()?.checkpoint.is_some(),
            None => server.disk.state == Some(ControlState::ShutDown),
        };
        written.then_some(Lsn(server.disk.checkpoint))
    }

    /// `pg_ctl promote`.
    pub(crate) fn promote(&mut self, node: NodeId) {
        let Some(running) = self.servers[node].running.as_mut() else {
            return;
        };
        if running.primary || running.promoting || running.phase != Phase::Ready {
            return;
        }
        running.promoting = true;
        let receiver = running.receiver.take();
        running.connection += 1;
        if let Some(Receiver {
            from, connection, ..
        }) = receiver
        {
            self.sender_lost(from, node, connection);
        }
        let is_quick = self.now() < self.quick_promotions_until;
        let delay = self.millis(50, if is_quick { 250 } else { 1_500 });
        self.server_after(node, delay, move |world| world.promoted(node));
    }

    fn promoted(&mut self, node: NodeId) {
        if self.servers[node].slow_start > 0 || self.backlog(node) > 0 {
            return self.server_after(node, STILL_RECOVERING, move |world| world.promoted(node));
        }
        if !self.servers[node].has_space() {
            return self.kill_server(node, "no space for the promotion");
        }
        let disk = &self.servers[node].disk;
        let (parent, at) = (disk.branch, disk.flushed);
        let branch = self.history.fork(parent, at);
        let server = &mut self.servers[node];
        let Some(running) = server.running.as_mut() else {
            return;
        };
        if running.phase != Phase::Ready {
            return;
        }
        running.primary = true;
        running.promoting = false;
        running.inserted = at;
        server.disk.branch = branch;
        server.disk.is_reverted = false;
        server.disk.standby_signal = false;
        server.disk.state = Some(ControlState::InProduction);
        self.end_timeline(node);
        self.report.promotions += 1;
        self.trace(
            |_| {
                format!(
                    "{} is promoted at {at:X}, branch {branch}",
                    Self::name(node)
                )
            },
            [5, node as u64, at],
        );
        self.became_primary(node);
        self.append(node, CHECKPOINT_RECORD);
    }

    /// Walsenders end a stream at the end of its timeline; the standbys ask for the next one.
    pub(super) fn end_timeline(&mut self, node: NodeId) {
        let Some(running) = self.servers[node].running.as_mut() else {
            return;
        };
        for standby in std::mem::take(&mut running.senders).into_keys() {
            let delay = self.delay_between(node, standby);
            self.after(delay, move |world| world.receiver_lost(standby, node));
        }
    }

    /// CHECKPOINT.
    pub(crate) fn checkpoint(&mut self, node: NodeId) {
        let timeline = self.history.timeline(self.servers[node].disk.branch).0;
        if self.servers[node].writable()
            && let Some(end) = self.append(node, CHECKPOINT_RECORD)
        {
            self.servers[node].disk.checkpoint = end - CHECKPOINT_RECORD;
            self.servers[node].disk.checkpoint_timeline = timeline;
        }
    }

    /// Replays the WAL in single-user mode and shuts down cleanly.
    pub(crate) fn recover_single_user(&mut self, node: NodeId) -> bool {
        invariants::last_copy::used(self, node, "recovered");
        let timeline = self.history.timeline(self.servers[node].disk.branch).0;
        let server = &self.servers[node];
        let possible = server.running.is_none() && server.disk.valid && server.is_changeable();
        if possible {
            self.leave_lost_wal(node);
            let disk = &mut self.servers[node].disk;
            disk.state = Some(ControlState::ShutDown);
            disk.checkpoint = disk.flushed;
            disk.checkpoint_timeline = timeline;
            disk.flushed += CHECKPOINT_RECORD;
            self.history
                .note_shutdown_checkpoint(disk.branch, disk.checkpoint..disk.flushed);
        }
        possible
    }
}
