//! Standbys that need WAL from the leader before they accept connections.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};

use crate::procedures::{base_backup, shell};

const STOP_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_gets_its_upstream_before_it_accepts_connections() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded).members(2).witness();
    let builder = builder.dynamic("synchronous_mode_strict", true.into());
    let mut cluster = builder.start().await?;
    let leader = cluster.leader().await?;
    let (standby, port) = (1 - leader, cluster.agents[leader].postgres_port);
    let within = cluster.timing.failover();

    // The standby opens after this transaction has ended, and the commit waits for the standby.
    sql::execute(port, "CREATE TABLE t (i int)").await?;
    let batch = sql::connect(port, "batch").await?;
    let savepoints = "SAVEPOINT s; INSERT INTO t VALUES (1);".repeat(100);
    batch.batch_execute(&format!("BEGIN; {savepoints}")).await?;
    sql::execute(port, "CHECKPOINT").await?;
    let position = sql::text(port, "SELECT pg_current_wal_lsn()::text").await?;
    wait_until("the replay of the checkpoint", within, async || {
        let replayed = format!("SELECT (pg_last_wal_replay_lsn() >= '{position}')::text");
        ensure!(sql::text(cluster.agents[standby].postgres_port, &replayed).await? == "true");
        Ok(())
    })
    .await?;
    cluster.agents[standby].sigterm(STOP_TIMEOUT).await?;
    cluster.start_agent(standby)?;
    wait_until("the problem", within, async || {
        let list = cluster.control_ok(&["list"]).await?;
        ensure!(list.contains("more than 64 subtransactions"), "{list}");
        Ok(())
    })
    .await?;
    tokio::time::timeout(within, batch.batch_execute("COMMIT")).await??;
    sql::execute(port, "CHECKPOINT").await?;
    cluster.wait_healthy().await?;

    // A base backup without WAL starts while no member leads, so it cannot be compared before its start.
    cluster.agents[standby].sigterm(STOP_TIMEOUT).await?;
    let backup = base_backup(&cluster, leader, "data");
    shell(&cluster, standby, &format!("rm -r data; {backup} -X none"))?;
    cluster.agents[leader].sigterm(STOP_TIMEOUT).await?;
    cluster.start_agent(standby)?;
    wait_until("the standby's postmaster", within, async || {
        ensure!(cluster.agents[standby].postmaster_pid().is_some());
        Ok(())
    })
    .await?;
    cluster.start_agent(leader)?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([cluster.writer().await?]).await?;
    cluster.finish(ledger).await
}
