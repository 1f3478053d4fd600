//! The network parts the primary from the others, each on a machine of its own. Clients on its side keep trying.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{
    ClusterBuilder, Network, StoreKind, TestCluster, Writer, account, wait_until,
};
use serde_json::{Value, json};
use tokio::time::Instant;

/// From everyone, from the store only, from the other servers only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off() -> Result<()> {
    if !account::may_act_as_root()? {
        return Ok(());
    }
    // The members would otherwise bridge the loss of the store.
    let cluster = on_network(StoreKind::Embedded)
        .dynamic("failsafe_mode", false.into())
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    fails_over(&cluster, &writer, &|network, primary| {
        network.cut_off(primary, None)
    })
    .await?;
    let store_ports = cluster.store.ports();
    fails_over(&cluster, &writer, &|network, primary| {
        network.cut_off(primary, Some(&store_ports))
    })
    .await?;

    // The primary gives its standbys up, or they depose it: whoever changes /sync first.
    let primary = cluster.leader().await?;
    cluster
        .network()?
        .cut_off(primary, Some(&cluster.member_ports()))?;
    writer.wait_progress(cluster.timing.recovery()).await?;
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The primary is heard and hears nothing, so that it never knows what became of its requests; or it hears and is
/// not heard.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_in_one_direction() -> Result<()> {
    if !account::may_act_as_root()? {
        return Ok(());
    }
    let cluster = on_network(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    fails_over(&cluster, &writer, &|network, primary| {
        network.deafen(primary, None)
    })
    .await?;
    fails_over(&cluster, &writer, &|network, primary| {
        network.mute(primary, None)
    })
    .await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The primary and one replica cannot talk to each other, and the third member talks to both. Whatever the store makes of
/// that, there is a primary that commits, and the members do not take the lead from each other on and on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_between_two() -> Result<()> {
    if !account::may_act_as_root()? {
        return Ok(());
    }
    let cluster = on_network(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let primary = cluster.leader().await?;
    let other = cluster.synchronous_standby().await?;
    cluster.network()?.cut(primary, other, None)?;
    cluster.network()?.cut(other, primary, None)?;
    let until = Instant::now() + 2 * cluster.timing.ttl;
    while Instant::now() < until {
        writer.wait_progress(cluster.timing.recovery()).await?;
    }
    let timeline = writer.last().map_or(0, |last| last.timeline);
    ensure!(timeline <= 3, "the lead moved {} times", timeline - 1);
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The host of the synchronous standby is lost without a word. Commits wait for it for seconds, neither until its member key
/// expires nor until PostgreSQL gives the connection up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_standby_is_replaced() -> Result<()> {
    if !account::may_act_as_root()? {
        return Ok(());
    }
    let cluster = on_network(StoreKind::Embedded)
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": {"wal_sender_timeout": "60s"}}),
        )
        .dynamic("ttl", json!(60))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let leader = cluster.leader().await?;
    // The second one leaves the primary alone, but with its store.
    let servers = cluster.member_ports();
    let mut lost = None;
    for ports in [None, Some(&servers[..])] {
        wait_until(
            "another synchronous standby",
            cluster.timing.failover(),
            async || {
                ensure!(Some(cluster.synchronous_standby().await?) != lost);
                Ok(())
            },
        )
        .await?;
        let standby = cluster.synchronous_standby().await?;
        lost = Some(standby);
        cluster.network()?.cut_off(standby, ports)?;
        writer.wait_progress(Duration::from_secs(10)).await?;
        ensure!(cluster.leader().await? == leader, "the lead moved");
    }
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// With such a cut another member takes over. The old primary acknowledges nothing more, and stops with its lease at the latest.
/// Healed, it follows.
async fn fails_over(
    cluster: &TestCluster,
    writer: &Writer,
    cut: &dyn Fn(&Network, usize) -> Result<()>,
) -> Result<()> {
    let old = cluster.leader().await?;
    cut(cluster.network()?, old)?;
    let timeout = cluster.timing.failover();
    let new = cluster.wait_leader_other_than(old, timeout).await?;
    wait_until("the old primary to stop", timeout, async || {
        ensure!(cluster.leader().await? == new);
        Ok(())
    })
    .await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.network()?.heal()?;
    ensure!(cluster.wait_healthy().await? == new, "the lead moved back");
    Ok(())
}

/// Streams that a cut silenced end soon, rather than after PostgreSQL's minute.
pub(crate) fn on_network(store: StoreKind) -> ClusterBuilder {
    let parameters: Value = json!({
        "max_connections": 40,
        "max_wal_senders": 8,
        "max_replication_slots": 8,
        "wal_log_hints": "on",
        "hot_standby": "on",
        "wal_sender_timeout": "5s",
        "wal_receiver_timeout": "5s",
    });
    crate::cluster(store).on_network().dynamic(
        "postgresql",
        json!({"use_pg_rewind": true, "parameters": parameters}),
    )
}
