//! Sends `POST /wakeup` to members that run Patroni, so that they follow a new leader at once. In strict mode, its first commit waits
//! for them.

use std::time::Duration;

use primacy_model::{Cluster, MemberName, chain};
use primacy_net::{Bytes, HttpClient};
use tokio::time::Instant;

use crate::peers::route;

/// Maximum time for a request. After that time, the member has looked for a new leader by itself.
const WAKEUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The requests that follow a promotion.
#[derive(Default)]
pub(crate) struct Wakeups(Vec<(HttpClient, String)>);

impl Wakeups {
    pub(crate) fn new(client: &HttpClient, cluster: &Cluster, leader: &MemberName) -> Self {
        let members = primacy_ha::members_to_wake(cluster, leader);
        let urls = members.filter_map(|it| route(it.data.api_url.as_deref()?, "wakeup"));
        Wakeups(urls.map(|url| (client.clone(), url)).collect())
    }

    /// Sends each request once, in the background.
    pub(crate) fn send(&self) {
        let deadline = Instant::now() + WAKEUP_TIMEOUT;
        for (client, url) in self.0.clone() {
            tokio::spawn(async move {
                match client.post(&url, Bytes::new(), deadline).await {
                    Ok(answer) => tracing::debug!("POST {url}: {}", answer.status),
                    Err(error) => tracing::debug!("POST {url}: {}", chain(&error)),
                }
            });
        }
    }
}
