//! The setting `leader_ttl`.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{Implementation, StoreKind, TestCluster, wait_until};
use serde_json::json;

/// Asynchronous mode. The lease becomes short when Patroni has left, and the primary survives a restart of its agent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_host_is_replaced_after_leader_ttl() -> Result<()> {
    let builder = TestCluster::builder(StoreKind::Etcd3, crate::EXECUTABLE).members(2);
    let builder = builder.dynamic("synchronous_mode", json!(false));
    let mut cluster = builder.start().await?;
    let old = cluster.leader().await?;
    let postmaster = cluster.agents[old].postmaster_pid();

    let new = cluster.others(old)[0];
    cluster.agents[new]
        .sigterm(cluster.timing.failover())
        .await?;
    cluster.run_by(new, Implementation::Patroni)?;
    cluster.start_agent(new)?;
    cluster.wait_healthy().await?;
    let setting = json!({"leader_ttl": 4});
    cluster.agents[old]
        .send("PATCH", "/config", &setting)
        .await?;
    wait_until("the problem", cluster.timing.recovery(), async || {
        let document = cluster.agents[old].get("/cluster").await?.to_string();
        ensure!(document.contains("config.leader-ttl"), "{document}");
        Ok(())
    })
    .await?;
    ensure!(!cluster.agents[old].log().contains("now has a lease"));
    cluster.agents[new]
        .sigterm(cluster.timing.failover())
        .await?;
    cluster.run_by(new, Implementation::Primacy)?;
    cluster.start_agent(new)?;

    wait_short_lease(&cluster, old, 1).await?;
    cluster.agents[old].sigkill().await?;
    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    wait_short_lease(&cluster, old, 2).await?;
    ensure!(cluster.agents[old].postmaster_pid() == postmaster);
    cluster.wait_healthy().await?;

    cluster.agents[old].kill_node().await?;
    // With `ttl`, the lease would last for at least 15 s.
    let within = Duration::from_secs(10);
    cluster.wait_leader_other_than(old, within).await?;
    cluster.pass();
    Ok(())
}

async fn wait_short_lease(cluster: &TestCluster, leader: usize, times: usize) -> Result<()> {
    wait_until("a short lease", cluster.timing.failover(), async || {
        let log = cluster.agents[leader].log();
        ensure!(log.matches("now has a lease of 4 s").count() >= times);
        Ok(())
    })
    .await
}
