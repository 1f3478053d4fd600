//! Consumers and archives that do not respond neither block a shutdown nor lose data.

use anyhow::{Result, ensure};
use primacy_testkit::programs::postgresql_bin_dir;
use primacy_testkit::{Client, Signal, StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use super::{consume, create_feed, decoding, feed, wait_log};

/// Starts a consumer of a new slot, and freezes it.
async fn frozen_consumer(cluster: &TestCluster, port: u16, slot: &str) -> Result<Client> {
    let create = format!("select pg_create_logical_replication_slot('{slot}', 'test_decoding')");
    sql::execute(port, &create).await?;
    let scratch = cluster.scratch();
    let mut command = scratch.command(postgresql_bin_dir()?.join("pg_recvlogical"));
    let target = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres");
    command.env("PGPASSWORD", sql::SUPERUSER_PASSWORD).args([
        "--start",
        "--no-loop",
        "-f",
        "-",
        "-S",
        slot,
        "-d",
        &target,
    ]);
    let client = Client::start(scratch, slot, command)?;
    let active =
        format!("select active::text from pg_replication_slots where slot_name = '{slot}'");
    wait_until("the consumer", cluster.timing.recovery(), async || {
        ensure!(sql::text(port, &active).await? == "true", client.log());
        Ok(())
    })
    .await?;
    client.signal(Signal::SIGSTOP)?;
    Ok(client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_that_do_not_confirm_are_disconnected() -> Result<()> {
    let mut postgresql = decoding();
    postgresql["parameters"]["wal_sender_timeout"] = json!(0);
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .dynamic("synchronous_mode", json!(false))
        .dynamic("postgresql", postgresql)
        .dynamic("ignore_slots", json!([{"type": "logical"}]))
        .start()
        .await?;
    let agent = &cluster.agents[0];
    let port = agent.postgres_port;
    create_feed(port).await?;
    // The first walsender fills its socket. The second one sends everything, and waits for a confirmation.
    let _full = frozen_consumer(&cluster, port, "full").await?;
    let fill = "create table wide as select repeat('x', 1000000) from generate_series(1, 30)";
    sql::execute(port, fill).await?;
    let _silent = frozen_consumer(&cluster, port, "silent").await?;
    feed(port, 1..=3).await?;

    cluster
        .control_ok(&["restart", "e2e", &agent.name, "--force"])
        .await?;
    for slot in ["full", "silent"] {
        wait_log(&cluster, 0, &format!("(slot {slot}) delays the shutdown")).await?;
        ensure!(consume(port, slot).await? == [1, 2, 3]);
    }
    let log = std::fs::read_to_string(agent.dir.join("log/postgresql.log"))?;
    ensure!(!log.contains("was not properly shut down"), "{log}");
    cluster.pass();
    Ok(())
}

/// Starts a cluster whose `archive_command` hangs while the file `hang` exists, and fills two segments that wait for it.
async fn hanging_archive(members: usize) -> Result<(TestCluster, usize, Vec<String>)> {
    let command = "while test -e ../../hang; do sleep 0.2; done; cp %p ../../%f";
    let parameters = json!({"parameters": {"archive_mode": "on", "archive_command": command}});
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(members)
        .dynamic("synchronous_mode", json!(false))
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let leader = cluster.wait_healthy().await?;
    let port = cluster.agents[leader].postgres_port;
    std::fs::write(cluster.scratch().path().join("hang"), "")?;
    create_feed(port).await?;
    let mut segments = Vec::new();
    for id in 1..=2 {
        feed(port, id..=id).await?;
        segments.push(sql::text(port, "select pg_walfile_name(pg_switch_wal())").await?);
    }
    Ok((cluster, leader, segments))
}

async fn archive_recovers(cluster: TestCluster, segments: &[String]) -> Result<()> {
    let archive = cluster.scratch().path();
    std::fs::remove_file(archive.join("hang"))?;
    wait_until(
        "a complete archive",
        cluster.timing.recovery(),
        async || {
            for segment in segments {
                ensure!(archive.join(segment).exists(), "{segment} is missing");
            }
            Ok(())
        },
    )
    .await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wal_that_waits_for_the_archive_survives_a_switchover() -> Result<()> {
    let (cluster, old, segments) = hanging_archive(3).await?;
    cluster.wait_list_true().await?;
    cluster.control_ok(&["switchover", "--force"]).await?;
    wait_until("a report", cluster.timing.recovery(), async || {
        let report = String::from_utf8(cluster.control(&["check"]).await?.stdout)?;
        ensure!(report.contains("data.unarchived"), report);
        Ok(())
    })
    .await?;
    wait_log(&cluster, old, "was killed before its shutdown had ended").await?;
    archive_recovers(cluster, &segments).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_hanging_archive_does_not_block_a_restart() -> Result<()> {
        let (cluster, leader, segments) = hanging_archive(1).await?;
        let name = &cluster.agents[leader].name;
        cluster
            .control(&["restart", "e2e", name, "--force"])
            .await?;
        wait_log(&cluster, leader, "archiver archiving").await?;
        cluster.wait_healthy().await?;
        archive_recovers(cluster, &segments).await
    }
}
