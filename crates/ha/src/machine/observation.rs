//! Updates the memory from observations, and detects changes that need a new pass.

use primacy_config::SynchronousMode;
use primacy_model::{
    Cluster, DataDirectory, Member, MemberName, Observation, Process, Readiness, Role, State,
    TakeoverMethod, WalReceiver, WalStatus,
};

use super::{Machine, StoreKey};
use crate::decision::Job;
use crate::lease::state::Lease;
use crate::operation::state::PendingOperation;
use crate::replay::{Replay, ReplayMeter};
use crate::replication::confirmation;
use crate::slots::machine as slots;
use crate::time::Moment;
use crate::upgrade::state::UpgradeJob;

impl Machine {
    /// Discards state that applied only to the previous postmaster.
    pub(crate) fn saw_process(&mut self, process: Process) {
        if process == self.server.process {
            return;
        }
        let is_new = process.postmaster() != self.server.process.postmaster();
        if is_new && process.postmaster().is_some() {
            // A new postmaster has read all files.
            self.memory.pending_restart = None;
            // It may accept the names that the one before did not put into effect.
            self.memory.sync.names_failed_at = None;
        }
        self.server.process = process;
        self.memory.sync.effective_names = None;
        if self.memory.role == Role::Promoted {
            // The postmaster that was asked to promote is gone and did not finish.
            self.memory.role = Role::Replica;
        }
    }

    pub(crate) fn absorb(&mut self, mut observation: Observation, now: Moment) {
        if matches!(observation.data_directory, DataDirectory::Hanging(_)) {
            // The marker was not read either.
            observation.upgrade = self.server.upgrade.clone();
        }
        if observation.process.is_alive()
            && observation.process == self.server.process
            && observation.control.is_none()
        {
            // The control file was not read, but the same postmaster still has the same system identifier.
            let known = self.server.system_identifier.clone();
            observation.system_identifier = observation.system_identifier.or(known);
        }
        self.saw_process(observation.process);
        let memory = &mut self.memory;
        let starting = matches!(observation.process, Process::Running(_))
            && observation.wal.is_none()
            && observation.readiness == Readiness::Rejecting;
        if self
            .job
            .as_ref()
            .is_none_or(|job| !determines_state(&job.job))
        {
            match (&observation.wal, observation.process) {
                (Some(_), _) => memory.state = State::Running,
                (None, Process::Absent | Process::Dying(_)) => {
                    if matches!(
                        memory.state,
                        State::Running
                            | State::Starting
                            | State::StartingAfterCustomBootstrap
                            | State::Restarting
                    ) {
                        // In pause, operators may stop the server themselves.
                        memory.state = match self.global.pause {
                            true => State::Stopped,
                            false => State::Crashed,
                        };
                    }
                }
                (None, _)
                    if starting
                        && !matches!(
                            memory.state,
                            State::Running | State::StartingAfterCustomBootstrap
                        ) =>
                {
                    memory.state = State::Starting;
                }
                _ => {}
            }
            match &observation.wal {
                Some(wal) if wal.is_primary() => memory.role = Role::Primary,
                Some(_) if !matches!(memory.role, Role::Promoted | Role::StandbyLeader) => {
                    memory.role = Role::Replica;
                }
                Some(_) => {}
                None if matches!(
                    observation.data_directory,
                    DataDirectory::Empty | DataDirectory::Incomplete(_)
                ) =>
                {
                    memory.role = Role::Uninitialized;
                }
                None if memory.role == Role::Uninitialized
                    && observation.data_directory == DataDirectory::Valid =>
                {
                    // Without signs of a standby, assume a primary's data, and a primary if the server runs but does not respond.
                    // A primary in a smart shutdown refuses logins too, and still commits.
                    let state = observation.control.as_ref().map(|it| it.state);
                    let is_in_production = state == Some(primacy_model::ControlState::InProduction)
                        && !observation.backup_label;
                    let standby = observation.recovery_signal || starting && !is_in_production;
                    memory.role = match observation.process {
                        Process::Running(_) if !standby => Role::Primary,
                        process if standby || process.is_alive() => Role::Replica,
                        _ => Role::Demoted,
                    };
                }
                None => {}
            }
        }
        memory.start.dying_since = match observation.process {
            Process::Dying(_) => memory.start.dying_since.or(Some(now)),
            _ => None,
        };
        memory.start.since = if starting {
            memory.start.since.or(Some(now))
        } else {
            None
        };
        match &observation.wal {
            Some(wal) => memory
                .replay
                .observe(Replay::of(wal, None), wal.position(), now),
            None => memory.replay = ReplayMeter::default(),
        }
        let paused = observation
            .wal
            .as_ref()
            .is_some_and(|wal| wal.replay_paused);
        memory.follow.replay_paused_since = match paused {
            true => memory.follow.replay_paused_since.or(Some(now)),
            false => None,
        };
        if let Some(wal) = &observation.wal {
            memory.start.copied = false;
            memory.last_timeline = wal.timeline_in_use().or(memory.last_timeline);
            memory.start.crash_recovery_tried = false;
            memory.start.failed_at = None;
            memory.start.timeout = None;
            let position = wal.position();
            memory.race.wal_moved = match memory.race.wal_moved {
                Some((before, moved)) if before == position => Some((position, moved)),
                before => Some((position, before.map(|_| now))),
            };
            if wal.timeline.is_some() && wal.checkpoint_timeline == wal.timeline {
                memory.promotion.checkpoint_done = wal.timeline;
            }
            if wal.is_primary() {
                memory.divergence.ran_as_primary();
                memory.follow.configured = None;
                memory.promotion.pre_promote_failed_at = None;
                memory.promotion.attempts = 0;
                memory.race.position = None;
                memory.promotion.archive_is_optional = None;
            }
            let wants_sync = self.global.synchronous_mode != SynchronousMode::Off;
            if wants_sync && wal.is_primary() && memory.sync.managed.is_none() {
                // An agent that adopts a running primary keeps the current names. Configuration files without them would allow unreplicated
                // commits.
                memory.sync.managed = Some(wal.synchronous_standby_names.clone());
            }
            let failed_at = memory.sync.names_failed_at;
            memory.sync.names_prevent_promotion &= !wal.is_primary()
                && self.global.synchronous_mode_strict
                && failed_at.is_some_and(|at| now.since(at) < self.global.ttl);
            confirmation::observe(&mut memory.sync, wal);
        }
        if (observation.former_primary || is_a_primarys(&observation)) && !memory.start.copied {
            memory.divergence.saw_files_of_a_primary();
        }
        // A setting of `ALTER SYSTEM` stays in effect after its reset, until the next reload.
        if observation.altered_at != self.server.altered_at
            || observation.archive_failure != self.server.archive_failure
            || observation.has_needless_archive && !self.server.has_needless_archive
            || observation.upstream_hosts != self.server.upstream_hosts
        {
            memory.follow.configured = None;
        }
        slots::observe(&mut memory.slots, &observation);
        if !observation.process.is_alive()
            && self.job.is_none()
            && let Some(demotion) = &mut memory.demotion
            && !demotion.stopped
        {
            // The fence killed the server, or it exited by itself.
            demotion.stopped = true;
            demotion.released_at = demotion
                .released_at
                .or((!demotion.mode.releases()).then_some(now));
            memory.role = Role::Demoted;
            memory.state = State::Stopped;
        }
        self.server = observation;
        self.observed_at = now;
        self.note_site_activity(now);
    }

    /// Updates the memory for the end of a pause, of a demotion, and of a leadership.
    pub(crate) fn look_for_triggers(&mut self) {
        if self.was_paused && !self.global.pause {
            self.memory.divergence.pause_ended();
        }
        self.was_paused = self.global.pause;
        if let Some(demotion) = &self.memory.demotion
            && demotion.stopped
            && self.server.process.is_alive()
            && self.job.is_none()
        {
            self.memory.demotion = None;
        }
        if let Some(view) = &self.view
            && (view.is_unlocked() || view.is_led_by(&self.local.name))
            && matches!(
                self.memory.operation,
                Some(PendingOperation::Reinitialize { .. })
            )
            && !self.can_copy_other_site()
        {
            // No leader is left to copy, and the local data may be the last copy.
            self.memory.operation = None;
        }
        let Some(view) = &self.view else { return };
        self.memory.race.has_raced_on_invalid_records &= view.sync.is_recovered;
        self.memory.race.is_operator_candidate = view.is_unlocked()
            && view.failover.as_ref().is_some_and(|request| {
                !request.is_switchover() && request.candidate.as_ref() == Some(&self.local.name)
            });
        let is_primary = self.server.wal.as_ref().is_some_and(WalStatus::is_primary);
        if let Some(leader) = view.leader_member()
            && leader.data.role == Some(Role::Primary)
            && leader.name != self.local.name
            && !is_primary
        {
            // WAL of this leader may arrive before an observation shows the stream. Only a later timeline would reveal its writer.
            self.memory.seal.followed.take_if(|followed| {
                followed.name != leader.name && leader.data.timeline <= Some(followed.timeline)
            });
        }
    }

    pub(crate) fn concerns_me(&self, key: &StoreKey) -> bool {
        match key {
            StoreKey::Leader(name) => {
                let known = self.view.as_ref().and_then(Cluster::leader_name);
                known.map(MemberName::as_str) != name.as_deref()
            }
            StoreKey::Config | StoreKey::Failover | StoreKey::Initialize | StoreKey::Unknown => {
                true
            }
            StoreKey::Upgrade => true,
            StoreKey::Sync => {
                self.memory.sync_withdrawn_at.is_some()
                    || self.memory.seal.promise.is_some()
                    || self.local.takeover_method == TakeoverMethod::TwoWrites
            }
            StoreKey::Member(name, data) => {
                if self.local.name == *name.as_str() {
                    return data.is_none();
                }
                let leads = self.lease != Lease::None;
                let known = self.view.as_ref().and_then(|view| view.member(name));
                match (known, data) {
                    (None, Some(_)) => leads,
                    (Some(known), Some(data)) => {
                        let changed = known.data.state != data.state
                            || known.data.tags != data.tags
                            || known.data.role != data.role
                            || known.data.timeline != data.timeline
                            || known.data.replication_state != data.replication_state
                            || known.data.has_replay_lag != data.has_replay_lag
                            || known.data.upgrade != data.upgrade
                            || known.data.checkpoint_pending != data.checkpoint_pending;
                        let is_leader = self.view.as_ref().is_some_and(|view| view.is_led_by(name));
                        changed && (leads || is_leader)
                    }
                    (Some(_), None) => leads,
                    (None, None) => false,
                }
            }
            StoreKey::Other => false,
        }
    }
}

/// Returns whether the control file shows a primary's data. A base backup does not count, because it has its source's control file.
pub(super) fn is_a_primarys(observation: &Observation) -> bool {
    let control = observation.control.as_ref();
    control.is_some_and(|control| control.state.is_a_primarys()) && !observation.backup_label
}

/// Returns whether the job, rather than the observation, determines the server's state.
pub(super) fn determines_state(job: &Job) -> bool {
    !matches!(
        job,
        Job::Promote
            | Job::CheckDivergence { .. }
            | Job::PostBootstrap
            | Job::Upgrade(UpgradeJob::Stage { .. } | UpgradeJob::Undo)
    )
}

/// Returns whether the receiver is connected to `leader`, and not to a former leader whose timeline may have the same number. PostgreSQL
/// before 11 does not report the sender.
pub(crate) fn comes_from(receiver: &WalReceiver, leader: &Member) -> bool {
    let (Some(host), Some(port)) = (&receiver.sender_host, receiver.sender_port) else {
        return true;
    };
    let connection = leader.data.connection();
    connection.is_none_or(|leader| leader.host == *host && leader.port == port)
}
