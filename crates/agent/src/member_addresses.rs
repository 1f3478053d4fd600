//! Resolves the host names of the members before they are needed. A leader may send its first request to a member when the store has
//! failed, and DNS may have failed with it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::published::StatusSnapshot;

/// Time between two lookups of a name. A member that moves to another address usually registers again, which causes a lookup at once.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the agent stops.
pub(crate) async fn keep_resolved(mut snapshots: watch::Receiver<Arc<StatusSnapshot>>) {
    let (mut resolved, mut due) = (Vec::new(), Instant::now());
    while snapshots.changed().await.is_ok() {
        let Some(cluster) = snapshots.borrow().view.clone() else {
            continue;
        };
        let members = cluster.members.iter();
        let current: Vec<_> = members
            .flat_map(|member| {
                let urls = [&member.data.api_url, &member.data.conn_url];
                let urls = urls.into_iter().flatten();
                urls.map(|url| (url.clone(), member.session.clone()))
            })
            .collect();
        if current != resolved || due <= Instant::now() {
            for (url, _) in &current {
                primacy_net::resolve_ahead(url);
            }
            (resolved, due) = (current, Instant::now() + REFRESH_INTERVAL);
        }
    }
}
