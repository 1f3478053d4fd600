//! Runs the callbacks. After each event, [`Machine::announce`] compares what the scripts last heard with what is true now, so no path
//! on which a server stops or a lock goes can forget them.
//!
//! Scripts move a virtual IP address. Only a member that may accept writes gets the role `primary`, and a former leader gets another
//! role as soon as the address may be needed elsewhere. Each callback kills the one before it, so an ordinary demotion has only
//! Patroni's two: `on_stop`, and `on_role_change` after the start.

use primacy_model::{ControlState, DataDirectory, Process, Role, State};

use super::observation::{determines_state, is_a_primarys};
use super::{Action, CallbackEvent, JobReport, Machine};
use crate::decision::Job;
use crate::time::Moment;

/// What the scripts last heard, and what has happened since.
#[derive(Debug, Default)]
pub(crate) struct Callbacks {
    /// The last role that was announced for a running server.
    role: Option<Role>,
    /// `on_stop` has run since then.
    has_stopped: bool,
    /// The member was demoted since then. Its next start is a change of the role, even if it leads again.
    was_demoted: bool,
    /// The demotion was announced while no server ran.
    has_released: bool,
    /// The role in which a job has begun to stop the server.
    stopping_as: Option<Role>,
    /// The callback for the start that a job has completed.
    started: Option<CallbackEvent>,
    /// This agent has created the cluster.
    has_bootstrapped: bool,
}

impl Callbacks {
    /// Notes the end of a job.
    pub(crate) fn note_report(&mut self, job: &Job, report: &JobReport) {
        match (job, report) {
            (Job::Bootstrap | Job::BootstrapStandbyLeader { .. }, _) => {
                self.has_bootstrapped = true
            }
            (Job::Restart { .. }, JobReport::Started { .. }) => {
                self.started = Some(CallbackEvent::OnRestart)
            }
            (_, JobReport::Started { .. }) => self.started = Some(CallbackEvent::OnStart),
            _ => {}
        }
    }
}

impl Machine {
    /// Runs the callbacks that are due. A bootstrap has none.
    pub(crate) fn announce(&mut self, now: Moment, actions: &mut Vec<Action>) {
        if self.memory.bootstrapping.is_some() {
            return;
        }
        self.note_causes();
        self.suspend_if_doubted(actions);
        let stop = self.due_stop(now);
        let role = self.due_role(now).or_else(|| self.due_demotion(now));
        let calls = stop.into_iter().chain(role);
        actions.extend(calls.map(|(event, role)| Action::Callback(event, role)));
    }

    /// Notes what the scripts will need to know, and what the state no longer shows by then.
    fn note_causes(&mut self) {
        let (callbacks, role) = (&mut self.callbacks, self.memory.role);
        callbacks.was_demoted |= role == Role::Demoted;
        self.memory.seal.is_doubted &= role.accepts_writes();
        let stops = |job: &Job| match job {
            Job::Stop { .. } | Job::CopyLogicalSlots { .. } => true,
            Job::Rewind { .. } | Job::CreateReplica { .. } => {
                callbacks.role.is_some() && matches!(self.server.process, Process::Running(_))
            }
            _ => false,
        };
        match self.job.as_ref().map(|it| stops(&it.job)) {
            Some(true) if !callbacks.has_stopped => {
                // The server may have been stopped before it was ready.
                callbacks.started = None;
                callbacks.stopping_as.get_or_insert(role.for_callbacks());
            }
            // The stop was postponed.
            None if self.memory.state == State::Running && callbacks.started.is_none() => {
                callbacks.stopping_as = None;
            }
            _ => {}
        }
    }

    /// Returns `on_stop` if the agent has stopped the server. A leader may hand over after its shutdown checkpoint, while the
    /// postmaster still waits for the archive. It must not keep its address for that long.
    fn due_stop(&mut self, now: Moment) -> Option<(CallbackEvent, Role)> {
        let is_gone = !self.server.process.is_alive();
        let has_ended = match &self.job {
            Some(job) => (is_gone || job.final_wal.is_some()) && !self.lease.is_held(now),
            None => {
                is_gone || self.memory.state == State::Stopped || self.callbacks.started.is_some()
            }
        };
        let role = self.callbacks.stopping_as.take_if(|_| has_ended)?;
        self.callbacks.has_stopped = true;
        Some((CallbackEvent::OnStop, role))
    }

    /// Returns the callback for a running server that is new, or has a new role.
    fn due_role(&mut self, now: Moment) -> Option<(CallbackEvent, Role)> {
        let callbacks = &self.callbacks;
        // Scripts release an address for the role `replica`, and not all of them know `demoted`.
        let role = match self.memory.role.for_callbacks() {
            _ if self.memory.seal.is_doubted => Role::Replica,
            role => role,
        };
        if self.memory.state != State::Running
            || role == Role::Uninitialized
            || (self.job.as_ref()).is_some_and(|it| determines_state(&it.job))
            || !matches!(self.server.process, Process::Running(_)) && callbacks.started.is_none()
            || role == Role::Primary && !self.may_have_address(now)
        {
            return None;
        }
        let is_promoted = matches!(self.memory.role, Role::Promoted | Role::StandbyLeader);
        let event = match (callbacks.role, callbacks.started) {
            (Some(before), _)
                if before != role || callbacks.was_demoted || callbacks.has_released =>
            {
                CallbackEvent::OnRoleChange
            }
            (_, Some(event)) => event,
            (Some(_), None) if callbacks.has_stopped => CallbackEvent::OnStart,
            (None, None) if is_promoted && !callbacks.has_bootstrapped => {
                CallbackEvent::OnRoleChange
            }
            (None, None) if self.memory.joined => CallbackEvent::OnStart,
            (_, None) => return None,
        };
        self.callbacks = Callbacks {
            role: Some(role),
            ..Callbacks::default()
        };
        Some((event, role))
    }

    /// Returns `on_role_change` for a former leader without a server, unless the callbacks of an ordinary demotion suffice.
    fn due_demotion(&mut self, now: Moment) -> Option<(CallbackEvent, Role)> {
        let (callbacks, server) = (&self.callbacks, &self.server);
        let may_have_address = match callbacks.role {
            Some(role) => matches!(role, Role::Primary | Role::StandbyLeader),
            // The agent before this one may have ended without a callback. It has run `on_stop` only if it has shut the server down,
            // and then it has left `standby.signal`.
            None => {
                let state = server.control.as_ref().map(|it| it.state);
                let was_announced = state == Some(ControlState::ShutDown) && server.recovery_signal;
                is_a_primarys(server) && !was_announced && self.has_rival()
            }
        };
        let has_lost_lock = match self.global.pause {
            // An operator may be restarting the primary by hand.
            true => self.has_rival(),
            false => !self.lease.is_held(now),
        };
        let is_corrupt = server.control.is_some() && server.system_identifier.is_none();
        let has_data = server.data_directory == DataDirectory::Valid && !is_corrupt;
        let job = self.job.as_ref().map(|it| &it.job);
        let stays_away = matches!(job, Some(Job::Rewind { .. } | Job::CreateReplica { .. }))
            || job.is_none() && matches!(self.memory.state, State::StartFailed | State::Starting)
            || !has_data;
        let is_due = match callbacks.has_stopped {
            true => stays_away,
            false => !server.process.is_alive() && callbacks.stopping_as.is_none(),
        };
        if callbacks.has_released || !may_have_address || !has_lost_lock || !is_due {
            return None;
        }
        self.callbacks.has_released = true;
        // Not all scripts know `demoted`, so it must not kill their `on_stop`, nor be their only call during a whole clone.
        let role = if has_data && !self.callbacks.has_stopped {
            Role::Demoted
        } else {
            Role::Replica
        };
        Some((CallbackEvent::OnRoleChange, role))
    }

    /// Returns whether clients may be sent to this primary. In a pause, it can run without the lock.
    pub(crate) fn may_have_address(&self, now: Moment) -> bool {
        (self.lease.is_held(now) || self.global.pause)
            && self.memory.demotion.is_none()
            && !self.has_rival()
    }

    fn has_rival(&self) -> bool {
        let leader = self.view.as_ref().and_then(|view| view.leader_name());
        leader.is_some_and(|it| *it != self.local.name)
    }
}
