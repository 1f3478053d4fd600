//! POST and DELETE `/restart`.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::scalar::{parse_int_in, python_str};
use primacy_ha::Answer as Reply;
use primacy_model::api::replies;
use primacy_model::{ScheduledRestart, parse_server_version};
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;

use super::Api;
use super::answer::Answer;
use super::time::Schedule;
use crate::request::{Request, RestartFilters};

/// A validated restart request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RestartRequest {
    /// `None` for an immediate restart.
    pub(crate) schedule: Option<String>,
    pub(crate) filters: RestartFilters,
    pub(crate) timeout: Option<Duration>,
    /// The filters as they are published.
    pub(crate) given: Map<String, Value>,
}

impl RestartRequest {
    /// Validates the fields in the order of the body.
    pub(crate) fn new(
        body: &Map<String, Value>,
        paused: bool,
        now: Timestamp,
    ) -> Result<Self, Answer> {
        let refuse = |text: String| Err(Answer::text(400, text));
        if paused && body.contains_key("schedule") {
            return Err(Answer::text(
                500,
                "Can't schedule restart in the paused state",
            ));
        }
        let mut requested = RestartRequest {
            schedule: None,
            filters: RestartFilters::default(),
            timeout: None,
            given: Map::new(),
        };
        for (key, value) in body {
            let mut given = value.clone();
            match key.as_str() {
                "schedule" => {
                    requested.schedule = Some(Schedule::parse(value, "restart", now)?.to_string());
                    continue;
                }
                "role" => match value.as_str() {
                    Some(role @ ("primary" | "standby_leader" | "replica")) => {
                        requested.filters.role = Some(role.to_owned());
                    }
                    _ => {
                        return refuse(
                            "PostgreSQL role should be either primary, standby_leader, or replica"
                                .into(),
                        );
                    }
                },
                "postgres_version" => {
                    let Some(text) = value.as_str() else {
                        let text =
                            format!("postgres_version is {}, not a string", python_str(value));
                        return Err(Answer::Dropped(text));
                    };
                    match parse_server_version(text) {
                        Ok(number) => requested.filters.below_version = Some(number),
                        Err(text) => return refuse(text),
                    }
                }
                "timeout" => match parse_int_in(value, Some("s"))
                    .and_then(|s| u64::try_from(s).ok())
                {
                    Some(seconds @ 1..) => {
                        requested.timeout = Some(Duration::from_secs(seconds));
                        given = json!(seconds);
                    }
                    _ => return refuse("Timeout should be a positive number of seconds".into()),
                },
                "restart_pending" => requested.filters.pending = true,
                _ => return refuse(format!("Unknown filter for the scheduled restart: {key}")),
            }
            requested.given.insert(key.clone(), given);
        }
        Ok(requested)
    }
}

impl Api {
    /// `POST /restart`. An immediate restart has no timeout here: the HA loop either replies or exits, which closes the channel.
    pub(super) async fn restart(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        let requested =
            RestartRequest::new(&body, self.published().global.pause, Timestamp::now())?;
        let Some(schedule) = requested.schedule else {
            let (reply, answer) = oneshot::channel();
            let request = Request::Restart {
                filters: requested.filters,
                timeout: requested.timeout,
                reply,
            };
            self.send(request).await?;
            return Ok(match answer.await {
                Ok(answer) => restart_answer(answer, primacy_postgres::start_error()),
                Err(_) => Answer::text(400, "restart failed"),
            });
        };
        let restart = ScheduledRestart {
            schedule,
            postmaster_start_time: None,
            filters: requested.given,
        };
        let request = |reply| Request::ScheduleRestart { restart, reply };
        match self.ask(request).await? {
            Reply::Done => Ok(Answer::text(202, "Restart scheduled")),
            Reply::NotMet => Err(Answer::text(409, "Another restart is already scheduled")),
            _ => Err(Answer::Dropped("PostgreSQL does not answer".into())),
        }
    }

    pub(super) async fn delete_restart(&self) -> Result<Answer, Answer> {
        let request = |reply| Request::DeleteScheduledRestart { reply };
        match self.ask(request).await? {
            Reply::Done => Ok(Answer::text(200, "scheduled restart deleted")),
            _ => Err(Answer::text(404, "no restarts are scheduled")),
        }
    }
}

/// Returns the response after a restart. `refusal` is why PostgreSQL did not start with its new settings: then the restart has failed
/// even if PostgreSQL runs with the old ones.
pub(super) fn restart_answer(reply: Reply, refusal: Option<String>) -> Answer {
    match (reply, refusal) {
        (Reply::NotMet, _) => Answer::text(503, "restart conditions are not satisfied"),
        (Reply::Busy(action), _) => Answer::text(503, action + replies::IN_PROGRESS),
        (Reply::TimedOut, _) => Answer::text(503, replies::STILL_STARTING),
        // Patroni's text is the first line.
        (_, Some(reason)) => Answer::text(503, format!("restart failed\n{reason}")),
        (Reply::Done, None) => Answer::text(200, "restarted successfully"),
        (Reply::Refused(_) | Reply::Failed, None) => Answer::text(503, "restart failed"),
    }
}
