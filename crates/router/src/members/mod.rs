//! Finds the members, and keeps two connections to each: one to its agent, and one to its PostgreSQL.

mod agent;
mod control;
mod directory;

use std::sync::Arc;
use std::time::Duration;

use primacy_config::RouterConfig;
use primacy_net::SessionTls;
use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

use self::agent::Agents;
pub(crate) use self::control::{Connector, Facts};
pub(crate) use self::directory::Directory;
use crate::Router;
use crate::routes::{Routes, State};

/// Time between two attempts to reach a member, and between two polls of an agent without `/routing`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The same while sessions wait for the result. It adds to their outage.
const URGENT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time between two decisions without an event. The topology's time limits are all much longer.
const DECISION_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps the routes current. It returns only if one of its tasks has panicked.
pub(crate) async fn follow(
    router: Arc<Router>,
    config: &RouterConfig,
    tls: SessionTls,
) -> JoinError {
    let agents = Arc::new(Agents::new(router.clone(), &config.ctl));
    let connector = Arc::new(Connector::new(config.role.clone(), tls));
    let mut tasks = JoinSet::new();
    for url in config.members.clone() {
        let agents = agents.clone();
        tasks.spawn(async move { agents.discover(&url).await });
    }
    loop {
        for name in router.routes.update(|state, _| state.directory.take_new()) {
            let (router, agents, connector) = (router.clone(), agents.clone(), connector.clone());
            tasks.spawn(async move {
                tokio::select! {
                    () = agents.follow(&name) => {}
                    () = control::follow(&router.routes, &connector, &name) => {}
                }
            });
        }
        tokio::select! {
            () = sleep(DECISION_INTERVAL) => {}
            () = router.routes.wait_until(|state| state.directory.has_new()) => {}
            Some(Err(panic)) = tasks.join_next() => return panic,
        }
    }
}

/// Waits for `longest`, or only for `shortest` once `is_urgent` holds.
async fn pause(
    routes: &Routes,
    shortest: Duration,
    longest: Duration,
    is_urgent: impl Fn(&State) -> bool,
) {
    let end = tokio::time::Instant::now() + shortest;
    if tokio::time::timeout(longest, routes.wait_until(is_urgent))
        .await
        .is_ok()
    {
        tokio::time::sleep_until(end).await;
    }
}
