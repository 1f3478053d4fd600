//! The changes that the commands, `top`, and the console make. Each returns its result as data, and prints nothing.

mod action;
pub mod claim;
pub mod config;
pub mod failover;
pub mod overrides;
pub mod pause;
pub mod records;
pub mod settings;
pub mod switchover;
pub mod synchronous;

use std::time::Duration;

use primacy_model::Member;
use primacy_model::api::replies;
use primacy_net::Method;
use serde_json::Value;

pub use self::action::{Action, Operation};
use crate::Remote;
use crate::http::{Answer, ErrorKind, REQUEST_TIMEOUT, RequestError};

/// Maximum time for an immediate restart. It covers the shutdown checkpoint of a large, busy server and a possible crash recovery.
const RESTART_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Done,
    /// The work has begun, or is scheduled.
    Requested,
    Refused,
    /// The change may have happened, or may still happen.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub status: Status,
    /// The status code, if a member has responded.
    pub code: Option<u16>,
    /// The member's response, or the error.
    pub text: String,
}

impl Status {
    pub fn name(self) -> &'static str {
        match self {
            Status::Done => "done",
            Status::Requested => "requested",
            Status::Refused => "failed",
            Status::Unknown => "unknown",
        }
    }
}

impl Outcome {
    pub fn new(status: Status, text: impl ToString) -> Self {
        Outcome {
            status,
            code: None,
            text: text.to_string(),
        }
    }

    fn of(response: Result<Answer, RequestError>) -> Self {
        match response {
            Ok(Answer {
                status: code, body, ..
            }) => {
                let status = match code {
                    200 => Status::Done,
                    202 => Status::Requested,
                    // A proxy has lost the response. Patroni's API has only texts for the other two.
                    504 => Status::Unknown,
                    _ if body.to_lowercase().contains(replies::STATUS_UNKNOWN)
                        || body.starts_with(replies::STILL_STARTING) =>
                    {
                        Status::Unknown
                    }
                    _ => Status::Refused,
                };
                Outcome {
                    status,
                    code: Some(code),
                    text: body,
                }
            }
            Err(error) if error.kind == ErrorKind::NoResponse => {
                Outcome::new(Status::Unknown, error)
            }
            Err(error) => Outcome::new(Status::Refused, error),
        }
    }
}

/// `conditions` is the body of `POST /restart`.
pub async fn restart(remote: &Remote, member: &Member, conditions: &Value) -> Outcome {
    let timeout = conditions
        .get("schedule")
        .map_or(RESTART_TIMEOUT, |_| REQUEST_TIMEOUT);
    Outcome::of(
        remote
            .members
            .send(member, Method::POST, "restart", Some(conditions), timeout)
            .await,
    )
}

/// `options` is the body of `POST /reinitialize`.
pub async fn reinitialize(remote: &Remote, member: &Member, options: &Value) -> Outcome {
    match Outcome::of(
        remote
            .members
            .send(
                member,
                Method::POST,
                "reinitialize",
                Some(options),
                REQUEST_TIMEOUT,
            )
            .await,
    ) {
        // The member responds before the copy.
        begun if begun.status == Status::Done => Outcome {
            status: Status::Requested,
            ..begun
        },
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_confirmation_is_done_and_only_a_certain_failure_has_failed() {
        let answer = |status, body: &str| {
            Ok(Answer {
                status,
                body: body.into(),
                date: None,
                clock: None,
            })
        };
        let error = |kind| {
            Err(RequestError {
                kind,
                text: String::new(),
            })
        };
        for (response, expected) in [
            (answer(200, "Successfully switched over"), Status::Done),
            (answer(202, "Switchover scheduled"), Status::Requested),
            (answer(503, "Switchover status unknown"), Status::Unknown),
            (answer(504, "Gateway Timeout"), Status::Unknown),
            (answer(503, "Switchover failed"), Status::Refused),
            (error(ErrorKind::NotSent), Status::Refused),
            (error(ErrorKind::NoResponse), Status::Unknown),
        ] {
            assert_eq!(Outcome::of(response).status, expected);
        }
    }
}
