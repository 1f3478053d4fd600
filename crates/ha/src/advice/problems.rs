//! Tells operators why the data of a member is not used, and what they can do.

use primacy_model::ProblemKind;

use crate::machine::Machine;

impl Machine {
    /// Returns why this member keeps data that the cluster does not use, or why its data may not lead.
    pub fn data_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        self.reason_to_keep_data(scope)
            .or_else(|| self.lost_wal_problem(scope))
    }

    fn lost_wal_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        let me = &self.local.name;
        let lost = self.memory.own_wal.lost()?;
        let text = format!(
            "{me} has lost WAL, and does not lead: {lost}. Attach the right volume, or start a member that has this WAL. To accept the \
             loss, run `primacy failover {scope} --candidate {me}`"
        );
        Some((ProblemKind::LostWal, text))
    }
}
