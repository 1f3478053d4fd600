//! Accepts or refuses operator requests to this member.

use primacy_model::{Cluster, DataDirectory};

use super::state::PendingOperation;
use crate::machine::{Action, Answer, Machine, OperatorRequest};

impl Machine {
    pub(crate) fn operator(&mut self, request: OperatorRequest, actions: &mut Vec<Action>) {
        self.passes.rerun_requested = true;
        let job = self.job.as_ref().map(|job| job.job.name());
        // A pending operation counts as running, unless the data directory is unusable and the operation is not a reinitialization.
        let waiting = self.memory.operation.as_ref().filter(|operation| {
            let usable = self.server.data_directory == DataDirectory::Valid
                && self.server.system_identifier.is_some();
            usable || matches!(operation, PendingOperation::Reinitialize { .. })
        });
        let busy = job.or_else(|| waiting.map(|operation| operation.name().into()));
        let upgrade = "major upgrade".to_owned();
        match request {
            OperatorRequest::WakeUp => {}
            OperatorRequest::Restart {
                id,
                role,
                below_version,
                pending,
                timeout,
            } => {
                let answer = if !self.restart_applies(role.as_deref(), below_version, pending) {
                    Answer::NotMet
                } else if self.is_upgrading(false) {
                    Answer::Busy(upgrade)
                } else if let Some(busy) = busy {
                    Answer::Busy(busy)
                } else {
                    self.memory.operation = Some(PendingOperation::Restart { timeout });
                    self.restart_reply = Some(id);
                    return;
                };
                actions.push(Action::Reply { id, answer });
            }
            OperatorRequest::Reinitialize {
                id,
                force,
                from_leader,
            } => {
                let leader = self.view.as_ref().and_then(Cluster::leader_name);
                let needs_leader = self.memory.role.accepts_writes() || !self.can_copy_other_site();
                let answer = if needs_leader && leader.is_none() {
                    Answer::Refused("Cluster has no leader, can not reinitialize".into())
                } else if needs_leader && leader == Some(&self.local.name) {
                    Answer::Refused("I am the leader, can not reinitialize".into())
                } else if self.is_upgrading(true) {
                    Answer::Busy(upgrade)
                } else if let Some(busy) = busy.filter(|_| !force) {
                    Answer::Busy(busy)
                } else {
                    let waiting = &self.memory.operation;
                    if matches!(waiting, Some(PendingOperation::Restart { .. }))
                        && let Some(id) = self.restart_reply.take()
                    {
                        // The reinitialization replaces the pending restart.
                        let answer = Answer::Failed;
                        actions.push(Action::Reply { id, answer });
                    }
                    self.memory.operation =
                        Some(PendingOperation::Reinitialize { from_leader, force });
                    Answer::Done
                };
                actions.push(Action::Reply { id, answer });
            }
            OperatorRequest::ScheduleRestart { id, restart } => {
                let answer = self.schedule_restart(restart);
                actions.push(Action::Reply { id, answer });
            }
            OperatorRequest::DeleteScheduledRestart { id } => {
                let had = self.memory.scheduled_restart.take().is_some();
                let answer = if had { Answer::Done } else { Answer::NotMet };
                actions.push(Action::Reply { id, answer });
            }
        }
    }

    pub(crate) fn restart_applies(
        &self,
        role: Option<&str>,
        below: Option<u32>,
        pending: bool,
    ) -> bool {
        let version = self.server.wal.as_ref().map(|wal| wal.server_version);
        role.is_none_or(|role| role == self.memory.role.for_callbacks().as_str())
            && below.is_none_or(|below| version.is_some_and(|version| version < below))
            && (!pending || self.memory.pending_restart.is_some())
    }
}
