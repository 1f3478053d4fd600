//! `POST /kill`: kills the primary's PostgreSQL, for `primacy drill --kill`.
//!
//! The HA loop sees an ordinary crash. The caller's view of the cluster may be outdated, so the agent checks again that
//! it would hand over, and that a standby has all acknowledged commits.

use primacy_config::SynchronousMode;
use primacy_model::{Role, State};
use serde_json::{Map, Value};
use tokio::time::Instant;

use super::Api;
use super::answer::Answer;
use crate::published::StatusSnapshot;
use crate::request::Request;

impl Api {
    pub(super) async fn kill(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        let published = self.published();
        if let Some(reason) = refusal(&published, &body, Instant::now()) {
            return Err(Answer::text(412, reason));
        }
        // This status is distinct because the caller repeats the request until the agent has read the new setting.
        if !published.global.primary_start_timeout.is_zero() {
            return Err(Answer::text(
                409,
                "primary_start_timeout is not 0, so the agent would restart PostgreSQL without a failover",
            ));
        }
        tracing::warn!("killing PostgreSQL for a failover drill, as requested by POST /kill");
        self.send(Request::Kill).await?;
        Ok(Answer::text(202, "killing PostgreSQL"))
    }
}

fn refusal(
    status: &StatusSnapshot,
    body: &Map<String, Value>,
    now: Instant,
) -> Option<&'static str> {
    if body.get("leader").and_then(Value::as_str) != Some(status.name.as_str()) {
        return Some("leader must be the name of this member");
    }
    if !status.holds_lock(now) || status.role != Role::Primary || status.state != State::Running {
        return Some("this member is not the running primary");
    }
    if status.global.pause {
        return Some("the cluster is paused, so no member would take over");
    }
    let Some(cluster) = status.view(now) else {
        return Some("the store does not respond, so no member could take over");
    };
    let is_lossless = status.global.synchronous_mode != SynchronousMode::Off
        && cluster.sync.has_leader(&status.name)
        && !cluster.sync.standbys.is_empty();
    let allows_loss = body.get("allow_data_loss") == Some(&Value::Bool(true));
    (!is_lossless && !allows_loss)
        .then_some("there is no synchronous standby, so acknowledged commits could be lost")
}
