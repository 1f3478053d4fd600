//! Network partitions isolate the primary while clients keep trying to write to it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{
    ClusterBuilder, Failover, Network, StoreKind, TestCluster, Writer, sql, wait_until,
};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

mod quick {
    use super::*;

    /// Cuts the primary off from everything, then from only the store, then from only the other members.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cut_off_as_root() -> Result<()> {
        // The members would otherwise bridge the loss of the store.
        let cluster = on_network(StoreKind::Embedded)
            .failover(Failover::Lease)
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

        // Either the primary drops its standbys or they depose it, depending on which side changes `/sync` first.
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
}

/// Drops only the primary's incoming packets, so its requests have unknown outcomes. Then drops only its outgoing packets.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_in_one_direction_as_root() -> Result<()> {
    let cluster = on_network(StoreKind::Embedded)
        .failover(Failover::Lease)
        .start()
        .await?;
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

/// The primary and one replica cannot reach each other, but the third member reaches both. Writes must continue without repeated failovers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_between_two_as_root() -> Result<()> {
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

/// The synchronous standby's host becomes unreachable. Commits resume within seconds, before its member key or connection times out, also if
/// unsent WAL has filled the socket.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_standby_is_replaced_as_root() -> Result<()> {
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
    // The second cut leaves the primary without standbys, but the store keeps its quorum.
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
        let client = sql::connect(cluster.agents[leader].postgres_port, "bulk").await?;
        cluster.network()?.cut_off(standby, ports)?;
        let bulk = "SET synchronous_commit = local; SELECT pg_logical_emit_message(true, '', repeat('x', 12000000))";
        client.batch_execute(bulk).await?;
        writer.wait_progress(Duration::from_secs(10)).await?;
        let log = cluster.agents[leader].log();
        ensure!(!log.contains("cannot end the connection"), "{log}");
        ensure!(cluster.leader().await? == leader, "the lead moved");
    }
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Both standbys lose their streams, and a checkpoint gives up their slots. It signals each walsender once, which is too little if the
/// socket is full. In the asynchronous round, no commit waits that would make the agent end a connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_walsenders_block_neither_commits_nor_checkpoints_as_root() -> Result<()> {
    for is_synchronous in [true, false] {
        let parameters = json!({"wal_sender_timeout": "10min"});
        let cluster = on_network(StoreKind::Embedded)
            .merge_dynamic("postgresql", &json!({"parameters": parameters}))
            .dynamic("synchronous_mode", json!(is_synchronous))
            .start()
            .await?;
        let leader = cluster.wait_healthy().await?;
        let port = cluster.agents[leader].postgres_port;
        // PostgreSQL 12 never gives up a slot.
        if sql::text(port, "SHOW server_version_num")
            .await?
            .starts_with("12")
        {
            cluster.pass();
            break;
        }
        let client = sql::connect(port, "bulk").await?;
        for statement in [
            "ALTER SYSTEM SET max_slot_wal_keep_size = '16MB'",
            "ALTER SYSTEM SET wal_keep_size = 0",
            "SELECT pg_reload_conf()",
        ] {
            client.batch_execute(statement).await?;
        }
        for standby in cluster.others(leader) {
            cluster.network()?.cut(standby, leader, Some(&[port]))?;
        }
        for statement in [
            "SET synchronous_commit = local",
            "SELECT pg_logical_emit_message(true, '', repeat('x', 60000000))",
            "CHECKPOINT",
            "RESET synchronous_commit",
            "CREATE TABLE committed ()",
        ] {
            let done = timeout(cluster.timing.recovery(), client.batch_execute(statement));
            done.await.with_context(|| format!("{statement} hangs"))??;
        }
        cluster.pass();
    }
    Ok(())
}

/// Applies the cut and checks that another member takes over, the old primary stops, and it rejoins after the network heals.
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

/// Returns a builder with a test network and replication timeouts much shorter than PostgreSQL's default minute.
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
