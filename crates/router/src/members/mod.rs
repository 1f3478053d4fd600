//! Finds the members, and keeps two connections to each: one to its agent, and one to its PostgreSQL.

mod agent;
mod barrier;
mod commits;
mod control;
mod directory;
mod memory;
mod outage;
mod outcome;
mod trials;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::sleep;

pub(crate) use self::agent::Agents;
pub(crate) use self::barrier::is_unconfirmed_commit;
pub(crate) use self::commits::Commits;
pub(crate) use self::control::{Connector, Facts};
pub(crate) use self::directory::Directory;
use self::memory::Memory;
pub(crate) use self::outage::Outage;
pub(crate) use self::outcome::{Commit, Outcome, Sighting};
pub(crate) use self::trials::Trials;
pub(crate) use self::writes::{WriteError, Writes};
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
    agents: Arc<Agents>,
    connector: Arc<Connector>,
) -> JoinError {
    let mut tasks = JoinSet::new();
    let mut seeds: Vec<_> = router
        .config
        .members
        .iter()
        .map(|url| (url.clone(), None))
        .collect();
    if let Some(path) = router.config.members_file.clone() {
        let memory = Memory::read(
            &path,
            &router.config.members,
            agents.have_own_authority().await,
        );
        let router = router.clone();
        let others = memory
            .members
            .iter()
            .filter(|url| !router.config.members.contains(url));
        seeds.extend(others.map(|url| (url.clone(), Some(memory.scope.clone()))));
        tasks.spawn(async move { memory.keep(&router, path).await });
    }
    for (url, scope) in seeds {
        let agents = agents.clone();
        tasks.spawn(async move { agents.discover(&url, scope).await });
    }
    let watcher = agents.clone();
    tasks.spawn(async move { watcher.watch_seeds().await });
    let mut outage = outage::Watch::default();
    loop {
        outage.update(&router);
        for name in router.routes.update(|state, _| state.directory.take_new()) {
            let (router, agents, connector) = (router.clone(), agents.clone(), connector.clone());
            tasks.spawn(async move {
                tokio::select! {
                    () = agents.follow(&name) => {}
                    () = control::follow(&router, &connector, &name) => {}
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
