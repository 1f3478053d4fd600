//! The restart of one member, and its result as text.

use primacy_client::Remote;
use primacy_client::operations::{self, Outcome, Status};
use primacy_model::{Member, MemberName};
use serde_json::json;

/// The result of a restart request.
pub(crate) struct Printed {
    /// Lines to print.
    pub(crate) text: String,
    pub(crate) answered: bool,
    /// PostgreSQL did not start, or not with its new settings.
    pub(crate) start_failed: bool,
}

impl Printed {
    pub(crate) fn of(name: &MemberName, answer: Outcome) -> Self {
        let Some(code) = answer.code else {
            return Printed {
                text: format!("Failed: restart for member {name}, ({})", answer.text),
                answered: false,
                start_failed: false,
            };
        };
        // The lines after the first one are PostgreSQL's error.
        let (result, reason) = match answer.text.split_once('\n') {
            Some((result, reason)) => (result, Some(reason)),
            None => (answer.text.as_str(), None),
        };
        let mut text = match code {
            200 => format!("Success: restart on member {name}"),
            202 => format!("Success: restart scheduled on member {name}"),
            409 => format!("Failed: another restart is already scheduled on member {name}"),
            status => {
                format!("Failed: restart for member {name}, status code={status}, ({result})")
            }
        };
        if let Some(reason) = reason {
            text.push('\n');
            text.push_str(reason);
        }
        Printed {
            text,
            answered: true,
            start_failed: code == 503
                && ["restart failed", "postgres is still starting"].contains(&result),
        }
    }
}

/// Restarts a member now, unless it has lost this role meanwhile.
pub(super) async fn restart_in_role(
    remote: &Remote,
    member: &Member,
    role: &str,
) -> Result<(), String> {
    match operations::restart(remote, member, &json!({"role": role})).await {
        Outcome {
            status: Status::Done,
            ..
        } => Ok(()),
        answer => Err(Printed::of(&member.name, answer).text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_start_is_reported_with_its_reason_and_stops_the_others() {
        let name = MemberName::new("pg1");
        let outcome = |status, body: &str| {
            let body = body.to_owned();
            let outcome = Printed::of(
                &name,
                Outcome {
                    code: Some(status),
                    ..Outcome::new(Status::Refused, body)
                },
            );
            (outcome.text, outcome.start_failed)
        };
        let failed = "Failed: restart for member pg1, status code=503";
        for (status, body, text, stops) in [
            (
                200,
                "restarted successfully",
                "Success: restart on member pg1".to_owned(),
                false,
            ),
            (
                503,
                "restart failed",
                format!("{failed}, (restart failed)"),
                true,
            ),
            (
                503,
                "restart failed\nPostgreSQL exited: FATAL: no memory",
                format!("{failed}, (restart failed)\nPostgreSQL exited: FATAL: no memory"),
                true,
            ),
            (
                503,
                "postgres is still starting",
                format!("{failed}, (postgres is still starting)"),
                true,
            ),
            (
                503,
                "restart conditions are not satisfied",
                format!("{failed}, (restart conditions are not satisfied)"),
                false,
            ),
        ] {
            assert_eq!(outcome(status, body), (text, stops), "{body}");
        }
        assert!(!Printed::of(&name, Outcome::new(Status::Refused, "refused")).answered);
    }
}
