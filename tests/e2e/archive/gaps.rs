//! A change of the primary leaves no gap in the archive, or a problem reports the gap.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use primacy_testkit::{ClusterBuilder, StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use crate::procedures::shell;

/// Fails while the file `down` exists, and for a file that the archive already has.
const ARCHIVE_COMMAND: &str = "mkdir -p ../../archive && test ! -e ../../down && test ! -f ../../archive/%f && cp %p ../../archive/%f";

fn archiving(store: StoreKind) -> ClusterBuilder {
    let parameters =
        json!({"archive_mode": "on", "archive_command": ARCHIVE_COMMAND, "wal_keep_size": "16MB"});
    crate::cluster(store).merge_dynamic("postgresql", &json!({"parameters": parameters}))
}

fn restoring_pair() -> ClusterBuilder {
    let recovery = json!({"restore_command": "cp ../../archive/%f %p"});
    let builder = archiving(StoreKind::Embedded).members(2).witness();
    builder.postgresql("recovery_conf", recovery)
}

fn archived(cluster: &TestCluster, file: &str) -> PathBuf {
    cluster.scratch().path().join("archive").join(file)
}

/// Completes segments, and returns their names.
async fn fill(cluster: &TestCluster, leader: usize, count: usize) -> Result<Vec<String>> {
    let port = cluster.agents[leader].postgres_port;
    let mut segments = Vec::new();
    for _ in 0..count {
        sql::execute(port, "SELECT txid_current()").await?;
        segments.push(sql::text(port, "SELECT pg_walfile_name(pg_switch_wal())").await?);
    }
    Ok(segments)
}

async fn wait_archived(cluster: &TestCluster, files: &[String]) -> Result<()> {
    wait_until("the archive", cluster.timing.recovery(), async || {
        for file in files {
            let length = archived(cluster, file).metadata().map_or(0, |it| it.len());
            let is_complete = length == 16 << 20 || length > 0 && file.ends_with(".history");
            ensure!(is_complete, "{file} has {length} bytes");
        }
        Ok(())
    })
    .await
}

async fn wait_true(cluster: &TestCluster, member: usize, condition: &str) -> Result<()> {
    let (port, query) = (
        cluster.agents[member].postgres_port,
        format!("SELECT ({condition})::text"),
    );
    wait_until(condition, cluster.timing.recovery(), async || {
        ensure!(sql::text(port, &query).await? == "true", "it is false");
        Ok(())
    })
    .await
}

/// Archives a segment, and waits until the standbys know that the archive has everything.
async fn catch_up(cluster: &TestCluster, leader: usize) -> Result<()> {
    let segments = fill(cluster, leader, 1).await?;
    wait_archived(cluster, &segments).await?;
    let start = "SELECT ((pg_current_wal_lsn() - '0/0')::bigint >> 24 << 24)::text";
    let start = sql::text(cluster.agents[leader].postgres_port, start).await?;
    for standby in cluster.others(leader) {
        let condition =
            format!("SELECT min(restart_lsn - '0/0') >= {start} FROM pg_replication_slots");
        wait_true(cluster, standby, &condition).await?;
    }
    Ok(())
}

/// Lets the standbys remove all WAL that they do not keep on purpose.
async fn restartpoints(cluster: &TestCluster, leader: usize) -> Result<()> {
    let port = cluster.agents[leader].postgres_port;
    sql::execute(port, "CHECKPOINT").await?;
    let end = sql::text(port, "SELECT pg_current_wal_flush_lsn()::text").await?;
    for standby in cluster.others(leader) {
        wait_true(
            cluster,
            standby,
            &format!("pg_last_wal_replay_lsn() >= '{end}'"),
        )
        .await?;
        // Of three passes, the first publishes the position, and the last has seen it.
        for _ in 0..3 {
            let seen = async || {
                anyhow::Ok(cluster.agents[standby].get("/patroni").await?["dcs_last_seen"].clone())
            };
            let before = seen().await?;
            wait_until("a pass", cluster.timing.recovery(), async || {
                ensure!(seen().await? != before, "none yet");
                Ok(())
            })
            .await?;
        }
        sql::execute(cluster.agents[standby].postgres_port, "CHECKPOINT").await?;
    }
    Ok(())
}

async fn wait_check(cluster: &TestCluster, is_expected: impl Fn(&str) -> bool) -> Result<()> {
    wait_until(
        "the report of check",
        cluster.timing.recovery(),
        async || {
            let report = String::from_utf8(cluster.control(&["check"]).await?.stdout)?;
            ensure!(is_expected(&report), "{report}");
            Ok(())
        },
    )
    .await
}

/// There is no `restore_command`, and the archive already has the first file that waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_lost_primaries_leave_no_gap() -> Result<()> {
    let mut cluster = archiving(StoreKind::Etcd3).start().await?;
    let first = cluster.wait_fast_failover().await?;
    catch_up(&cluster, first).await?;
    shell(&cluster, first, "touch ../down")?;
    let mut files = fill(&cluster, first, 5).await?;
    shell(
        &cluster,
        first,
        &format!("cp data/pg_wal/{} ../archive", files[0]),
    )?;
    restartpoints(&cluster, first).await?;
    cluster.agents[first].kill_node().await?;

    let second = cluster.wait_new_leader(first).await?;
    let third = 3 - first - second;
    let waits = format!(
        "SELECT count(*) = 1 FROM pg_ls_archive_statusdir() WHERE name = '{}.ready'",
        files[4]
    );
    wait_true(&cluster, second, &waits).await?;
    files.extend(fill(&cluster, second, 1).await?);
    let follows = "SELECT count(*) = 1 FROM pg_stat_replication WHERE sync_state = 'sync' AND flush_lsn = pg_current_wal_lsn()";
    wait_true(&cluster, second, follows).await?;
    ensure!(cluster.synchronous_standby().await? == third);
    cluster.agents[second].kill_node().await?;
    ensure!(cluster.wait_new_leader(second).await? == third);
    wait_true(&cluster, third, &waits).await?;
    cluster.agents[third].sigkill().await?;
    cluster.start_agent(third)?;

    shell(&cluster, third, "rm ../down")?;
    files.extend(fill(&cluster, third, 1).await?);
    files.extend(["00000002.history", "00000003.history"].map(String::from));
    wait_archived(&cluster, &files).await?;
    for file in &files[..5] {
        shell(
            &cluster,
            first,
            &format!("cmp data/pg_wal/{file} ../archive/{file}"),
        )?;
    }

    // The archive refuses the files that the former primaries have kept. Nobody knows that it has all of the first one.
    cluster.start_agent(first)?;
    cluster.start_agent(second)?;
    cluster.wait_healthy().await?;
    wait_until(
        "the end of the kept WAL",
        cluster.timing.recovery(),
        async || {
            for agent in [first, second].map(|it| &cluster.agents[it]) {
                ensure!(
                    agent.log().contains("the leader has archived WAL file"),
                    "{}",
                    agent.name
                );
            }
            let kept = format!(
                "cd data.unarchived/*/ && test \"$(echo 0*[0-9A-F])\" = {}",
                files[0]
            );
            shell(&cluster, first, &kept)?;
            Ok(())
        },
    )
    .await?;
    wait_check(&cluster, |report| {
        report.contains("1 WAL files of a former primary") && !report.contains("[archive.gap")
    })
    .await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wal_beyond_the_limit_is_a_gap_until_the_former_primary_returns() -> Result<()> {
    let limit = json!({"parameters": {"max_slot_wal_keep_size": "96MB"}});
    let mut cluster = restoring_pair()
        .merge_dynamic("postgresql", &limit)
        .start()
        .await?;
    let old = cluster.wait_fast_failover().await?;
    catch_up(&cluster, old).await?;
    shell(&cluster, old, "touch ../down")?;
    let files = fill(&cluster, old, 6).await?;
    restartpoints(&cluster, old).await?;
    cluster.agents[old].kill_node().await?;

    let new = cluster.wait_new_leader(old).await?;
    let gap = format!("{} to {} are in no archive", files[0], files[2]);
    wait_check(&cluster, |report| report.contains(&gap)).await?;
    ensure!(cluster.control(&["check"]).await?.status.code() == Some(2));
    shell(&cluster, new, "rm ../down")?;
    fill(&cluster, new, 1).await?;
    wait_archived(&cluster, &files[3..]).await?;

    cluster.start_agent(old)?;
    wait_archived(&cluster, &files).await?;
    wait_check(&cluster, |report| !report.contains("[archive.")).await?;
    cluster.pass();
    Ok(())
}

/// Kills a primary that has `count` WAL files for an unavailable archive, and no place to keep them. The standby retains three files.
/// Returns when its successor leads and its agent runs again.
async fn return_without_space(count: usize) -> Result<(TestCluster, usize, Vec<String>)> {
    let limit = json!({"parameters": {"max_slot_wal_keep_size": "96MB"}});
    let builder = restoring_pair().merge_dynamic("postgresql", &limit);
    let mut cluster = builder.start().await?;
    let old = cluster.wait_fast_failover().await?;
    catch_up(&cluster, old).await?;
    shell(&cluster, old, "touch ../down data.unarchived")?;
    let files = fill(&cluster, old, count).await?;
    restartpoints(&cluster, old).await?;
    cluster.agents[old].kill_node().await?;
    cluster.wait_new_leader(old).await?;
    cluster.start_agent(old)?;
    Ok((cluster, old, files))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_with_the_only_copy_waits_for_the_archive() -> Result<()> {
    let (cluster, old, files) = return_without_space(6).await?;
    let kept = format!("{} to {} are not archived", files[0], files[2]);
    wait_check(&cluster, |report| report.contains(&kept)).await?;
    shell(&cluster, old, "rm ../down")?;
    fill(&cluster, 1 - old, 1).await?;
    wait_archived(&cluster, &files).await?;
    cluster.wait_healthy().await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_whose_files_the_leader_has_rejoins_at_once() -> Result<()> {
    let (cluster, old, files) = return_without_space(2).await?;
    cluster.wait_healthy().await?;
    shell(&cluster, old, "rm ../down")?;
    fill(&cluster, 1 - old, 1).await?;
    wait_archived(&cluster, &files).await?;
    cluster.pass();
    Ok(())
}

/// Like Patroni, a leader without an archive publishes no progress. One of the files is incomplete in the archive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_published_position_the_archive_is_searched() -> Result<()> {
    let cluster = restoring_pair().start().await?;
    let old = cluster.wait_healthy().await?;
    catch_up(&cluster, old).await?;
    for statement in [
        "ALTER SYSTEM SET archive_command = 'true'",
        "SELECT pg_reload_conf()",
    ] {
        sql::execute(cluster.agents[old].postgres_port, statement).await?;
    }
    wait_true(&cluster, old, "current_setting('archive_command') = 'true'").await?;
    let files = fill(&cluster, old, 3).await?;
    // Only an archive would hold the slot back.
    let end = sql::text(
        cluster.agents[old].postgres_port,
        "SELECT pg_current_wal_lsn()::text",
    )
    .await?;
    let advanced = format!("SELECT bool_and(restart_lsn >= '{end}') FROM pg_replication_slots");
    wait_true(&cluster, 1 - old, &advanced).await?;
    sql::execute(
        cluster.agents[1 - old].postgres_port,
        "ALTER SYSTEM SET wal_keep_size = '1GB'",
    )
    .await?;
    sql::execute(
        cluster.agents[1 - old].postgres_port,
        "SELECT pg_reload_conf()",
    )
    .await?;
    shell(
        &cluster,
        old,
        &format!("head -c 1M data/pg_wal/{0} > ../archive/{0}", files[1]),
    )?;

    let new = cluster.switch_over().await?;
    wait_archived(&cluster, &[files[0].clone(), files[2].clone()]).await?;
    let gap = format!("{0} to {0} are in no archive", files[1]);
    wait_check(&cluster, |report| report.contains(&gap)).await?;
    std::fs::remove_file(archived(&cluster, &files[1]))?;
    fill(&cluster, new, 1).await?;
    wait_archived(&cluster, &files).await?;
    wait_check(&cluster, |report| !report.contains("[archive.")).await?;
    cluster.pass();
    Ok(())
}
