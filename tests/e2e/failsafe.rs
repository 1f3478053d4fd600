//! In failsafe mode, the primary survives a store outage longer than `ttl` if every member accepts it.

use anyhow::{Context, Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, Writer, account, wait_until};
use serde_json::json;
use tokio::time::Instant;

/// First only the primary loses the store: its leader key expires, but no member takes over. Then all members lose the store. Finally a
/// replica becomes unreachable too, and the primary must assume that it was promoted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_gone_in_failsafe_mode() -> Result<()> {
    if !account::may_act_as_root()? {
        return Ok(());
    }
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .on_network()
        .dynamic("failsafe_mode", json!(true))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();
    let primary = cluster.leader().await?;
    let postmaster = cluster.agents[primary].postmaster_pid();
    wait_listed(&cluster, primary).await?;
    let ports = cluster.store.ports();

    cluster.network()?.cut_off(primary, Some(&ports))?;
    stays(&cluster, &writer, primary).await?;
    cluster.network()?.heal()?;
    returns(&cluster, primary).await?;

    for member in 0..cluster.agents.len() {
        cluster.network()?.cut_off(member, Some(&ports))?;
    }
    stays(&cluster, &writer, primary).await?;
    ensure!(
        cluster.agents[primary].postmaster_pid() == postmaster,
        "the server was restarted"
    );

    let lost = cluster.others(primary)[0];
    cluster.agents[lost].kill_node().await?;
    wait_until(
        "the primary to be demoted",
        2 * cluster.timing.ttl,
        async || {
            let status = cluster.agents[primary].check("/primary").await?;
            ensure!(status == 503, "it says {status}");
            Ok(())
        },
    )
    .await?;
    cluster.network()?.heal()?;
    cluster.start_agent(lost)?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_outage_is_bridged_by_default() -> Result<()> {
    let mut builder = crate::cluster(StoreKind::Etcd3);
    // The embedded store has no servers of its own that could be killed, so its ports are blocked instead.
    let is_embedded = crate::store(StoreKind::Etcd3) == StoreKind::Embedded;
    if is_embedded {
        builder = builder.on_network();
    }
    let cluster = builder.start().await?;
    let writer = cluster.writer().await?;
    let primary = cluster.leader().await?;
    let postmaster = cluster.agents[primary].postmaster_pid();
    wait_listed(&cluster, primary).await?;
    if is_embedded {
        for member in 0..cluster.agents.len() {
            cluster
                .network()?
                .cut_off(member, Some(&cluster.store.ports()))?;
        }
        stays(&cluster, &writer, primary).await?;
        cluster.network()?.heal()?;
    } else {
        cluster.store.kill()?;
        stays(&cluster, &writer, primary).await?;
        cluster.store.start_again().await?;
    }
    returns(&cluster, primary).await?;
    ensure!(
        cluster.agents[primary].postmaster_pid() == postmaster,
        "the server was restarted"
    );
    let ledger = TestCluster::collect(vec![writer]).await?;
    cluster.finish(ledger).await
}

/// Checks that `primary` stays the only primary for longer than `ttl`, and that every member reports failsafe mode as active.
async fn stays(cluster: &TestCluster, writer: &Writer, primary: usize) -> Result<()> {
    let until = Instant::now() + cluster.timing.ttl + 2 * cluster.timing.loop_wait;
    while Instant::now() < until {
        ensure!(cluster.leader().await? == primary, "the lead moved");
        tokio::time::sleep(cluster.timing.loop_wait / 8).await;
    }
    writer.wait_progress(cluster.timing.failover()).await?;
    for agent in &cluster.agents {
        let status = agent.get("/patroni").await?;
        ensure!(
            status["failsafe_mode_is_active"] == true,
            "{}: {status}",
            agent.name
        );
    }
    Ok(())
}

/// Heals the network and checks that the primary regains the leader lock on the same timeline.
async fn returns(cluster: &TestCluster, primary: usize) -> Result<()> {
    wait_until(
        "failsafe mode to end",
        cluster.timing.recovery(),
        async || {
            ensure!(cluster.leader().await? == primary, "the lead moved");
            let status = cluster.agents[primary].get("/patroni").await?;
            ensure!(status["failsafe_mode_is_active"].is_null(), "{status}");
            ensure!(status["cluster_unlocked"].is_null(), "{status}");
            ensure!(status["timeline"] == 1, "{status}");
            Ok(())
        },
    )
    .await?;
    ensure!(cluster.wait_healthy().await? == primary, "the lead moved");
    Ok(())
}

async fn wait_listed(cluster: &TestCluster, primary: usize) -> Result<()> {
    wait_until(
        "all members in /failsafe",
        cluster.timing.failover(),
        async || {
            let map = cluster.agents[primary].get("/failsafe").await?;
            let names = map.as_object().context("no object")?.len();
            ensure!(names == 3, "{map}");
            Ok(())
        },
    )
    .await
}
