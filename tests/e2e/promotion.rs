//! A promotion ends although the archive does not respond.

use anyhow::{Result, ensure};
use primacy_testkit::{Failover, StoreKind, TestCluster};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_command_that_hangs_is_ended() -> Result<()> {
    let recovery = json!({"restore_command": "test -e ../../hangs && sleep 600; false"});
    let builder = crate::cluster(StoreKind::Etcd3)
        .failover(Failover::Lease)
        .members(2);
    let mut cluster = builder
        .postgresql("recovery_conf", recovery)
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let old = cluster.leader().await?;
    let marker = cluster.scratch().path().join("hangs");
    std::fs::write(&marker, "")?;
    cluster.agents[old].kill_node().await?;

    let new = cluster
        .wait_leader_other_than(old, cluster.timing.recovery())
        .await?;
    ensure!(
        cluster.agents[new]
            .log()
            .contains("restarting PostgreSQL without it")
    );
    std::fs::remove_file(marker)?;
    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}
