//! `POST /check`: runs the tests that are too costly for each pass. It changes nothing, and is protected because it opens connections.

use std::time::Duration;

use primacy_config::GucMap;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;

use super::Api;
use super::answer::Answer;
use crate::problems::CheckRequest;
use crate::request::Request;

/// Maximum time for all tests, several of which may wait for a host that is down.
const TIMEOUT: Duration = Duration::from_secs(25);

impl Api {
    pub(super) async fn check(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        if let Some(upstreams) = body.get("upstreams") {
            return self.check_upstreams(upstreams).await;
        }
        let parameters = match body.get("parameters") {
            None => None,
            Some(Value::Object(parameters)) => Some(GucMap::from_object(parameters)),
            Some(_) => return Err(Answer::text(400, "parameters must be an object")),
        };
        let tests = async {
            let monitor = self.checks.as_ref()?;
            self.ask(|reply| Request::Observe { reply }).await.ok()?;
            let (reply, problems) = oneshot::channel();
            monitor
                .send(CheckRequest { parameters, reply })
                .await
                .ok()?;
            problems.await.ok()
        };
        match tokio::time::timeout(TIMEOUT, tests).await {
            Ok(Some(problems)) => Ok(Answer::json(200, json!({"problems": problems}))),
            _ => Err(Answer::text(503, "the tests did not end in time")),
        }
    }
}
