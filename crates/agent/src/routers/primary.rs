//! Finds the primary for a router that has none. The router cannot distinguish a failover from a fault of its own network.

use std::time::Duration;

use primacy_model::api::StatusDocument;
use primacy_net::HttpClient;
use tokio::time::{Instant, sleep};

use super::Routers;
use crate::peers::route;
use crate::published::StatusSnapshot;

/// Maximum time for the leader's health check. A slower leader may be about to be replaced.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum time between two health checks, however many routers ask.
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a result counts. It spans a poll and the next health check.
pub(crate) const PRIMARY_MAX_AGE: Duration = Duration::from_secs(2);

impl Routers {
    /// Starts to test whether the leader is a running primary, unless a test has just run. The result becomes a notice.
    pub(crate) fn look_for_primary(&self, status: &StatusSnapshot, client: HttpClient) {
        let Ok(turn) = self.0.primary_test.clone().try_lock_owned() else {
            return;
        };
        // During a major upgrade, routers wait for all servers of the former version to stop.
        let view = status.view(Instant::now());
        let view = view.filter(|it| it.upgrade_record().is_none_or(|it| it.phase.is_over()));
        let leader = view.and_then(|it| it.leader_member()).and_then(|it| {
            let url = route(it.data.api_url.as_ref()?, "primary")?;
            Some((it.name.to_string(), url))
        });
        let routers = self.clone();
        tokio::spawn(async move {
            let mut primary = None;
            // A primary whose PostgreSQL does not respond passes the check, but has another state.
            if let Some((name, url)) = leader
                && let Ok(answer) = client.get(&url, Instant::now() + HEALTH_TIMEOUT).await
                && answer.status.is_success()
                && StatusDocument::from_json(&answer.json()).is_running()
            {
                primary = Some((name, Instant::now()));
            }
            routers.announce(|it| it.primary = primary);
            sleep(HEALTH_INTERVAL).await;
            drop(turn);
        });
    }
}
