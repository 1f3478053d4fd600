//! The requests to one member.
//!
//! Patroni has no `/journal`, `/lease`, or `/routing`. It responds to unknown paths with its status document.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::api::StatusDocument;
use primacy_model::routing::RouterStatus;
use primacy_model::{JournalRecord, Member};
use primacy_net::Method;
use serde_json::Value;
use tokio::time::Instant;

use super::snapshot::{JOURNAL_LIMIT, MemberResponse};
use crate::http::MemberApi;

/// Maximum time for a response. An agent waits up to 1.5 s for its PostgreSQL.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct MemberPoller {
    /// The time of the newest known journal entry, by the member's clock.
    journal_since: Option<Timestamp>,
    lacks_journal: bool,
}

impl MemberPoller {
    pub(crate) async fn poll(
        &mut self,
        api: &MemberApi,
        member: &Member,
    ) -> Result<MemberResponse, String> {
        // Another program may respond after a silence, for example during the migration from Patroni.
        let document = get(api, member, "")
            .await
            .inspect_err(|_| self.lacks_journal = false)?;
        let (lease_until, journal, routing) = match self.lacks_journal {
            true => (None, None, Ok(Value::Null)),
            false => tokio::join!(
                lease_until(api, member),
                self.journal(api, member),
                get(api, member, "routing")
            ),
        };
        Ok(MemberResponse {
            document: Some(StatusDocument::from_json(&document)),
            lease_until,
            journal,
            routers: RouterStatus::list_from_json(&routing.unwrap_or_default()),
        })
    }

    async fn journal(&mut self, api: &MemberApi, member: &Member) -> Option<Vec<JournalRecord>> {
        let since = self.journal_since.map(|at| format!("&since={at}"));
        let path = format!("journal?limit={JOURNAL_LIMIT}{}", since.unwrap_or_default());
        let answer = api
            .call(member, Method::GET, &path, None, RESPONSE_TIMEOUT)
            .await
            .ok()?;
        let response: Value = serde_json::from_str(&answer.body).ok()?;
        // The member's clock was set back.
        self.journal_since
            .take_if(|since| answer.clock.is_some_and(|now| now < *since));
        self.lacks_journal = !response.is_array();
        let records: Vec<JournalRecord> = serde_json::from_value(response).ok()?;
        self.journal_since = records
            .last()
            .map(|it| it.at)
            .filter(|at| answer.clock.is_none_or(|now| *at <= now))
            .or(self.journal_since);
        Some(records)
    }
}

async fn lease_until(api: &MemberApi, member: &Member) -> Option<Instant> {
    let sent_at = Instant::now();
    let remaining = get(api, member, "lease").await.ok()?["remaining_ms"].as_u64()?;
    sent_at.checked_add(Duration::from_millis(remaining))
}

async fn get(api: &MemberApi, member: &Member, path: &str) -> Result<Value, String> {
    let response = api
        .call(member, Method::GET, path, None, RESPONSE_TIMEOUT)
        .await?;
    serde_json::from_str(&response.body)
        .map_err(|_| format!("status code {} without JSON", response.status))
}
