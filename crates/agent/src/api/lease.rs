//! `GET /lease`: the remaining time of the leader's lease, for `primacy top`.
//!
//! The time is not part of `GET /patroni`, because that response is cached.

use serde_json::json;
use tokio::time::Instant;

use super::Api;
use super::answer::Answer;

impl Api {
    pub(super) fn lease(&self) -> Answer {
        let remaining_ms = self.published().lease_until.map(|until| {
            let remaining = until.saturating_duration_since(Instant::now());
            u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX)
        });
        Answer::json(200, json!({"remaining_ms": remaining_ms}))
    }
}
