//! Asking other members how they are.

use std::time::Duration;

use futures_util::future::join_all;
use primacy_ha::PeerReport;
use primacy_model::MemberName;
use primacy_net::{Bytes, HeaderMap, HttpClient, Method};
use tokio::time::Instant;

/// For the whole answer of a member; all are asked at once, and the dead one is not waited for any longer.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for a leader that has lost its lock. One that works responds within milliseconds.
const FORMER_LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Asks all of them at once, each by its `api_url`. `None`: no answer within [`ASK_TIMEOUT`], or none that
/// tells a WAL position. The HTTP status does not matter: a replica answers its status URL with 503 to those
/// who look for a primary.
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

async fn ask(client: &HttpClient, name: &str, url: &str, deadline: Instant) -> Option<PeerReport> {
    let answer = match client
        .request(Method::GET, url, HeaderMap::new(), Bytes::new(), deadline)
        .await
    {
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
    let status = serde_json::from_slice(&answer.body)
        .ok()
        .and_then(|document| PeerReport::from_json(&document));
    if status.is_none() {
        tracing::debug!("{name} tells no WAL position");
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
            PeerReport::from_json(&document).map(|status| (status.in_recovery, status.position.0))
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
        let status = PeerReport::from_json(&json!({
            "state": "running", "role": "replica", "xlog": {"received_location": 5}, "timeline": 3,
            "tags": {"failover_priority": 2}, "watchdog_failed": true,
        }))
        .unwrap();
        assert_eq!(status.timeline, Some(Timeline(3)));
        assert_eq!(status.tags.failover_priority(), 2);
        assert!(status.watchdog_failed);
    }
}
