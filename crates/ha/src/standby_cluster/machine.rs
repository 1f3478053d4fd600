//! Tracks the standby leader role.

use primacy_model::{Role, Status};

use crate::decision::{DemotionMode, Job};
use crate::lease::state::Lease;
use crate::machine::{Action, Machine};
use crate::server::final_wal::FinalWal;

impl Machine {
    /// Returns whether this member holds the lock of a standby cluster.
    pub(crate) fn leads_standby_cluster(&self) -> bool {
        self.global.standby_cluster.is_some()
            && self.lease != Lease::None
            && self
                .view
                .as_ref()
                .is_some_and(|view| view.is_led_by(&self.local.name))
    }

    /// Gives a server in recovery the standby leader role while it leads a standby cluster. Roles do not change while the store is
    /// unreachable.
    pub(crate) fn name_standby_leader(&mut self) {
        let recovering = self
            .server
            .wal
            .as_ref()
            .is_some_and(|wal| !wal.is_primary());
        let own_demotion = self
            .memory
            .demotion
            .is_some_and(|demotion| demotion.mode != DemotionMode::DemoteCluster);
        let settled = self.view.is_some() && self.job.is_none() && !own_demotion;
        let role = match self.memory.role {
            Role::Replica if self.leads_standby_cluster() => Role::StandbyLeader,
            // A standby leader that is about to be promoted keeps its role until it is the primary.
            Role::StandbyLeader if !self.leads() => Role::Replica,
            _ => return,
        };
        if recovering && settled {
            self.memory.role = role;
        }
    }

    fn leads(&self) -> bool {
        self.view
            .as_ref()
            .is_some_and(|view| view.is_led_by(&self.local.name))
    }

    /// Marks a leader as demoted if its server fails to start.
    pub(crate) fn lost_by_a_failed_start(&mut self) {
        if self.leads() && matches!(self.memory.role, Role::Primary | Role::StandbyLeader) {
            self.memory.role = Role::Demoted;
        }
    }

    /// Publishes the primary's final WAL position when the cluster becomes a standby cluster. Its standbys must reach that position.
    pub(crate) fn report_last_position(&mut self, job: &Job, actions: &mut Vec<Action>) {
        let Some(demotion) = &self.memory.demotion else {
            return;
        };
        let (
            Job::Stop { .. },
            DemotionMode::DemoteCluster,
            Some(FinalWal::Checkpoint { optime, .. }),
        ) = (job, demotion.mode, demotion.final_wal)
        else {
            return;
        };
        let last = self.published.status.clone().or_else(|| {
            let view = self.view.as_ref()?;
            Some(view.status.clone())
        });
        let status = Status {
            optime,
            ..last.unwrap_or_default()
        };
        self.published.status = Some(status.clone());
        actions.push(Action::WriteStatus(status));
    }
}
