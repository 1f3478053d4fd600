//! In quorum mode, the only standby with the last commit restarts, and reports less WAL than it has.

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Failover, StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

async fn delay_replay(cluster: &TestCluster, standbys: [usize; 2]) -> Result<()> {
    let setting = "postgresql.recovery_conf.recovery_min_apply_delay=1h";
    cluster
        .control_ok(&["edit-config", SCOPE, "--force", "-s", setting])
        .await?;
    wait_until("the delay", cluster.timing.recovery(), async || {
        for standby in standbys {
            let port = cluster.agents[standby].postgres_port;
            ensure!(sql::text(port, "SHOW recovery_min_apply_delay").await? == "1h");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn race_votes_wait_for_the_replay_after_a_power_loss() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3)
        .failover(Failover::Lease)
        .dynamic("synchronous_mode", json!("quorum"));
    let mut cluster = builder.start().await?;
    let (old, timeout) = (cluster.leader().await?, cluster.timing.recovery());
    let standbys @ [complete, behind] = [(old + 1) % 3, (old + 2) % 3];
    let port = cluster.agents[old].postgres_port;

    // Replay stops at this commit, so both standbys report the same position after a restart.
    delay_replay(&cluster, standbys).await?;
    sql::execute(port, "CREATE TABLE orders (id int)").await?;
    wait_until("both standbys to confirm", timeout, async || {
        let query = "SELECT count(*)::text FROM pg_stat_replication WHERE flush_lsn = pg_current_wal_flush_lsn() AND sync_state = 'quorum'";
        ensure!(sql::text(port, query).await? == "2");
        Ok(())
    }).await?;

    // The frozen agent cannot remove a standby from `/sync`.
    cluster.agents[old].sigstop()?;
    cluster.agents[behind].kill_node().await?;
    sql::execute(port, "INSERT INTO orders VALUES (1)").await?;
    cluster.agents[complete].kill_node().await?;
    cluster.agents[old].kill_node().await?;
    for standby in standbys {
        cluster.start_agent(standby)?;
    }
    wait_until("the vote to be refused", timeout, async || {
        let journal = cluster.agents[behind].get("/journal").await?.to_string();
        ensure!(journal.contains("cannot vote before"), "{journal}");
        Ok(())
    })
    .await?;

    // Without a leader, the agents do not change recovery settings.
    for standby in standbys {
        let port = cluster.agents[standby].postgres_port;
        sql::execute(port, "ALTER SYSTEM SET recovery_min_apply_delay = 0").await?;
        sql::execute(port, "SELECT pg_reload_conf()").await?;
    }
    ensure!(cluster.wait_new_leader(old).await? == complete);
    let port = cluster.agents[complete].postgres_port;
    ensure!(sql::text(port, "SELECT count(*)::text FROM orders").await? == "1");
    cluster.pass();
    Ok(())
}
