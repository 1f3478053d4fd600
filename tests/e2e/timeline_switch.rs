//! A second fault while the standby still receives the first WAL file of a new timeline.

use anyhow::{Result, ensure};
use primacy_testkit::{Failover, StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

/// Bytes per second. The WAL of [`ROWS`] then takes 10 s.
const SLOW_LINK: u32 = 1_000_000;
const ROWS: usize = 10_000;

/// Fills most of a WAL file, and switches over. Returns the former leader when it has begun to receive that file again.
async fn interrupt_switch(cluster: &TestCluster, table: &str) -> Result<usize> {
    let old = cluster.wait_healthy().await?;
    let (agent, successor) = (&cluster.agents[old], &cluster.agents[1 - old]);
    let fill = format!(
        "SELECT pg_switch_wal(); CREATE TABLE {table} AS SELECT repeat('x', 1000) FROM generate_series(1, {ROWS})"
    );
    sql::execute(agent.postgres_port, &fill).await?;
    wait_until("the rows", cluster.timing.failover(), async || {
        sql::execute(successor.postgres_port, &format!("TABLE {table} LIMIT 1")).await
    })
    .await?;
    cluster.network()?.limit_rate(old, Some(SLOW_LINK))?;
    let switchover = ["switchover", "--force", "--candidate", &successor.name];
    cluster.control_ok(&switchover).await?;
    cluster.wait_new_leader(old).await?;
    let current = "SELECT pg_walfile_name(pg_current_wal_lsn())";
    let file = sql::text(successor.postgres_port, current).await?;
    wait_until("the new file", cluster.timing.failover(), async || {
        ensure!(agent.data_dir().join("pg_wal").join(&file).exists());
        Ok(())
    })
    .await?;
    Ok(old)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_survives_its_crash_and_the_loss_of_the_new_leader_as_root() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).members(2).store_apart();
    let builder = builder.dynamic("synchronous_mode", json!(false));
    let mut cluster = builder.failover(Failover::Lease).start().await?;

    let standby = interrupt_switch(&cluster, "first").await?;
    let killed = cluster.agents[standby].sigkill_postmaster()?;
    cluster.network()?.limit_rate(standby, None)?;
    wait_until("a new postmaster", cluster.timing.failover(), async || {
        let postmaster = cluster.agents[standby].postmaster_pid();
        ensure!(postmaster.is_some_and(|it| it != killed));
        Ok(())
    })
    .await?;

    let standby = interrupt_switch(&cluster, "second").await?;
    cluster.agents[1 - standby].kill_node().await?;
    cluster.network()?.limit_rate(standby, None)?;
    cluster.wait_new_leader(1 - standby).await?;
    let port = cluster.agents[standby].postgres_port;
    let rows = sql::text(port, "SELECT count(*)::text FROM second").await?;
    ensure!(rows == ROWS.to_string(), "the leader has {rows} rows");
    for agent in &cluster.agents {
        let log = std::fs::read_to_string(agent.dir.join("log/postgresql.log"))?;
        ensure!(!log.contains("PANIC"), "{} has crashed", agent.name);
        ensure!(agent.log().contains("had received only a part of"));
    }

    cluster.start_all()?;
    let writer = cluster.writer().await?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}
