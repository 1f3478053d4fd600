//! The first callbacks of an agent, in Patroni's order: scripts learn of a server when it has been started, and of its role
//! when that changes, also if the agent has not finished its first pass.

use primacy_model::{Role, State};

use super::{Action, CallbackEvent, Machine};
use crate::decision::Job;

impl Machine {
    /// A job has ended. If it started the server before the first pass was finished, `on_start` is due.
    pub(crate) fn announce_first_start(&mut self, job: Option<&Job>, actions: &mut Vec<Action>) {
        self.callbacks.made_standby_cluster |=
            matches!(job, Some(Job::BootstrapStandbyLeader { .. }));
        let started = matches!(job, Some(Job::Start { .. } | Job::StartPrimary { .. }))
            && matches!(self.memory.state, State::Running | State::Starting);
        if started && !self.memory.joined && self.memory.bootstrapping.is_none() {
            self.callbacks
                .when_ready
                .get_or_insert(CallbackEvent::OnStart);
            if self.memory.state == State::Running {
                self.call_waiting(actions);
            }
        }
    }

    /// The standby has become, or is no longer, the standby leader. The first leader of a new standby cluster is announced
    /// by `on_start` when it is complete.
    pub(crate) fn announce_standby_role(&self, role: Role, actions: &mut Vec<Action>) {
        if self.memory.joined || !self.callbacks.made_standby_cluster {
            actions.push(Action::Callback(CallbackEvent::OnRoleChange, role));
        }
    }
}
