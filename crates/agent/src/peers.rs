//! Requests to the REST API of other members.

use std::time::Duration;

use futures_util::future::join_all;
use primacy_ha::PeerReport;
use primacy_model::MemberName;
use primacy_model::api::StatusDocument;
use primacy_net::{HttpClient, HttpError};
use tokio::time::Instant;

/// Maximum time for a member's whole response. Requests run in parallel, so this also bounds the total wait.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for a leader that has lost its lock. A healthy member responds within milliseconds.
const FORMER_LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Requests all `api_url`s in parallel. A report is `None` after a timeout, if the response has no WAL position, or if another member has sent it. The HTTP status is
/// ignored, because a replica responds with 503 if the URL is a primary check.
pub async fn ask_members(
    client: &HttpClient,
    members: impl IntoIterator<Item = (MemberName, String)>,
    former_leader: Option<&MemberName>,
) -> Vec<(MemberName, Option<PeerReport>)> {
    let now = Instant::now();
    join_all(members.into_iter().map(|(name, url)| async move {
        let deadline = match Some(&name) == former_leader {
            true => now + FORMER_LEADER_TIMEOUT,
            false => now + ASK_TIMEOUT,
        };
        let status = ask(client, &name, &url, deadline).await;
        (name, status)
    }))
    .await
}

/// Returns the URL of another route of a member's API.
pub(crate) fn route(api_url: &str, route: &str) -> Option<String> {
    let (base, _) = api_url.rsplit_once('/')?;
    Some(format!("{base}/{route}"))
}

/// Returns whether an agent responds at all. An error of TLS counts, because the certificates may have changed since the client was made.
pub(crate) async fn responds(client: &HttpClient, url: Option<&str>, deadline: Instant) -> bool {
    let Some(url) = url else { return false };
    let response = client.get(url, deadline).await;
    matches!(response, Ok(_) | Err(HttpError::Tls { .. }))
}

async fn ask(client: &HttpClient, name: &str, url: &str, deadline: Instant) -> Option<PeerReport> {
    let answer = match client.get(url, deadline).await {
        Ok(answer) => answer,
        Err(error) => {
            tracing::warn!("Request failed to {name}: GET {url} ({error})");
            return None;
        }
    };
    tracing::info!(
        "Got response from {name} {url}: {}",
        String::from_utf8_lossy(&answer.body)
    );
    let document = StatusDocument::parse(&answer.body)?;
    if let Some(other) = document.agent.name.as_ref().filter(|it| *it != name) {
        tracing::warn!(
            "{other} responded at {url} in place of {name}, so the response is ignored. Correct restapi.connect_address on {name}"
        );
        return None;
    }
    let status = PeerReport::of(&document);
    if status.is_none() {
        tracing::debug!("{name} reports no WAL position");
    }
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::Timeline;
    use serde_json::{Value, json};

    #[test]
    fn documents_of_every_kind_are_read() {
        let read = |document: Value| {
            PeerReport::of(&StatusDocument::from_json(&document))
                .map(|status| (status.in_recovery, status.position.0))
        };
        let replica =
            json!({"role": "replica", "xlog": {"received_location": 5, "replayed_location": 7}});
        let cases = [
            (replica, Some((true, 7))),
            (
                json!({"role": "replica", "wal": {"received_location": 9, "replayed_location": null}}),
                Some((true, 9)),
            ),
            (
                json!({"role": "primary", "xlog": {"location": 8}}),
                Some((false, 8)),
            ),
            (
                json!({"role": "master", "xlog": {"received_location": 3}}),
                Some((false, 0)),
            ),
            (
                json!({"role": "replica", "xlog": {"location": 8}}),
                Some((false, 8)),
            ),
            (json!({"role": "replica", "state": "unknown"}), None),
            (json!({"role": "replica", "xlog": null}), None),
            (json!([1]), None),
        ];
        for (document, expected) in cases {
            assert_eq!(read(document.clone()), expected, "{document}");
        }
    }

    #[test]
    fn everything_that_a_race_needs_is_read() {
        let status = PeerReport::of(&StatusDocument::from_json(&json!({
            "state": "running", "role": "replica", "xlog": {"received_location": 5}, "timeline": 3,
            "tags": {"failover_priority": 2}, "watchdog_failed": true,
        })))
        .unwrap();
        assert_eq!(status.timeline, Some(Timeline(3)));
        assert_eq!(status.tags.failover_priority(), 2);
        assert!(status.watchdog_failed);
    }
}
