//! Reports the subscriptions whose rows a synchronous failover can lose, because [`crate::subscriptions`] has not changed them.
//!
//! Roles and databases with the same setting are an operator's choice, so only the verdict of `check` names them.

use primacy_config::SynchronousMode;
use primacy_model::{AsynchronousWriter, Problem, ProblemKind};

use crate::published::StatusSnapshot;

pub(super) fn asynchronous_writers(status: &StatusSnapshot) -> &[AsynchronousWriter] {
    match &status.observation.wal {
        Some(wal) if wal.is_primary() && status.global.synchronous_mode != SynchronousMode::Off => {
            &wal.asynchronous_writers
        }
        _ => &[],
    }
}

pub(super) fn problems(status: &StatusSnapshot) -> Vec<Problem> {
    let problem = |writer: &AsynchronousWriter| {
        let remedy = match &writer.subscription {
            Some(name) => format!(
                "Run `ALTER SUBSCRIPTION {name} SET (synchronous_commit = on)` in that database"
            ),
            None if writer.is_pglogical => "Set pglogical.synchronous_commit = on".into(),
            None => return None,
        };
        let text = format!("a failover can lose rows {writer}, and waits for the lease. {remedy}");
        Some(Problem::new(
            ProblemKind::SubscriptionAsynchronous,
            &status.scope,
            text,
        ))
    };
    asynchronous_writers(status)
        .iter()
        .filter_map(problem)
        .collect()
}
