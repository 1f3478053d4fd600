//! What the measurements on clusters of `init` share.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use primacy_testkit::hosts::{Clients, Host, Hosts, Node, poll};

/// Time between the attempts of each client. It limits the precision.
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// Time after a fault in which the clients have the machine for themselves. It is the `ttl` of `init`.
pub(crate) const OBSERVATION_DELAY: Duration = Duration::from_secs(10);
/// The seconds that `check` promises when a fast failover is possible.
const FAST_FORECAST: u64 = 2;

/// Runs a measurement on new hosts. Their logs stay if it fails.
pub(crate) async fn on_new_hosts<T>(
    executable: &Path,
    measure: impl AsyncFnOnce(&mut Hosts) -> Result<T>,
) -> Result<T> {
    let logs = format!("/var/tmp/primacy-bench-{}", std::process::id());
    let mut hosts = Hosts::new(executable, logs.as_ref()).await?;
    let result = measure(&mut hosts).await;
    match result {
        Ok(_) => std::fs::remove_dir_all(&logs)?,
        Err(_) => hosts.keep_logs().await?,
    }
    result.with_context(|| format!("the logs are in {logs}"))
}

/// Waits until `check` promises a fast failover to `successor`.
pub(crate) async fn await_promise(hosts: &Hosts, successor: Node) -> Result<()> {
    poll("the promise of a fast failover", async || {
        let failover = &hosts.check(successor.host).await?["failover"];
        let is_fast = failover["seconds"]
            .as_u64()
            .is_some_and(|it| it <= FAST_FORECAST);
        ensure!(
            is_fast && failover["candidate"] == successor.name.to_string(),
            "{failover}"
        );
        Ok(())
    })
    .await
}

/// Waits for a commit through the router, and fails if `leader` lacks an earlier one.
pub(crate) async fn verify_commits(clients: &Clients, leader: Host) -> Result<()> {
    let settled = Instant::now();
    poll("a commit", async || {
        clients
            .routed_since(settled)
            .pop()
            .context("the router's client has none")
    })
    .await?;
    let missing = clients.missing(leader, settled).await?.len();
    ensure!(missing == 0, "{missing} acknowledged commits are missing");
    Ok(())
}
