//! The primary's postmaster, or one of its backends, is killed while its agent keeps running.

use anyhow::{Context, Result, ensure};
use primacy_model::Lsn;
use primacy_testkit::{Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::{Value, json};

/// Either the agent starts the server again, or a replica takes over; writes go on, and nothing is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postmaster_killed() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let leader = cluster.leader().await?;
    cluster.agents[leader].sigkill_postmaster()?;
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// A plain `kill` begins a smart shutdown, which the open session would prolong for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_smart_shutdown_is_completed() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let agent = &cluster.agents[cluster.leader().await?];
    let _session = sql::connect(agent.postgres_port, "idle").await?;
    let postmaster = agent.postmaster_pid().context("no postmaster")?;
    processes::signal(postmaster, Signal::SIGTERM);
    wait_until("its end", cluster.timing.failover(), async || {
        ensure!(!processes::alive(postmaster));
        Ok(())
    })
    .await?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// A short recovery stays in place, and a standby replaces a long one. A crash of that standby causes no second failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_replaces_a_long_crash_recovery() -> Result<()> {
    let parameters = json!({"parameters": {"max_wal_size": "4GB"}});
    let cluster = crate::cluster(StoreKind::Embedded)
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();
    let first = cluster.leader().await?;

    // These 320 MB of segments are almost empty, as with `archive_timeout`.
    let switch = "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal();";
    write_wal(&cluster, first, &switch.repeat(20)).await?;
    cluster.agents[first].sigkill_postmaster()?;
    wait_reason(&cluster, first, "that justify a failover").await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    ensure!(cluster.wait_healthy().await? == first, "the leader changed");

    let fill = "SELECT count(pg_logical_emit_message(true, '', repeat('x', 1 << 20))) FROM generate_series(1, 320)";
    write_wal(&cluster, first, fill).await?;
    kill_backend(&cluster, first).await?;
    wait_reason(&cluster, first, "a failover saves at least").await?;
    let second = cluster.wait_new_leader(first).await?;
    cluster.wait_healthy().await?;

    write_wal(&cluster, second, fill).await?;
    cluster.agents[second].sigkill_postmaster()?;
    wait_reason(&cluster, second, "but the last promotion was").await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    ensure!(cluster.wait_healthy().await? == second, "a second failover");

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// Runs statements after a checkpoint, and waits until the standbys have published that they have replayed them.
async fn write_wal(cluster: &TestCluster, leader: usize, statements: &str) -> Result<()> {
    let port = cluster.agents[leader].postgres_port;
    let client = sql::connect(port, "filler").await?;
    client.batch_execute("CHECKPOINT").await?;
    client.batch_execute(statements).await?;
    let end = sql::text(port, "SELECT (pg_current_wal_flush_lsn() - '0/0')::text").await?;
    let end = Lsn(end.parse()?);
    wait_until("the replay", cluster.timing.recovery(), async || {
        let view = cluster.agents[leader].get("/cluster").await?;
        let members = view["members"].as_array().context("members")?;
        let has_replayed = |member: &&Value| {
            let position = member["replay_lsn"].as_str();
            position.and_then(|it| it.parse().ok()) >= Some(end)
        };
        ensure!(members.iter().filter(has_replayed).count() == 2, "{view}");
        Ok(())
    })
    .await?;
    cluster.synchronous_standby().await.map(drop)
}

/// Kills one backend, as the OOM killer does.
async fn kill_backend(cluster: &TestCluster, member: usize) -> Result<()> {
    let client = sql::connect(cluster.agents[member].postgres_port, "victim").await?;
    let kill = client.batch_execute("COPY (SELECT) TO PROGRAM 'kill -9 $PPID'");
    ensure!(kill.await.is_err(), "the backend has survived");
    Ok(())
}

async fn wait_reason(cluster: &TestCluster, member: usize, text: &str) -> Result<()> {
    wait_until(text, cluster.timing.failover(), async || {
        let journal = cluster.agents[member].get("/journal?limit=5000").await?;
        ensure!(journal.to_string().contains(text), "not in the journal");
        Ok(())
    })
    .await
}
