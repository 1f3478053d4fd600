//! The data that the shell and the problem monitor exchange.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use primacy_dcs::Majority;
use primacy_ha::{Event, Job, JobProgress, JobReport, Machine, Moment, RenewalResult};
use primacy_model::{ControlState, PostmasterIdentity, Problem, ProblemKind, State};
use primacy_postgres::Survey;
use tokio::time::Instant;

use crate::clock;
use crate::failing_steps::FailedStep;

/// Time within which a second crash shows that restarting PostgreSQL does not help.
const CRASH_MAX_AGE: Duration = Duration::from_secs(60);
/// Time for which a stop by another program is reported. The log and the journal keep it.
const EXTERNAL_STOP_MAX_AGE: Duration = Duration::from_secs(60);

/// The problems of a member, and the figures that its metrics show.
#[derive(Clone, Debug, Default)]
pub struct Diagnosis {
    pub problems: Vec<Problem>,
    pub survey: Option<Survey>,
    pub free_bytes: Option<u64>,
    /// The end of the last backup, if the agent watches the repository.
    pub last_backup: Option<Timestamp>,
    /// The periods that can be restored on the present timeline, in order. Known to the primary only.
    pub restorable: Vec<primacy_model::Period>,
    /// The number of commits that repairs have erased since the agent started.
    pub lost_commits: u64,
    /// Known to the leader only.
    pub candidates: Option<usize>,
    /// Seconds by which this member's clock is ahead of the leader's.
    pub clock_offset: Option<i64>,
    /// Known for the embedded store, and while another one fails.
    pub majority: Option<Majority>,
    /// When each certificate and each password stops working.
    pub expiries: BTreeMap<String, Timestamp>,
    /// The end of the certificate that the REST API serves.
    pub rest_api_expiry: Option<Timestamp>,
}

impl Diagnosis {
    /// Returns the problems for the member key. A store that accepts the key is no longer unreachable.
    pub(crate) fn for_member_key(&self) -> Vec<Problem> {
        let is_outdated = |it: &Problem| {
            it.is(ProblemKind::StoreUnreachable) || it.is(ProblemKind::StoreNoMajority)
        };
        self.problems
            .iter()
            .filter(|it| !is_outdated(it))
            .cloned()
            .collect()
    }

    /// Returns whether the member key would list the same problems, possibly with other figures.
    pub(crate) fn lists_the_same(&self, other: &Diagnosis) -> bool {
        let identity = |it: Problem| (it.id, it.member);
        let listed = |it: &Diagnosis| it.for_member_key().into_iter().map(identity);
        listed(self).eq(listed(other))
    }
}

/// Errors of the agent's actions that no later success has ended.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Failures {
    /// The time of the first failed request to the store, and the latest error.
    pub store: Option<(Instant, String)>,
    /// Why the store has refused the last write.
    pub refused_write: Option<String>,
    pub copy: Option<String>,
    pub start: Option<String>,
    pub(crate) steps: Vec<FailedStep>,
    /// The last known postmaster.
    postmaster: Option<PostmasterIdentity>,
    /// The last postmaster whose end was counted, or that the agent has killed. Many observations may show the same end.
    ended: Option<PostmasterIdentity>,
    /// The last two times when PostgreSQL ended by itself, the older one first.
    pub(crate) crashes: [Option<Instant>; 2],
    /// When PostgreSQL was last shut down cleanly by another program.
    external_stop: Option<Instant>,
    /// An observation that began before this time may show a server that the job had stopped.
    last_job_end: Option<Moment>,
}

impl Failures {
    /// Returns whether PostgreSQL starts and ends again, as it does if a promotion finds no space for WAL.
    pub(crate) fn keeps_crashing(&self) -> bool {
        self.crashes[0].is_some_and(|at| at.elapsed() < CRASH_MAX_AGE)
    }

    pub(crate) fn was_stopped_externally(&self) -> bool {
        (self.external_stop).is_some_and(|at| at.elapsed() < EXTERNAL_STOP_MAX_AGE)
    }

    /// Records that the agent kills this postmaster, which is no crash.
    pub(crate) fn record_kill(&mut self, postmaster: Option<PostmasterIdentity>) {
        self.ended = postmaster.or(self.postmaster);
    }

    fn record_end(&mut self, state: Option<ControlState>) {
        if std::mem::replace(&mut self.ended, self.postmaster) == self.postmaster {
            return;
        }
        let now = Some(Instant::now());
        match state {
            Some(ControlState::ShutDown | ControlState::ShutDownInRecovery) => {
                self.external_stop = now
            }
            _ => self.crashes = [self.crashes[1], now],
        }
    }

    /// Records the result of an action, before the machine learns of it.
    pub(crate) fn record(&mut self, event: &Event, machine: &Machine) {
        let job = machine.job().map(|it| &it.job);
        let should_run =
            machine.memory().state == State::Running && job.is_none() && !machine.global().pause;
        if let Event::Observed { observation, .. } = event {
            self.postmaster = observation.process.postmaster().or(self.postmaster);
        }
        match event {
            Event::JobProgress(JobProgress::Spawned(postmaster)) => {
                self.postmaster = Some(*postmaster)
            }
            Event::ClusterRead(Err(error))
            | Event::Renewed {
                result: RenewalResult::Failed(error),
                ..
            } => {
                let since = self
                    .store
                    .take()
                    .map_or_else(Instant::now, |(since, _)| since);
                self.store = Some((since, error.clone()));
            }
            Event::ClusterRead(Ok(_)) | Event::ClusterFollowed(_) | Event::ClusterUnchanged => {
                self.store = None
            }
            Event::Observed { observation, .. } if observation.wal.is_some() => self.start = None,
            Event::Observed { observation, sent }
                if should_run
                    && !observation.process.is_alive()
                    && self.last_job_end <= Some(*sent) =>
            {
                self.record_end(observation.control.as_ref().map(|it| it.state));
            }
            Event::JobDone(report) => {
                self.last_job_end = Some(clock::now());
                let error = match report {
                    JobReport::Failed(error) => Some(error.clone()),
                    _ => None,
                };
                match job {
                    Some(Job::CreateReplica { .. }) => self.copy = error,
                    Some(Job::Start { .. } | Job::StartPrimary { .. } | Job::Restart { .. }) => {
                        self.start = error
                    }
                    _ => {}
                }
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_postmaster_crashes_once_unless_the_agent_kills_it() {
        let mut failures = Failures::default();
        for (pid, is_killed, expected) in [(1, false, false), (2, true, false), (3, false, true)] {
            failures.postmaster = Some(PostmasterIdentity {
                pid,
                start_ticks: 0,
            });
            if is_killed {
                failures.record_kill(failures.postmaster);
            }
            failures.record_end(None);
            failures.record_end(None);
            assert_eq!(failures.keeps_crashing(), expected, "{pid}");
        }
    }
}
