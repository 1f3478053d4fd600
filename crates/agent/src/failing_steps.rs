//! Remembers the errors of the steps and jobs that have no problem of their own. One rule decides when a step keeps failing.

use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use primacy_config::GlobalConfig;
use primacy_ha::{Job, LocalStep, Step};
use tokio::time::Instant;

/// Minimum time between the first and the last failure of a step that keeps failing. A restart or a switchover causes shorter series.
const MIN_DURATION: Duration = Duration::from_secs(5);

/// Identifies a step, whatever its arguments are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StepKind {
    Local(Discriminant<LocalStep>),
    Job(Discriminant<Job>),
    /// In this database.
    LogicalSlots(String),
    Checkpoint,
    Settings,
    TransientSettings,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    pub(crate) kind: StepKind,
    pub(crate) name: String,
    /// A leader needs the step to accept writes, or to protect them.
    pub(crate) is_vital: bool,
}

impl Attempt {
    pub(crate) fn new(kind: StepKind, name: impl Into<String>) -> Self {
        Attempt {
            is_vital: !matches!(kind, StepKind::LogicalSlots(_) | StepKind::Checkpoint),
            kind,
            name: name.into(),
        }
    }

    /// Returns `None` if the step has a problem of its own.
    pub(crate) fn of_step(step: &LocalStep) -> Option<Self> {
        let is_vital = match step {
            LocalStep::ActivateWatchdog { .. } => return None,
            LocalStep::ChangeSlots(_) | LocalStep::WriteHistory(_) | LocalStep::RepairFiles(_) => {
                false
            }
            _ => true,
        };
        Some(Attempt {
            kind: StepKind::Local(discriminant(step)),
            name: Step::Local(step.clone()).to_string(),
            is_vital,
        })
    }

    /// Returns `None` if the job has a problem of its own.
    pub(crate) fn of_job(job: &Job) -> Option<Self> {
        match job {
            Job::CreateReplica { .. }
            | Job::Start { .. }
            | Job::StartPrimary { .. }
            | Job::Restart { .. }
            | Job::Upgrade(_) => None,
            _ => Some(Attempt::new(StepKind::Job(discriminant(job)), job.name())),
        }
    }
}

/// A step whose last attempt has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FailedStep {
    pub(crate) attempt: Attempt,
    pub(crate) error: String,
    first: Instant,
    last: Instant,
}

impl FailedStep {
    pub(crate) fn keeps_failing(&self) -> bool {
        self.last >= self.first + MIN_DURATION
    }
}

/// Clones share the list. The task that performs a step records its result.
#[derive(Clone, Default)]
pub(crate) struct FailingSteps(Arc<Mutex<Vec<FailedStep>>>);

impl FailingSteps {
    /// Records the result of an attempt. Returns whether its error is new.
    pub(crate) fn record(&self, attempt: Attempt, error: Option<&String>) -> bool {
        let (mut steps, now) = (self.0.lock(), Instant::now());
        let known = steps.iter().position(|it| it.attempt.kind == attempt.kind);
        let Some(error) = error else {
            known.map(|index| steps.remove(index));
            return false;
        };
        let mut failed = FailedStep {
            attempt,
            error: error.clone(),
            first: now,
            last: now,
        };
        let Some(index) = known else {
            steps.push(failed);
            return true;
        };
        failed.first = steps[index].first;
        std::mem::replace(&mut steps[index], failed).error != *error
    }

    /// Forgets all failures, because another role needs other steps.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Returns the failed steps, and forgets those that the agent no longer attempts. It repeats each within `loop_wait`.
    pub(crate) fn current(&self, global: &GlobalConfig) -> Vec<FailedStep> {
        let max_age = 2 * global.loop_wait + global.retry_timeout;
        let mut steps = self.0.lock();
        steps.retain(|it| it.last.elapsed() <= max_age);
        steps.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_step_keeps_failing_until_it_succeeds_or_is_given_up() {
        let (steps, global) = (FailingSteps::default(), GlobalConfig::default());
        let (promote, error) = (Attempt::of_job(&Job::Promote).unwrap(), "full".to_owned());
        let other = Attempt::new(StepKind::Settings, "other");
        for (seconds, result, expected) in [
            (0, Some((&promote, Some(&error))), Some(false)),
            (4, Some((&promote, Some(&error))), Some(false)),
            (9, Some((&other, None)), Some(false)),
            (1, Some((&promote, Some(&error))), Some(true)),
            (1, Some((&promote, None)), None),
            (1, Some((&promote, Some(&error))), Some(false)),
            (600, None, None),
        ] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            if let Some((attempt, error)) = result {
                steps.record(attempt.clone(), error);
            }
            let found = steps.current(&global);
            assert_eq!(found.first().map(FailedStep::keeps_failing), expected);
        }
    }
}
