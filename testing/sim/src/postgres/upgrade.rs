//! The files of a major upgrade, and the jobs and tasks that change them. The end of the agent interrupts each between any two of its parts.

use primacy_ha::{Event, JobReport, UpgradeJob, UpgradeTask};
use primacy_model::{
    ControlState, DataDirectory, Lsn, Observation, PostmasterIdentity, Process, SystemIdentifier,
    UpgradeConversion, UpgradeFiles, UpgradeMarker, UpgradePhase, UpgradeRecord, UpgradeStep,
};

use super::{CHECKPOINT_RECORD, Disk};
use crate::history::Branch;
use crate::invariants::one_version;
use crate::jobs::{POLL_INTERVAL, Run};
use crate::node::AgentTask;
use crate::world::{NodeId, World};

/// The WAL that the old server writes while `pg_upgrade` runs it, in bytes.
const CONVERSION_WAL: u64 = 300_000;
/// The new version begins in the next WAL segment.
const SEGMENT: u64 = 16 << 20;

/// What is beside the data directory.
#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) marker: UpgradeMarker,
    new: Option<NewData>,
    /// `pg_upgrade` or the exchange has renamed the control file.
    pub(crate) lacks_control_file: bool,
    /// A server of `pg_upgrade` runs. It survives the agent.
    has_helper: bool,
}

#[derive(Clone, Copy, Debug)]
struct NewData {
    branch: Branch,
    /// The branch and the end of the WAL that was converted.
    source: (Branch, u64),
}

impl Files {
    fn new(record: &UpgradeRecord, step: UpgradeStep) -> Self {
        Files {
            marker: UpgradeMarker {
                id: record.id.clone(),
                old_identifier: record.old_identifier.clone(),
                step,
                conversion: None,
            },
            new: None,
            lacks_control_file: false,
            has_helper: false,
        }
    }

    pub(super) fn show(&self, seen: &mut Observation) {
        seen.upgrade = UpgradeFiles::Marked(self.marker.clone());
        if self.has_helper {
            seen.process = Process::SingleUser(PostmasterIdentity {
                pid: i32::MAX,
                start_ticks: 0,
            });
        }
        if self.lacks_control_file {
            seen.data_directory = match self.marker.step {
                UpgradeStep::Exchanging => DataDirectory::Empty,
                _ => DataDirectory::Foreign("there is no control file".into()),
            };
            (seen.system_identifier, seen.control) = (None, None);
        }
    }
}

impl World {
    pub(crate) fn upgrade_step(&self, node: NodeId) -> Option<UpgradeStep> {
        Some(self.servers[node].upgrade.as_ref()?.marker.step)
    }

    fn change_files(&mut self, node: NodeId, change: impl FnOnce(&mut Files)) {
        if let Some(files) = &mut self.servers[node].upgrade {
            change(files);
        }
    }

    /// Ends the server of `pg_upgrade`.
    pub(super) fn end_helper(&mut self, node: NodeId) {
        self.change_files(node, |files| files.has_helper = false);
    }

    pub(crate) fn upgrade_task(&mut self, task: AgentTask, work: UpgradeTask) {
        let node = task.node;
        if let UpgradeTask::Prepare(record) = &work {
            self.servers[node].upgrade = Some(Files::new(record, UpgradeStep::Preparing));
        }
        let delay = self.millis(50, 3_000);
        self.agent_after(task, delay, move |world| {
            let server = &world.servers[node];
            let is_possible = match work {
                UpgradeTask::Prepare(_) => server.answers() && server.has_space(),
                UpgradeTask::Complete { .. } => server.writable(),
                UpgradeTask::CleanUp => true,
            };
            match work {
                UpgradeTask::Prepare(_) if is_possible => {
                    world.change_files(node, |files| files.marker.step = UpgradeStep::Prepared);
                }
                UpgradeTask::CleanUp => {
                    one_version::old_data_deleted(world, node);
                    world.servers[node].upgrade = None;
                }
                _ => {}
            }
            let result = is_possible.then(Vec::new);
            let result = result.ok_or_else(|| "the server cannot write".to_owned());
            world.step(task, Event::UpgradeTaskDone(result));
        });
    }

    pub(crate) fn upgrade_job(&mut self, run: Run, job: UpgradeJob) {
        self.then(run, (1, 50), move |world| match job {
            UpgradeJob::Convert(_) => world.convert(run),
            UpgradeJob::Stage { record, .. } => {
                world.servers[run.node()].upgrade =
                    Some(Files::new(&record, UpgradeStep::Building));
                world.stage(run, *record);
            }
            UpgradeJob::Exchange { .. } => {
                world.stop_server(run.node(), true);
                world.exchange(run);
            }
            UpgradeJob::Undo => world.undo(run),
        });
    }

    /// Continues the job after a time in this range of milliseconds, unless it is cancelled or the disk is full.
    fn then(&mut self, run: Run, (from, to): (u64, u64), next: impl FnOnce(&mut World) + 'static) {
        let delay = self.millis(from, to);
        self.later(run, delay, move |world| {
            if world.is_cancelled(run) {
                world.done(run, JobReport::Cancelled);
            } else if world.servers[run.node()].full > 0 {
                world.fail(run, "no space left");
            } else {
                next(world);
            }
        });
    }

    fn fail(&mut self, run: Run, text: &str) {
        self.done(run, JobReport::Failed(text.into()));
    }

    fn convert(&mut self, run: Run) {
        let node = run.node();
        let server = &self.servers[node];
        if self.upgrade_step(node) != Some(UpgradeStep::Prepared)
            || server.running.is_some()
            || server.disk.state != Some(ControlState::ShutDown)
        {
            return self.fail(run, "the server has not shut down");
        }
        let (checkpoint, source) = (
            server.disk.checkpoint,
            (server.disk.branch, server.disk.flushed),
        );
        self.upgrade.is_converted = true;
        self.change_files(node, |files| {
            (files.marker.step, files.has_helper) = (UpgradeStep::Building, true);
        });
        let disk = &mut self.servers[node].disk;
        disk.state = Some(ControlState::InProduction);
        disk.flushed += CONVERSION_WAL;
        self.then(run, (500, 3_000), move |world| {
            if !world.servers[node]
                .upgrade
                .as_ref()
                .is_some_and(|files| files.has_helper)
            {
                return world.fail(run, "pg_upgrade has lost its server");
            }
            let disk = &mut world.servers[node].disk;
            disk.state = Some(ControlState::ShutDown);
            disk.checkpoint = disk.flushed - CHECKPOINT_RECORD;
            world.change_files(node, |files| {
                (files.has_helper, files.lacks_control_file) = (false, true);
            });
            world.then(run, (200, 2_000), move |world| {
                let branch = world.history.upgrade(source.0, source.1);
                let identifier = Disk::identifier_of(branch).to_string();
                let conversion = SystemIdentifier::parse(&identifier);
                let conversion = conversion.map(|new_identifier| UpgradeConversion {
                    checkpoint: Lsn(checkpoint),
                    new_identifier,
                    manifest_sha256: String::new(),
                    old_timeline: None,
                    work: Vec::new(),
                });
                world.staged(run, NewData { branch, source }, conversion);
            });
        });
    }

    fn staged(&mut self, run: Run, new: NewData, conversion: Option<UpgradeConversion>) {
        self.change_files(run.node(), |files| {
            (files.marker.step, files.marker.conversion) = (UpgradeStep::Staged, conversion);
            files.new = Some(new);
        });
        self.done(run, JobReport::Done);
    }

    fn stage(&mut self, run: Run, record: UpgradeRecord) {
        self.then(run, (100, 1_500), move |world| {
            let node = run.node();
            let leader = World::node_of(&record.leader).unwrap_or(node);
            let is_offered = world.network.connects(node, leader)
                && world.machine(leader).is_some()
                && world.store.upgrade_phase() == Some(UpgradePhase::Staging);
            let files = world.servers[leader].upgrade.as_ref();
            let server = &world.servers[node];
            match files.and_then(|files| files.new) {
                Some(new) if is_offered && server.answers() => {
                    let has_replayed = server.replay_stalled_at.is_none()
                        && (server.disk.branch, server.disk.flushed) == new.source;
                    match has_replayed {
                        true => world.staged(run, new, record.conversion),
                        false => world.stage(run, record),
                    }
                }
                _ => world.fail(run, "the leader or the server does not respond"),
            }
        });
    }

    fn exchange(&mut self, run: Run) {
        let node = run.node();
        let server = &self.servers[node];
        if server.running.is_some() {
            return self.later(run, POLL_INTERVAL, move |world| world.exchange(run));
        }
        let Some(new) = server.upgrade.as_ref().and_then(|files| files.new) else {
            return self.fail(run, "nothing is staged");
        };
        let is_standby = server.disk.standby_signal;
        if is_standby && (server.disk.branch, server.disk.flushed) != new.source {
            return self.fail(run, "the standby has moved since the staging");
        }
        self.change_files(node, |files| {
            (files.marker.step, files.lacks_control_file) = (UpgradeStep::Exchanging, true);
        });
        self.then(run, (20, 800), move |world| {
            let flushed = new.source.1 + SEGMENT;
            let disk = &mut world.servers[node].disk;
            *disk = Disk {
                valid: true,
                identifier: Disk::identifier_of(new.branch),
                upgrades: disk.upgrades + 1,
                branch: new.branch,
                flushed,
                state: Some(ControlState::ShutDown),
                checkpoint: flushed - CHECKPOINT_RECORD,
                checkpoint_timeline: 1,
                standby_signal: is_standby,
                ..Disk::default()
            };
            world.change_files(node, |files| {
                (files.marker.step, files.lacks_control_file) = (UpgradeStep::Exchanged, false);
            });
            world.done(run, JobReport::Done);
        });
    }

    fn undo(&mut self, run: Run) {
        let node = run.node();
        if let Some(UpgradeStep::Exchanging | UpgradeStep::Exchanged) = self.upgrade_step(node) {
            return self.fail(run, "the exchange has begun");
        }
        self.change_files(node, |files| {
            (files.marker.step, files.has_helper, files.new) = (UpgradeStep::Undoing, false, None);
        });
        self.then(run, (20, 800), move |world| {
            world.servers[node].upgrade = None;
            world.done(run, JobReport::Done);
        });
    }
}
