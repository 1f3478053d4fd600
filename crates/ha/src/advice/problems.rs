//! Reports why the data of a member is not used, and what an operator can do.

use primacy_model::{DataDirectory, ProblemKind};

use super::{Advice, Choice};
use crate::decision::Job;
use crate::machine::Machine;
use crate::race::new_store::has_been_led;
use crate::race::state::RACE_INTERVAL;
use crate::server::recover::has_reset_wal;

impl Machine {
    /// Returns why this member keeps data that the cluster does not use, or why its data may not lead.
    pub fn data_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        self.reason_to_keep_data(scope)
            .or_else(|| self.half_rewound_problem(scope))
            .or_else(|| self.unusable_data_problem(scope))
            .or_else(|| self.reset_problem(scope))
            .or_else(|| self.restore_problem(scope))
            .or_else(|| self.lost_wal_problem(scope))
    }

    /// Returns the member to choose while none leads. In a store that knows of no earlier leader, a primary may run elsewhere.
    pub fn advice(&self) -> Option<Advice> {
        let view = self.view.as_ref().filter(|view| has_been_led(view))?;
        let mut advice = Advice::of(view, &self.global)?;
        // No state in the member key stands for a crash recovery.
        if self
            .job
            .as_ref()
            .is_some_and(|it| it.job == Job::CrashRecovery)
            && advice.choice.recovering.is_empty()
        {
            advice.choice.recovering.push(self.local.name.clone());
        }
        Some(advice)
    }

    fn half_rewound_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        let (DataDirectory::HalfRewound(cause), None) = (&self.server.data_directory, &self.job)
        else {
            return None;
        };
        let me = &self.local.name;
        let text = format!(
            "{me} is not started: {cause}. Run `primacy reinit {scope} {me}`, or delete that file if you have replaced the data since"
        );
        Some((ProblemKind::Diverged, text))
    }

    fn unusable_data_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        let server = &self.server;
        let cause = match &server.data_directory {
            DataDirectory::Foreign(cause) | DataDirectory::Unreadable(cause) => cause,
            _ if server.control.is_some() && server.system_identifier.is_none() => {
                "global/pg_control is corrupt"
            }
            _ => return None,
        };
        // `pg_upgrade` renames the control file.
        if self.job.is_some() || server.process.is_alive() || server.upgrade.marker().is_some() {
            return None;
        }
        let me = &self.local.name;
        let remedy = match crate::operation::is_replaceable(server) {
            true => format!("run `primacy reinit {scope} {me}`"),
            false => "provide an empty data directory, into which the agent then clones the leader"
                .into(),
        };
        let text = format!(
            "{me} is not started: {cause}. Check the volume and the permissions of its data directory. If that data is lost, and \
             another member is the leader, {remedy}"
        );
        Some((ProblemKind::StartFailed, text))
    }

    fn reset_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        let me = &self.local.name;
        // `pg_upgrade` resets the WAL too.
        if !has_reset_wal(&self.server) || self.job.is_some() || self.global.pause {
            return None;
        }
        let next = match self.view.as_ref()?.leader_name().filter(|it| *it != me) {
            Some(leader) => format!("To replace its data with that of {leader}, run `primacy reinit {scope} {me}`"),
            None => "Another member's copy is better, because a reset loses commits and can leave tables inconsistent. If there is none, \
                     delete standby.signal in the data directory if it exists, and start PostgreSQL with `pg_ctl start`. If it then \
                     does not lead, run the failover that `primacy list` names".into(),
        };
        let text = format!(
            "{me} is not started: pg_resetwal has discarded its WAL, or it ran with wal_level = minimal. {next}"
        );
        Some((ProblemKind::LostWal, text))
    }

    /// Reports a restore that has lost the leader race. In a pause, the operator or `primacy restore` chooses the leader anyway.
    fn restore_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        let paused_at = self.memory.follow.replay_paused_since?;
        let has_raced = self.observed_at.since(paused_at) >= RACE_INTERVAL;
        let view = (self.view.as_ref()).filter(|view| view.is_unlocked() && has_been_led(view))?;
        if !self.server.restore || !has_raced || self.global.pause {
            return None;
        }
        let me = &self.local.name;
        let mut text = format!(
            "{me} is a restore at its target, and does not lead by itself. If another member leads first, the restore is undone. To \
             discard all commits after the target, run `primacy failover {scope} --candidate {me}` before you start other members"
        );
        if let Some(best) = Choice::of(view, me).ahead.first() {
            text += &format!(". {best} has more WAL");
        }
        Some((ProblemKind::Restored, text))
    }

    fn lost_wal_problem(&self, scope: &str) -> Option<(ProblemKind, String)> {
        let (me, lost) = (&self.local.name, self.memory.own_wal.lost()?);
        let next = match self.advice() {
            Some(advice) => advice.text(scope),
            None => "It may lead again when it has caught up with a leader".into(),
        };
        let text = format!(
            "{me} has lost WAL, and does not lead: {lost}. Its data was replaced, or has returned to an earlier state. If that is a \
             mistake, attach the right volume. {next}"
        );
        Some((ProblemKind::LostWal, text))
    }
}
