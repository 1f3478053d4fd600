//! The leader of a standby cluster: its name on the remote primary, and its lock in maintenance mode.

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use crate::standby_cluster::wait_standby_leader;

/// Waits until this is the only standby of a server.
async fn wait_sender(cluster: &TestCluster, port: u16, name: &str) -> Result<()> {
    let what = format!("{name} to stream from port {port}");
    wait_until(&what, cluster.timing.recovery(), async || {
        let statement = "select string_agg(application_name, ',') from pg_stat_replication";
        let names = sql::text(port, statement).await?;
        ensure!(names == name, "the standbys are {names}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_its_application_name_and_its_lock_in_maintenance_mode() -> Result<()> {
    let first = crate::cluster(StoreKind::Etcd3).members(1).start().await?;
    let remote = first.agents[0].postgres_port;
    let section = json!({"host": "127.0.0.1", "port": remote, "application_name": "dr"});
    let mut second = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .dynamic("standby_cluster", section)
        .prepare()
        .await?;
    second.start_all()?;
    let leader = wait_standby_leader(&second).await?;
    wait_sender(&second, remote, "dr").await?;
    let (port, other) = (
        second.agents[leader].postgres_port,
        &second.agents[1 - leader],
    );
    wait_sender(&second, port, &other.name).await?;
    let change = "standby_cluster.application_name=west";
    second
        .control_ok(&["edit-config", SCOPE, "--force", "--set", change])
        .await?;
    wait_sender(&second, remote, "west").await?;

    second.control_ok(&["pause", SCOPE, "--wait"]).await?;
    second.agents[leader].sigkill().await?;
    let within = second.timing.recovery();
    wait_until("the leader lock to expire", within, async || {
        let status = second.agents[1 - leader].get("/patroni").await?;
        ensure!(status["cluster_unlocked"] == true, "{status}");
        Ok(())
    })
    .await?;
    second.start_agent(leader)?;
    wait_until("the standby leader to have its lock", within, async || {
        let status = second.agents[leader].check("/standby-leader").await?;
        ensure!(status == 200, "{status}");
        Ok(())
    })
    .await?;
    ensure!(wait_standby_leader(&second).await? == leader);
    second.pass();
    first.pass();
    Ok(())
}
