//! Tests features specific to Consul.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_net::SrvResolver;
use primacy_testkit::consul::CATALOG_TIMEOUT;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::store::Store;
use primacy_testkit::{Failover, StoreKind, TestCluster, wait_until};
use tokio::time::Instant;

/// After a failover, Consul's DNS returns the new primary. A stopped member disappears from the service, and a lost service returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_find_the_primary_by_dns() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Consul)
        .failover(Failover::Lease)
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let leader = cluster.leader().await?;
    wait_for(&cluster, "primary", &[leader]).await?;
    wait_for(&cluster, "replica", &cluster.others(leader)).await?;

    if let Store::Consul(consul) = &cluster.store {
        for agent in &cluster.agents {
            let path = format!("/v1/agent/service/deregister/{SCOPE}/{}", agent.name);
            consul.request(0, "PUT", &path).await?;
        }
        wait_until("the services", cluster.timing.failover(), async || {
            let services = consul
                .request(0, "GET", "/v1/agent/services")
                .await?
                .json()?;
            ensure!(
                services.as_object().is_some_and(|all| all.len() == 3),
                "{services}"
            );
            Ok(())
        })
        .await?;
        // The Consul agent of the tests leaves on SIGINT only.
        let log = cluster.agents[leader].log();
        ensure!(log.contains("skip_leave_on_interrupt"), "no warning");
    }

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

/// The primary is cut off, and its session ends at once, as it does if one of `consul.checks` fails. No standby leads while it accepts writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_ends_early_as_root() -> Result<()> {
    let cluster = crate::partition::on_network(StoreKind::Consul)
        .failover(Failover::Lease)
        .dynamic("synchronous_mode", false.into())
        // Otherwise agents that have just started wait for every silent member.
        .dynamic("failsafe_mode", false.into())
        .dynamic("ttl", 40.into())
        .dynamic("retry_timeout", 15.into())
        .start()
        .await?;
    let Store::Consul(consul) = &cluster.store else {
        return Ok(());
    };
    let writers = cluster.direct_writers();
    let old = cluster.leader().await?;
    let other = cluster.others(old)[0];
    writers[old]
        .wait_progress(cluster.timing.failover())
        .await?;
    let key = format!("/v1/kv/service/{SCOPE}/leader");
    let key = consul.request(other, "GET", &key).await?.json()?;
    let session = key[0]["Session"].as_str().context("no session")?;
    cluster.network()?.cut_off(old, None)?;
    wait_until("the end of the session", CATALOG_TIMEOUT, async || {
        let path = format!("/v1/session/destroy/{session}");
        consul.request(other, "PUT", &path).await
    })
    .await?;
    let timeout = cluster.timing.recovery();
    let new = cluster.wait_leader_other_than(old, timeout).await?;
    writers[new].wait_progress(timeout).await?;
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;
    TestCluster::collect(writers)
        .await?
        .verify_single_writer()?;
    cluster.pass();
    Ok(())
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
