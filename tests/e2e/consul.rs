//! Tests features specific to Consul.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_net::SrvResolver;
use primacy_testkit::consul::CATALOG_TIMEOUT;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::store::Store;
use primacy_testkit::{StoreKind, TestCluster, wait_until};
use tokio::time::Instant;

/// After a failover, Consul's DNS returns the new primary. A stopped member disappears from the service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_find_the_primary_by_dns() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Consul).start().await?;
    let writer = cluster.writer().await?;
    let leader = cluster.leader().await?;
    wait_for(&cluster, "primary", &[leader]).await?;
    wait_for(&cluster, "replica", &cluster.others(leader)).await?;

    cluster.agents[leader].kill_node().await?;
    let next = cluster.wait_new_leader(leader).await?;
    wait_for(&cluster, "primary", &[next]).await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.start_agent(leader)?;
    cluster.wait_healthy().await?;
    let others = cluster.others(next);
    wait_for(&cluster, "replica", &others).await?;

    cluster.agents[others[0]]
        .sigterm(cluster.timing.recovery())
        .await?;
    wait_for(&cluster, "replica", &others[1..]).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.start_agent(others[0])?;
    cluster.wait_healthy().await?;
    cluster.finish(ledger).await
}

/// Waits until Consul's DNS names exactly these members for a role.
async fn wait_for(cluster: &TestCluster, role: &str, members: &[usize]) -> Result<()> {
    let Store::Consul(consul) = &cluster.store else {
        return Ok(());
    };
    let resolver = SrvResolver::new(vec![([127, 0, 0, 1], consul.dns_port()).into()]);
    let name = format!("{role}.{SCOPE}.service.consul");
    let mut expected: Vec<u16> = members
        .iter()
        .map(|member| cluster.agents[*member].postgres_port)
        .collect();
    expected.sort_unstable();
    wait_until(&name, CATALOG_TIMEOUT, async || {
        let deadline = Instant::now() + Duration::from_secs(3);
        let found = resolver.lookup(&name, deadline).await;
        let found = found.context("Consul's DNS does not respond")?;
        let mut ports: Vec<u16> = found.into_iter().map(|(_, port)| port).collect();
        ports.sort_unstable();
        ensure!(ports == expected, "{ports:?} instead of {expected:?}");
        Ok(())
    })
    .await
}
