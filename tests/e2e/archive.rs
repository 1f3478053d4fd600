//! Files in the archive that must not keep a standby from starting, or from being promoted.

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use crate::procedures::{shell, switch_over};

/// Starts two members whose archive is the directory `archive` beside their own.
async fn with_archive() -> Result<TestCluster> {
    let recovery = json!({"restore_command": "cp ../../archive/%f %p"});
    let parameters = json!({"archive_mode": "on", "archive_command": "case %f in *.history) cp %p ../../archive; esac"});
    let builder = crate::cluster(StoreKind::Embedded).members(2).witness();
    let cluster = builder
        .postgresql("recovery_conf", recovery)
        .merge_dynamic("postgresql", &json!({"parameters": parameters}))
        .start()
        .await?;
    shell(&cluster, 0, "mkdir ../archive")?;
    Ok(cluster)
}

/// The primary's host dies while `cp` archives a segment that the standby has streamed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_truncated_segment_does_not_prevent_the_promotion() -> Result<()> {
    let mut cluster = with_archive().await?;
    let writer = cluster.writer().await?;
    let old = cluster.leader().await?;
    let current = "SELECT pg_walfile_name(pg_current_wal_lsn())";
    let segment = sql::text(cluster.agents[old].postgres_port, current).await?;
    shell(
        &cluster,
        old,
        &format!("head -c 7M data/pg_wal/{segment} > ../archive/{segment}"),
    )?;
    cluster.agents[old].kill_node().await?;

    let new = cluster.wait_new_leader(old).await?;
    ensure!(
        cluster.agents[new]
            .log()
            .contains("starting without restore_command")
    );
    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// A test restore was promoted with the cluster's `archive_command`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_timeline_is_avoided() -> Result<()> {
    let cluster = with_archive().await?;
    let writer = cluster.writer().await?;
    let standby = 1 - cluster.leader().await?;
    let history =
        r"printf '1\t0/1800000\tno recovery target specified\n' > ../archive/00000002.history";
    shell(&cluster, standby, history)?;
    let report = cluster.control(&["check"]).await?.stdout;
    let report = String::from_utf8_lossy(&report);
    ensure!(report.contains("[archive.foreign-timeline]"), "{report}");

    let name = &cluster.agents[standby].name;
    let restarted = cluster
        .control_ok(&["restart", "e2e", name, "--force"])
        .await?;
    ensure!(restarted.contains("Success"), "{restarted}");
    wait_until("the problem", cluster.timing.failover(), async || {
        let list = cluster.control_ok(&["list"]).await?;
        ensure!(list.contains("00000002.history"), "{list}");
        Ok(())
    })
    .await?;
    // The promotion skips the foreign number, and the former leader follows the new timeline.
    let leader = switch_over(&cluster).await?;
    let status = cluster.agents[leader].get("/patroni").await?;
    ensure!(status["timeline"] == 3, "{status}");
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}
