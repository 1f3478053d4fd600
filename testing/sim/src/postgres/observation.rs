//! What an agent observes of a server, and comparisons of WAL.

use primacy_ha::{Comparison, JobReport};
use primacy_model::{
    ControlData, ControlState, DataDirectory, Lsn, Observation, Process, Readiness,
    SystemIdentifier, WalReceiver, WalSender, WalStatus,
};

use super::{PROBE_INTERVAL, Phase, Running};
use crate::history::Branch;
use crate::network::End;
use crate::synchronous::Names;
use crate::world::{NodeId, World};

impl World {
    /// Returns what an agent would observe.
    pub(crate) fn observe(&self, node: NodeId) -> Observation {
        let server = &self.servers[node];
        let disk = &server.disk;
        let mut seen = Observation {
            data_directory: match disk.valid {
                _ if server.unreadable > 0 => DataDirectory::Unreadable("Permission denied".into()),
                true if disk.half_rewound => {
                    DataDirectory::HalfRewound("pg_rewind did not complete".into())
                }
                true => DataDirectory::Valid,
                false => DataDirectory::Empty,
            },
            major_version: disk.valid.then_some(disk.major()),
            system_identifier: disk
                .valid
                .then(|| SystemIdentifier::parse(&disk.identifier.to_string()))
                .flatten(),
            recovery_signal: disk.standby_signal,
            unfinished_bootstrap: disk.unfinished,
            diverged: disk.diverged,
            newer_copy: disk.newer_copy,
            former_primary: disk.former_primary,
            watchdog_usable: self.plan.watchdog_margin.is_some(),
            ..Observation::default()
        };
        if let Some(running) = &server.running {
            seen.process = Process::Running(running.identity);
            seen.readiness = match running.phase {
                _ if server.hung > 0 => Readiness::NoAnswer,
                Phase::Ready => Readiness::Accepting,
                Phase::Starting | Phase::Stopping => Readiness::Rejecting,
            };
            let silent = server.hung_since.map(|since| self.now() - since);
            let noticed = silent.filter(|silent| *silent >= PROBE_INTERVAL && !server.is_suspended);
            seen.probes.connection = noticed;
            seen.probes.query = noticed.filter(|_| running.phase == Phase::Ready);
            if server.answers() {
                seen.promoting = running.promoting;
                seen.wal = Some(self.wal_status(node, running));
            }
        }
        if server.unreadable > 0 {
            seen = Observation {
                data_directory: seen.data_directory,
                process: seen.process,
                readiness: seen.readiness,
                system_identifier: seen.system_identifier.filter(|_| seen.wal.is_some()),
                wal: seen.wal,
                probes: seen.probes,
                watchdog_usable: seen.watchdog_usable,
                ..Observation::default()
            };
        } else if seen.wal.is_none() && disk.valid {
            let is_at_rest = server.running.is_none() && !disk.half_rewound;
            seen.wal_end =
                is_at_rest.then(|| (self.history.timeline(disk.branch), Lsn(disk.flushed)));
            let state = disk.state.unwrap_or(ControlState::Unknown);
            let known = disk.was_standby().then(|| {
                let position = disk.min_recovery;
                (position, self.history.branch_at(disk.branch, position))
            });
            if server.has_crashed_as_primary() {
                // The model's WAL is small. In half of the seeds, a recovery counts as long.
                seen.wal_to_recover = Some((self.plan.seed % 2) << 30);
            }
            seen.control = Some(ControlData {
                state,
                system_identifier: seen.system_identifier.clone(),
                checkpoint_lsn: Lsn(disk.checkpoint),
                checkpoint_timeline: Some(primacy_model::Timeline(disk.checkpoint_timeline)),
                min_recovery_lsn: Lsn(known.map_or(0, |(position, _)| position)),
                min_recovery_timeline: known.map(|(_, branch)| self.history.timeline(branch)),
                rewindable: true,
                has_minimal_wal: false,
            });
        }
        if let Some(files) = &server.upgrade {
            files.show(&mut seen);
        }
        seen
    }

    /// Returns the timeline of the end of the WAL. A standby that follows a later timeline reports it only when it has reached the fork.
    pub(crate) fn reported_timeline(&self, node: NodeId) -> primacy_model::Timeline {
        let disk = &self.servers[node].disk;
        let branch = self.history.branch_at(disk.branch, disk.flushed + 1);
        self.history.timeline(branch)
    }

    fn wal_status(&self, node: NodeId, running: &Running) -> WalStatus {
        let disk = &self.servers[node].disk;
        let timeline = self.reported_timeline(node);
        let mut wal = WalStatus {
            server_version: 150_000,
            postmaster_start_time_text: format!("{:?}", running.since),
            synchronous_commit: match self.plan.local_commits == Some(node) {
                true => "local".into(),
                false => "on".into(),
            },
            synchronous_standby_names: running.session_names.clone(),
            checkpoint_timeline: Some(primacy_model::Timeline(disk.checkpoint_timeline)),
            slots: Some(Vec::new()),
            ..WalStatus::default()
        };
        // A standby has no synchronous standbys.
        let names = Names::parse(if running.primary {
            &running.sender_names
        } else {
            ""
        });
        let states = names.states(running.senders.keys().map(|standby| World::name(*standby)));
        for (standby, sender) in &running.senders {
            let name = World::name(*standby);
            let lsn = Some(Lsn(sender.flushed));
            wal.senders.push(WalSender {
                // A standby that is only a moment behind still streams.
                state: "streaming".into(),
                sync_state: states.get(&name).copied().unwrap_or("async").into(),
                application_name: name,
                write_lsn: lsn,
                flush_lsn: lsn,
                replay_lsn: Some(Lsn(sender.flushed.saturating_sub(self.backlog(*standby)))),
                ..WalSender::default()
            });
        }
        if running.primary {
            wal.timeline = Some(timeline);
            wal.flush_lsn = Lsn(disk.flushed);
        } else {
            wal.replay_lsn = Lsn(running
                .replayed
                .unwrap_or(disk.flushed - self.backlog(node)));
            wal.receive_lsn = Lsn(running.replayed.map_or(disk.flushed, |_| 0));
            wal.is_replaying_local_wal = running.replayed.is_some();
            wal.replay_timeline = Some(timeline);
            wal.receiver = running.receiver.as_ref().map(|receiver| WalReceiver {
                status: "streaming".into(),
                timeline: Some(timeline),
                sender_host: Some(World::name(receiver.from)),
                sender_port: Some(5432),
                ..WalReceiver::default()
            });
        }
        wal
    }

    /// Compares the WAL with the leader's, using only the information that a real comparison has.
    pub(crate) fn diverged(&self, node: NodeId, leader: NodeId) -> Option<bool> {
        if !self.network.connects(node, leader) || !self.servers[leader].writable() {
            return None;
        }
        let (branch, position, standby) = self.local_position(node)?;
        let (mine, theirs) = (&self.servers[node].disk, &self.servers[leader].disk);
        let (local, primary) = (
            self.history.timeline(branch),
            self.history.timeline(theirs.branch),
        );
        if local > primary {
            return Some(true);
        }
        let lines = self.history.lines(theirs.branch);
        let left_at = |timeline| {
            lines
                .iter()
                .find(|line| line.0 == timeline)
                .map(|line| line.1)
        };
        if self
            .history
            .lines(branch)
            .iter()
            .any(|(timeline, at)| left_at(*timeline) != Some(*at))
        {
            return Some(true);
        }
        let ahead = match local == primary {
            true => position > theirs.flushed,
            false => left_at(local).is_none_or(|at| match standby {
                true => position > at,
                false => mine.flushed != at,
            }),
        };
        // Compare the contents, because different timelines can have the same number (`Server::has_same_wal`).
        Some(
            ahead
                || !self
                    .history
                    .contains(theirs.branch, theirs.flushed, branch, position),
        )
    }

    /// Models `Server::check_divergence`. A standby that accepts no connections is also compared by the end of its files, unless reading them
    /// takes too long.
    pub(crate) fn compare(&mut self, node: NodeId, leader: NodeId) -> JobReport {
        let found = match self.diverged(node, leader) {
            Some(true) => Comparison::Diverged,
            Some(false) => Comparison::Same,
            None => Comparison::Undecided,
        };
        if self.servers[node].has_crashed_as_primary() {
            let (mine, theirs) = (&self.servers[node].disk, &self.servers[leader].disk);
            let is_same = self.network.connects(node, leader)
                && self.servers[leader].writable()
                && self
                    .history
                    .contains(theirs.branch, theirs.flushed, mine.branch, mine.flushed);
            return match is_same {
                true => JobReport::SameToEnd,
                false => JobReport::Compared(Comparison::Undecided),
            };
        }
        if self.servers[node].answers() || found != Comparison::Same {
            return JobReport::Compared(found);
        }
        let is_read = !self.chance(200);
        let (server, theirs) = (&self.servers[node], &self.servers[leader].disk);
        let (mine, running) = (&server.disk, server.running.as_ref());
        let is_same =
            self.history
                .contains(theirs.branch, theirs.flushed, mine.branch, mine.flushed);
        match running {
            Some(running) if running.receiver.is_some() || !is_read => {
                JobReport::Compared(Comparison::Undecided)
            }
            _ if is_read && is_same => JobReport::SameToEnd,
            Some(_) => JobReport::Compared(Comparison::Diverged),
            None => JobReport::Compared(found),
        }
    }

    /// Returns the known end of the WAL and whether the server was a standby (`Server::local_position`), or `None` for a crashed primary.
    fn local_position(&self, node: NodeId) -> Option<(Branch, u64, bool)> {
        let server = &self.servers[node];
        let disk = &server.disk;
        if server.answers() {
            return Some((disk.branch, disk.flushed, !server.is_primary()));
        }
        match disk.state? {
            ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery => {
                let position = disk.min_recovery;
                Some((
                    self.history.branch_at(disk.branch, position),
                    position,
                    true,
                ))
            }
            ControlState::ShutDown => Some((disk.branch, disk.checkpoint, false)),
            _ => None,
        }
    }

    /// Returns whether pg_rewind finds a divergence. It looks for the last common timeline, and treats equal numbers as the same timeline.
    pub(crate) fn pg_rewind_finds(&self, node: NodeId, source: NodeId) -> bool {
        let (mine, theirs) = (&self.servers[node].disk, &self.servers[source].disk);
        let complete = |branch| {
            let mut lines = self.history.lines(branch);
            lines.push((self.history.timeline(branch), u64::MAX));
            lines
        };
        let (mine_lines, their_lines) = (complete(mine.branch), complete(theirs.branch));
        let common = mine_lines
            .iter()
            .zip(&their_lines)
            .take_while(|(mine, theirs)| mine.0 == theirs.0)
            .last();
        let Some((left, followed)) = common else {
            return true;
        };
        let last = *left == (self.history.timeline(mine.branch), u64::MAX);
        !last || mine.flushed > left.1.min(followed.1)
    }

    /// Returns whether the WAL of `node` is a prefix of that of `other`.
    pub(crate) fn is_part_of(&self, node: NodeId, other: NodeId) -> bool {
        let (mine, theirs) = (&self.servers[node].disk, &self.servers[other].disk);
        self.history
            .contains(theirs.branch, theirs.flushed, mine.branch, mine.flushed)
    }

    /// Whether the node can be reached and answers queries: as the source of a copy or of a rewind.
    pub(crate) fn is_source(&self, node: NodeId, source: NodeId) -> bool {
        self.network.passes(End::Node(node), End::Node(source))
            && self.network.connects(node, source)
            && self.servers[source].answers()
    }
}
