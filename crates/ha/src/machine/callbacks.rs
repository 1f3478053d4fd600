//! Runs an agent's first callbacks in Patroni's order. Starts and role changes are announced even before the first pass has finished.

use primacy_model::{Role, State};

use super::{Action, CallbackEvent, Machine};
use crate::decision::Job;

impl Machine {
    /// Schedules `on_start` if the finished job started the server before the end of the first pass.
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

    /// Announces that the standby became, or ceased to be, the standby leader. The first leader of a new standby cluster gets `on_start`
    /// instead, after the bootstrap.
    pub(crate) fn announce_standby_role(&self, role: Role, actions: &mut Vec<Action>) {
        if self.memory.joined || !self.callbacks.made_standby_cluster {
            actions.push(Action::Callback(CallbackEvent::OnRoleChange, role));
        }
    }
}
