//! Recognizes a cluster that is changing. Every switchover and restart passes through states in which a failover would fail. They are
//! critical only if they last.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::GlobalConfig;
use primacy_model::{Member, Problem, ProblemKind, ScheduledAt, State};

use super::Facts;

/// Maximum time for which `check` waits for the end of a change, whatever `loop_wait` is. Monitoring systems end slow commands.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The critical problems that agents publish only after they have lasted.
const CONFIRMED: [ProblemKind; 3] = [
    ProblemKind::NoLeader,
    ProblemKind::NoCandidate,
    ProblemKind::NotPromoted,
];

/// Returns the time that a change may take. The agents apply the same one.
pub fn settle_time(global: &GlobalConfig) -> Duration {
    (2 * global.loop_wait).min(SETTLE_TIMEOUT)
}

/// Returns whether an ordinary change causes this critical problem for a moment.
pub(super) fn is_transient(problem: &Problem) -> bool {
    needs_confirmation(problem) || problem.is(ProblemKind::CommitsWait)
}

fn needs_confirmation(problem: &Problem) -> bool {
    CONFIRMED.iter().any(|kind| problem.is(*kind))
}

impl Facts<'_> {
    /// Returns the sign of a change in progress. There is none after an agent has found that the condition lasts.
    pub(super) fn change(&self) -> Option<String> {
        let cluster = self.cluster;
        if cluster.problems().iter().any(needs_confirmation) {
            return None;
        }
        let is_due = cluster
            .failover
            .as_ref()
            .is_some_and(|it| match &it.scheduled_at {
                Some(ScheduledAt::At { timestamp, .. }) => *timestamp <= self.now,
                other => other.is_none(),
            });
        if is_due {
            return Some("a switchover is in progress".into());
        }
        if let Some(sign) = cluster.members.iter().find_map(|it| self.change_of(it)) {
            return Some(sign);
        }
        let findings = self.members.values().flatten();
        let mut findings = findings.flat_map(|it| it.problems.iter().flatten());
        let is_new = findings.any(needs_confirmation)
            || self.store.has_changed
            || self.is_recent(self.last_promotion());
        is_new.then(|| "the cluster changed a moment ago".into())
    }

    fn change_of(&self, member: &Member) -> Option<String> {
        let name = &member.name;
        match self.state(member) {
            Some(state @ (State::Stopping | State::Restarting | State::Starting)) => {
                Some(format!("{name} is {state}"))
            }
            // Its key expires soon, and the leader replaces it before that.
            _ if self.of(name).is_none()
                && !self.is_hidden(name)
                && self.cluster.sync.has_standby(name) =>
            {
                Some(format!(
                    "the synchronous standby {name} has just stopped responding"
                ))
            }
            _ => self
                .is_recent(self.start_time(name))
                .then(|| format!("{name} has just started")),
        }
    }

    fn is_recent(&self, time: Option<Timestamp>) -> bool {
        time.is_some_and(|it| {
            self.now.duration_since(it).unsigned_abs() < settle_time(&self.global)
        })
    }
}
