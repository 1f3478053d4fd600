//! Runs the callbacks that no job causes. An agent's first callbacks come in Patroni's order: starts and role changes are announced even
//! before the first pass has finished.

use jiff::Timestamp;
use primacy_model::{JournalKind, Role, State};

use super::{Action, CallbackEvent, Machine};
use crate::Doubt;
use crate::decision::{Job, LogLevel};
use crate::time::Moment;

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

    /// Announces that this primary may have been deposed, or that it still leads. Scripts release an address for the role `replica`, and not
    /// all of them know `demoted`. A primary that was deposed gets the callbacks of its demotion.
    pub(crate) fn announce_doubt(
        &mut self,
        is_doubted: bool,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let has_successor = |view| Doubt::has_successor(&self.local.name, view);
        let leads = self.lease.is_held(now)
            && self.memory.demotion.is_none()
            && self.memory.shutdown.is_none()
            && !self.view.as_ref().is_some_and(has_successor);
        if !self.memory.role.accepts_writes() || !is_doubted && !leads {
            return;
        }
        let (level, role, text) = match is_doubted {
            true => (
                LogLevel::Warning,
                Role::Replica,
                "neither the standbys nor the store respond, so another member may have taken over: \
                 the health checks of a leader fail until that is ruled out. Check the network of this host",
            ),
            false => (
                LogLevel::Info,
                Role::Primary,
                "no member has taken over: the health checks of a leader pass again",
            ),
        };
        actions.push(Action::Log(level, text.into()));
        self.record(JournalKind::Event, text.into(), now, wall, actions);
        actions.push(Action::Callback(CallbackEvent::OnRoleChange, role));
    }

    /// Announces that the standby became, or ceased to be, the standby leader. The first leader of a new standby cluster gets `on_start`
    /// instead, after the bootstrap.
    pub(crate) fn announce_standby_role(&self, role: Role, actions: &mut Vec<Action>) {
        if self.memory.joined || !self.callbacks.made_standby_cluster {
            actions.push(Action::Callback(CallbackEvent::OnRoleChange, role));
        }
    }
}
