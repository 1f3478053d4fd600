//! Problems of steps that keep failing, and of checkpoints.

use std::time::Duration;

use primacy_model::{Problem, ProblemKind, Severity};
use primacy_postgres::Survey;
use tokio::time::Instant;

use crate::failing_steps::{FailedStep, StepKind};
use crate::published::StatusSnapshot;

/// Maximum time from a commit to the end of the next checkpoint, in multiples of `checkpoint_timeout`. PostgreSQL plans for less than two.
const MAX_CHECKPOINT_TIMEOUTS: u32 = 3;
/// Lower limit of that time. A busy disk may need minutes, whatever `checkpoint_timeout` is.
const MIN_CHECKPOINT_TIME: Duration = Duration::from_secs(600);

pub(super) fn problems(status: &StatusSnapshot) -> Vec<Problem> {
    let (name, failures) = (&status.name, &status.failures);
    // The history is written to the store, whose failures have problems of their own.
    let has_store = failures.store.is_none() && failures.refused_write.is_none();
    let is_reported = |it: &&FailedStep| {
        it.keeps_failing()
            && it.attempt.kind != StepKind::Checkpoint
            && (has_store || it.attempt.is_vital)
    };
    let awaits_wal_level =
        (status.pending_restart.as_ref()).is_some_and(|it| it.reasons.contains_key("wal_level"));
    let problem = |FailedStep { attempt, error, .. }: &FailedStep| {
        let text = match attempt.kind {
            StepKind::LogicalSlots(_) if awaits_wal_level => format!(
                "the logical slots on {name} wait for a pending restart, which changes wal_level. Run `primacy restart {} --rolling --pending`",
                status.scope
            ),
            _ => format!("a step keeps failing on {name}: {}: {error}", attempt.name),
        };
        let mut problem = Problem::new(ProblemKind::StepFails, name, text);
        if attempt.is_vital && status.holds_lock(Instant::now()) {
            problem.severity = Severity::Critical;
        }
        problem
    };
    let failed = failures.steps.iter().filter(is_reported);
    let mut found = Vec::from_iter(failed.map(problem));
    // The first finding decides the severity of the joined problem.
    found.sort_by_key(|it| it.severity);
    found
}

/// The last checkpoint of a primary, and since when it is known to lack a transaction. PostgreSQL does not count failed checkpoints.
#[derive(Default)]
pub(super) struct Checkpoints(Option<(String, Instant)>);

impl Checkpoints {
    /// Returns the symptom if the agent's checkpoint after the promotion keeps failing, or if PostgreSQL's own are overdue.
    pub(super) fn symptom(
        &mut self,
        status: &StatusSnapshot,
        survey: Option<&Survey>,
    ) -> Option<String> {
        let overdue = self.overdue(survey, Instant::now());
        let wal = status.observation.wal.as_ref()?;
        let is_first = wal.is_primary() && wal.checkpoint_timeline != wal.timeline;
        let mut steps = status.failures.steps.iter();
        let failed = steps.find(|it| it.attempt.kind == StepKind::Checkpoint && it.keeps_failing());
        match failed.filter(|_| is_first) {
            Some(failed) => Some(failed.error.clone()),
            None => overdue.map(|it| format!("none has ended for {} min", it.as_secs() / 60)),
        }
    }

    fn overdue(&mut self, survey: Option<&Survey>, now: Instant) -> Option<Duration> {
        let before = self.0.take();
        let outdated = survey?.outdated_checkpoint.as_ref()?;
        let same = before.filter(|(position, _)| *position == outdated.position);
        let (_, since) = self
            .0
            .insert(same.unwrap_or((outdated.position.clone(), now)));
        let limit = MAX_CHECKPOINT_TIMEOUTS * Duration::from_secs(outdated.timeout_seconds);
        Some(now - *since).filter(|it| *it > limit.max(MIN_CHECKPOINT_TIME))
    }
}

/// `log` has the last lines of PostgreSQL's log, separated by semicolons. Its other errors are about clients.
pub(super) fn checkpoint_fails(member: &str, symptom: &str, log: &str) -> Problem {
    let lines = log.split(';');
    let mut errors = lines.filter_map(|it| it.get(it.find("ERROR:  could not ")?..));
    let cause = match errors.rfind(|it| it.contains(" file \"") || it.contains(" directory \"")) {
        Some(error) => format!("has: {error}"),
        None => "contains the reason".into(),
    };
    let text = format!("checkpoints fail on {member}: {symptom}. PostgreSQL's log {cause}");
    Problem::new(ProblemKind::CheckpointFails, member, text)
}

#[cfg(test)]
mod tests {
    use primacy_postgres::OutdatedCheckpoint;

    use super::*;

    #[test]
    fn a_checkpoint_is_overdue_only_long_after_a_transaction() {
        let (mut checkpoints, start) = (Checkpoints::default(), Instant::now());
        for (minute, position, expected) in [
            (0, None, None),
            (60, Some("0/1"), None),
            (75, Some("0/1"), None),
            (76, Some("0/1"), Some(16)),
            (77, Some("0/2"), None),
            (99, None, None),
        ] {
            let survey = Survey {
                outdated_checkpoint: position.map(|it: &str| OutdatedCheckpoint {
                    position: it.into(),
                    timeout_seconds: 300,
                }),
                ..Survey::default()
            };
            let now = start + Duration::from_secs(60 * minute);
            let overdue = checkpoints.overdue(Some(&survey), now);
            assert_eq!(overdue.map(|it| it.as_secs() / 60), expected, "{minute}");
        }
    }
}
