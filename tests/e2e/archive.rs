//! Neither the files of the archive nor a slow `restore_command` keep a standby from starting, or from being promoted.

mod gaps;

use anyhow::{Result, ensure};
use primacy_testkit::{Failover, Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::json;

use crate::procedures::shell;

/// Starts two members whose archive is the directory `archive` beside their own.
async fn with_archive() -> Result<TestCluster> {
    let recovery = json!({"restore_command": "cp ../../archive/%f %p"});
    let parameters = json!({"archive_mode": "on", "archive_command": "case %f in *.history) cp %p ../../archive; esac"});
    let builder = crate::cluster(StoreKind::Embedded).members(2).witness();
    let cluster = builder
        // A fast failover would read no WAL from the archive.
        .failover(Failover::Lease)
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
    let leader = cluster.switch_over().await?;
    let status = cluster.agents[leader].get("/patroni").await?;
    ensure!(status["timeline"] == 3, "{status}");
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Stops all processes of a member, until the returned function is called.
pub(crate) fn freeze(cluster: &TestCluster, member: usize) -> impl FnOnce() + use<> {
    let node = cluster.agents[member].node();
    let send = move |signal| {
        for pid in node.server.iter().chain(&node.agent) {
            processes::signal(*pid, signal);
        }
    };
    send(Signal::SIGSTOP);
    move || send(Signal::SIGCONT)
}

/// Freezes the leader of a strict cluster whose `restore_command` records each call, and then runs `delay`. Returns the new timeline and
/// the calls until commits were acknowledged again. The archive has `history` as the file of timeline 2.
async fn fail_over_with(delay: &str, history: Option<&str>) -> Result<(u64, String)> {
    let command =
        format!("test -e ../../calls && echo %f >> ../../calls && {delay}; cp ../../archive/%f %p");
    let cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("synchronous_mode_strict", json!(true))
        .postgresql("recovery_conf", json!({"restore_command": command}))
        .start()
        .await?;
    let old = cluster.wait_fast_failover().await?;
    let writers = cluster.direct_writers();
    cluster.create_ledger(old).await?;
    let timeout = cluster.timing.failover();
    writers[old].wait_progress(timeout).await?;
    let scratch = cluster.scratch().path();
    shell(&cluster, 0, "mkdir ../archive; touch ../calls")?;
    if let Some(history) = history {
        std::fs::write(scratch.join("archive/00000002.history"), history)?;
    }

    let wake = freeze(&cluster, old);
    let failover = async {
        let new = cluster.wait_new_leader(old).await?;
        writers[new].wait_progress(timeout).await?;
        anyhow::Ok(new)
    };
    let new = failover.await;
    let calls = std::fs::read_to_string(scratch.join("calls"));
    let removed = std::fs::remove_file(scratch.join("calls"));
    wake();
    let (new, calls, ()) = (new?, calls?, removed?);
    let journal = cluster.agents[new].get("/journal").await?.to_string();
    ensure!(journal.contains("seal.takeover"), "{journal}");

    cluster.wait_healthy().await?;
    wait_until("restore_command to return", timeout, async || {
        for agent in cluster.others(old).iter().map(|it| &cluster.agents[*it]) {
            let found = sql::text(agent.postgres_port, "show restore_command").await?;
            ensure!(found == command, "{} has {found:?}", agent.name);
        }
        Ok(())
    })
    .await?;
    let status = cluster.agents[new].get("/patroni").await?;
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await?;
    Ok((status["timeline"].as_u64().unwrap_or_default(), calls))
}

/// The standbys request no WAL file, which the deposed primary might have archived, and only the agents ask for timelines.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fast_failover_asks_a_slow_archive_only_for_later_timelines() -> Result<()> {
    let history = "1\t0/1800000\tno recovery target specified\n";
    let (timeline, calls) = fail_over_with("sleep 1", Some(history)).await?;
    ensure!(timeline == 3, "timeline {timeline}");
    let is_later = |call| matches!(call, "00000002.history" | "00000003.history");
    ensure!(calls.lines().all(is_later), "{calls}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fast_failover_waits_for_one_call_of_a_slow_or_lost_archive() -> Result<()> {
    for delay in ["sleep 2", "sleep 600"] {
        let (timeline, calls) = fail_over_with(delay, None).await?;
        ensure!(timeline == 2, "timeline {timeline}");
        ensure!(calls == "00000002.history\n".repeat(2), "{calls}");
    }
    Ok(())
}
