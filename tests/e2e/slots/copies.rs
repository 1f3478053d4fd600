//! The copies of logical slots on standbys are usable after a switchover, or reported.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use primacy_testkit::programs::postgresql_bin_dir;
use primacy_testkit::{StoreKind, TestCluster, client, settings, sql, wait_until};
use serde_json::json;

use super::{consume, create_feed, decoding, feed, permanent_slots, wait_slot, wait_synced};

/// Leaves the consumer of `cdc` this many segments behind, with one change in each, and reinitializes a standby. Returns the leader and
/// that standby.
async fn standby_after_consumer(segments: i64) -> Result<(TestCluster, usize, usize)> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .witness()
        .dynamic("synchronous_mode", json!(false))
        .dynamic("postgresql", decoding())
        .dynamic("slots", permanent_slots())
        .start()
        .await?;
    for member in 0..2 {
        wait_slot(&cluster, member, "cdc", true).await?;
    }
    let leader = cluster.wait_healthy().await?;
    let port = cluster.agents[leader].postgres_port;
    create_feed(port).await?;
    for id in 1..=segments {
        feed(port, id..=id).await?;
        sql::execute(port, "select pg_switch_wal()").await?;
    }
    let standby = 1 - leader;
    let name = &cluster.agents[standby].name;
    cluster
        .control_ok(&["reinit", settings::SCOPE, name, "--force", "--wait"])
        .await?;
    wait_slot(&cluster, standby, "cdc", true).await?;
    cluster.wait_healthy().await?;
    Ok((cluster, leader, standby))
}

async fn switch_over(cluster: &TestCluster, old: usize) -> Result<u16> {
    cluster.wait_healthy().await?;
    cluster.wait_list_true().await?;
    cluster.control_ok(&["switchover", "--force"]).await?;
    Ok(cluster.agents[cluster.wait_new_leader(old).await?].postgres_port)
}

async fn wait_report(cluster: &TestCluster, text: &str) -> Result<()> {
    wait_until(text, cluster.timing.recovery(), async || {
        let report = String::from_utf8(cluster.control(&["check"]).await?.stdout)?;
        ensure!(report.contains(text), report);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_standby_gets_the_wal_of_a_slow_consumer() -> Result<()> {
    let (cluster, leader, _) = standby_after_consumer(2).await?;
    let port = switch_over(&cluster, leader).await?;
    ensure!(consume(port, "cdc").await? == [1, 2]);
    cluster.pass();
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_copy_without_wal_is_reported_until_the_consumer_catches_up() -> Result<()> {
        let (cluster, leader, standby) = standby_after_consumer(18).await?;
        wait_report(&cluster, "lacks WAL that the logical slot cdc needs").await?;
        let safe = || cluster.agents[standby].log().matches("cdc is safe").count();
        let (port, before) = (cluster.agents[leader].postgres_port, safe());
        wait_until("a usable copy", 2 * cluster.timing.recovery(), async || {
            sql::execute(port, "select txid_current(); checkpoint").await?;
            consume(port, "cdc").await?;
            ensure!(safe() > before);
            Ok(())
        })
        .await?;
        feed(port, 100..=100).await?;
        let port = switch_over(&cluster, leader).await?;
        ensure!(consume(port, "cdc").await?.contains(&100));
        cluster.pass();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_gives_way_to_a_failover_slot() -> Result<()> {
    let mut postgresql = decoding();
    postgresql["parameters"]["sync_replication_slots"] = json!("on");
    let slot = json!({"type": "logical", "database": "postgres", "plugin": "test_decoding"});
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .witness()
        .dynamic("synchronous_mode", json!(false))
        .dynamic("postgresql", postgresql)
        .dynamic("slots", json!({"native": slot}))
        .start()
        .await?;
    let leader = cluster.leader().await?;
    let (standby, port) = (1 - leader, cluster.agents[leader].postgres_port);
    wait_slot(&cluster, standby, "native", true).await?;
    let set_failover = async |value: bool| {
        let mut psql = cluster
            .scratch()
            .command(postgresql_bin_dir()?.join("psql"));
        psql.env("PGPASSWORD", sql::SUPERUSER_PASSWORD).args([
            &format!(
                "host=127.0.0.1 port={port} user=postgres dbname=postgres replication=database"
            ),
            "-Xc",
            &format!("ALTER_REPLICATION_SLOT native (failover {value})"),
        ]);
        let output = client::output(psql, cluster.timing.recovery()).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    };
    set_failover(true).await?;
    wait_synced(&cluster, leader, standby, &mut BTreeSet::new()).await?;

    // Without the option, PostgreSQL drops its slot, and the agent copies it again.
    set_failover(false).await?;
    let synced = "select synced::text from pg_replication_slots where slot_name = 'native'";
    wait_until("a copy", cluster.timing.recovery(), async || {
        ensure!(sql::text(cluster.agents[standby].postgres_port, synced).await? == "false");
        Ok(())
    })
    .await?;

    let off = ["edit-config", "--force", "-p", "sync_replication_slots=off"];
    cluster.control_ok(&off).await?;
    wait_until("no worker", cluster.timing.recovery(), async || {
        let port = cluster.agents[standby].postgres_port;
        ensure!(sql::text(port, "show sync_replication_slots").await? == "off");
        Ok(())
    })
    .await?;
    let create =
        "select pg_create_logical_replication_slot('other', 'pgoutput', false, false, true)";
    sql::execute(port, create).await?;
    wait_report(&cluster, "lacks the failover slot other").await?;
    cluster.pass();
    Ok(())
}
