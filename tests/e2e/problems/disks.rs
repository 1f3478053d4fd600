//! A leader whose disk has returned to an earlier state, cannot be read, or lacks a file. The standby has the good copy.

use anyhow::{Result, ensure};
use primacy_model::{Lsn, ProblemKind};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{TestCluster, sql};
use serde_json::json;

use super::{execute, members, run, wait, wait_printed};
use crate::procedures::shell;

async fn rows(cluster: &TestCluster, member: usize) -> Result<String> {
    sql::text(
        cluster.agents[member].postgres_port,
        "SELECT count(*)::text FROM orders",
    )
    .await
}

/// Takes a snapshot of the leader, and then commits 1,000 rows.
async fn commit_after_a_snapshot(cluster: &TestCluster, leader: usize) -> Result<()> {
    execute(
        cluster,
        leader,
        &["CREATE TABLE orders (id int)", "CHECKPOINT"],
    )
    .await?;
    shell(
        cluster,
        leader,
        "cp -a data snapshot || test -d snapshot/base",
    )?;
    execute(
        cluster,
        leader,
        &["INSERT INTO orders SELECT generate_series(1, 1000)"],
    )
    .await
}

/// Ends both hosts, and starts that of the leader with its snapshot.
async fn revert(cluster: &mut TestCluster, leader: usize) -> Result<()> {
    for member in [1 - leader, leader] {
        cluster.agents[member].kill_node().await?;
    }
    shell(
        cluster,
        leader,
        "rm -r data snapshot/postmaster.pid; mv snapshot data",
    )?;
    cluster.start_agent(leader)
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_leader_with_an_older_disk_waits_for_its_standby() -> Result<()> {
        let mut cluster = members(2)
            .witness()
            .dynamic("synchronous_mode_strict", json!(true))
            .start()
            .await?;
        let old = cluster.leader().await?;
        commit_after_a_snapshot(&cluster, old).await?;
        let flushed = "SELECT pg_current_wal_flush_lsn()::text";
        let position: Lsn = sql::text(cluster.agents[old].postgres_port, flushed)
            .await?
            .parse()?;
        wait(&cluster, "the position to be published", async || {
            let document = cluster.agents[old].get("/cluster").await?;
            let published: Lsn = document["members"][1 - old]["lsn"]
                .as_str()
                .unwrap_or_default()
                .parse()?;
            ensure!(published >= position, "{document}");
            Ok(())
        })
        .await?;
        revert(&mut cluster, old).await?;
        wait_printed(&cluster, "list", ProblemKind::LostWal.id()).await?;
        ensure!(cluster.agents[old].check("/primary").await? == 503);

        cluster.start_agent(1 - old)?;
        ensure!(cluster.wait_healthy().await? == 1 - old);
        for member in 0..2 {
            wait(&cluster, "all rows", async || {
                ensure!(rows(&cluster, member).await? == "1000");
                Ok(())
            })
            .await?;
        }
        cluster.pass();
        Ok(())
    }
}

/// The leader has not published the position of the rows, so only their standby can notice the loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_keeps_the_commits_that_its_leader_has_lost() -> Result<()> {
    let mut cluster = members(2)
        .witness()
        .dynamic("ttl", json!(60))
        .start()
        .await?;
    let leader = cluster.leader().await?;
    let standby = 1 - leader;
    for agent in &cluster.agents {
        agent.sigstop()?;
    }
    commit_after_a_snapshot(&cluster, leader).await?;
    revert(&mut cluster, leader).await?;
    wait(&cluster, "the leader to accept writes", async || {
        ensure!(cluster.agents[leader].check("/primary").await? == 200);
        Ok(())
    })
    .await?;

    cluster.start_agent(standby)?;
    wait_printed(&cluster, "check", ProblemKind::NewerCopy.id()).await?;
    ensure!(run(&cluster, "check").await?.0 == 2);
    wait(&cluster, "the newer copy to be readable", async || {
        ensure!(rows(&cluster, standby).await? == "1000");
        Ok(())
    })
    .await?;
    ensure!(!cluster.agents[standby].log().contains("running pg_rewind"));
    cluster
        .control_ok(&[
            "reinit",
            SCOPE,
            &cluster.agents[standby].name,
            "--force",
            "--wait",
        ])
        .await?;
    ensure!(cluster.wait_healthy().await? == leader);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_use_its_files_gives_way() -> Result<()> {
    let cluster = members(2)
        .witness()
        .dynamic("primary_hang_timeout", json!(4))
        .start()
        .await?;
    // The agent's session stays open. Every new one needs the second file.
    for (damage, repair) in [
        ("chmod 0 data", "chmod 700 data"),
        (
            "mv data/global/pg_filenode.map .",
            "mv pg_filenode.map data/global",
        ),
    ] {
        let old = cluster.wait_healthy().await?;
        shell(&cluster, old, damage)?;
        let moved = cluster
            .wait_leader_other_than(old, 2 * cluster.timing.recovery())
            .await;
        shell(&cluster, old, repair)?;
        moved?;
    }
    cluster.wait_healthy().await?;
    cluster.pass();
    Ok(())
}
