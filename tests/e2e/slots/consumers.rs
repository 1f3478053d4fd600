//! Logical consumers that could read WAL which a failover removes.

use anyhow::{Result, ensure};
use primacy_testkit::programs::postgresql_bin_dir;
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use super::{consume, create_feed, decoding, feed, wait_log, wait_slot};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_reports_a_consumer_beyond_the_switch_point() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .witness()
        .dynamic("synchronous_mode", json!(false))
        .dynamic("postgresql", decoding())
        .dynamic("primary_start_timeout", json!(0))
        .dynamic("ignore_slots", json!([{"type": "logical"}]))
        .start()
        .await?;
    let old = cluster.wait_healthy().await?;
    let port = cluster.agents[old].postgres_port;
    create_feed(port).await?;
    for slot in ["idle", "cdc"] {
        let sql = format!("select pg_create_logical_replication_slot('{slot}', 'test_decoding')");
        sql::execute(port, &sql).await?;
    }
    let created = sql::text(port, "select pg_current_wal_flush_lsn()::text").await?;
    let has_slots = format!("select (flush_lsn >= '{created}')::text from pg_stat_replication");
    wait_for(&cluster, old, &has_slots, "true").await?;

    // The standby gets no more WAL, and the consumer does.
    let sender = sql::text(port, "select pid::text from pg_stat_replication").await?;
    crate::procedures::shell(&cluster, old, &format!("kill -STOP {sender}"))?;
    feed(port, 1..=3).await?;
    ensure!(consume(port, "cdc").await? == [1, 2, 3]);
    // The pass that creates this slot has observed the consumer's position.
    let config = json!({"slots": {"marker": {"type": "physical"}}});
    let leader = &cluster.agents[old];
    leader.send("PATCH", "/config", &config).await?;
    wait_slot(&cluster, old, "marker", true).await?;
    crate::procedures::shell(
        &cluster,
        old,
        &format!("kill -KILL $(head -1 data/postmaster.pid) {sender}"),
    )?;
    cluster.wait_new_leader(old).await?;

    wait_log(&cluster, old, "has ended: cdc. They may have").await?;
    cluster.wait_healthy().await?;
    wait_until("the problem", cluster.timing.recovery(), async || {
        let list = cluster.control_ok(&["list"]).await?;
        ensure!(list.contains("the consumers of cdc may"), "{list}");
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}

async fn wait_for(cluster: &TestCluster, member: usize, query: &str, expected: &str) -> Result<()> {
    wait_until(query, cluster.timing.recovery(), async || {
        let found = sql::text(cluster.agents[member].postgres_port, query).await?;
        ensure!(found == expected, "{found:?} instead of {expected:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumers_of_failover_slots_wait_for_the_standbys_in_sync() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("synchronous_mode", json!("quorum"))
        .dynamic("postgresql", decoding())
        .start()
        .await?;
    let leader = cluster.wait_healthy().await?;
    let port = cluster.agents[leader].postgres_port;
    create_feed(port).await?;
    let create =
        "select pg_create_logical_replication_slot('cdc', 'test_decoding', false, false, true)";
    sql::execute(port, create).await?;
    let show = "show synchronized_standby_slots";
    let others = cluster.others(leader);
    let [lost, kept] = [0, 1].map(|it| cluster.agents[others[it]].name.clone());
    wait_for(&cluster, leader, show, &format!("{lost},{kept}")).await?;

    cluster.agents[others[0]].kill_node().await?;
    feed(port, 1..=3).await?;
    wait_for(&cluster, leader, show, &kept).await?;
    ensure!(consume(port, "cdc").await? == [1, 2, 3]);

    let name = &cluster.agents[leader].name;
    let restart = ["restart", "e2e", name, "--force"];
    ensure!(cluster.control_ok(&restart).await?.contains("Success"));
    wait_for(&cluster, leader, show, &kept).await?;

    let config = json!({"postgresql": {"parameters": {"synchronized_standby_slots": ""}}});
    cluster.agents[leader]
        .send("PATCH", "/config", &config)
        .await?;
    wait_for(&cluster, leader, show, "").await?;

    let manage = async |value: bool, own: Option<&str>, expected: &str| {
        let config = json!({
            "manage_synchronized_standby_slots": value,
            "postgresql": {"parameters": {"synchronized_standby_slots": own}},
        });
        cluster.agents[leader]
            .send("PATCH", "/config", &config)
            .await?;
        wait_for(&cluster, leader, show, expected).await
    };
    manage(true, Some(""), &kept).await?;
    manage(false, Some(&lost), &lost).await?;
    manage(false, None, "").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_declared_slot_becomes_a_failover_slot() -> Result<()> {
    let slot = json!({"type": "logical", "database": "postgres", "plugin": "test_decoding"});
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .witness()
        .dynamic("synchronous_mode", json!(false))
        .dynamic("standby_silence_timeout", json!(0))
        .dynamic("postgresql", decoding())
        .dynamic("slots", json!({"cdc": slot}))
        .start()
        .await?;
    for member in 0..2 {
        wait_slot(&cluster, member, "cdc", true).await?;
    }
    let old = cluster.wait_healthy().await?;
    let (new, port) = (1 - old, cluster.agents[old].postgres_port);
    create_feed(port).await?;
    let state = |name: &str| {
        format!(
            "select format('%s %s', failover, active) from pg_replication_slots where slot_name = '{name}'"
        )
    };

    // The consumer is connected when the option becomes due, and reconnects by itself.
    let changes = cluster.agents[old].dir.join("changes");
    let mut consumer = (cluster.scratch()).command(postgresql_bin_dir()?.join("pg_recvlogical"));
    let target = format!("host=127.0.0.1 port={port} user=postgres dbname=postgres");
    consumer.env("PGPASSWORD", sql::SUPERUSER_PASSWORD);
    consumer
        .args(["-d", &target, "--slot=cdc", "--start", "-f"])
        .arg(&changes);
    let mut consumer = tokio::process::Command::from(consumer)
        .kill_on_drop(true)
        .spawn()?;
    wait_for(&cluster, old, &state("cdc"), "f t").await?;
    let config = json!({"synchronous_mode": true, "slots": {"late": slot}});
    cluster.agents[old]
        .send("PATCH", "/config", &config)
        .await?;
    wait_for(&cluster, old, &state("cdc"), "t t").await?;
    // The agent still copies such slots to the standby.
    wait_for(&cluster, new, &state("late"), "t f").await?;
    cluster.wait_healthy().await?;
    let (show, standby) = (
        "show synchronized_standby_slots",
        cluster.agents[new].name.clone(),
    );
    wait_for(&cluster, old, show, &standby).await?;

    let sender =
        format!("select active_pid::text from pg_replication_slots where slot_name = '{standby}'");
    let sender = sql::text(port, &sender).await?;
    crate::procedures::shell(&cluster, old, &format!("kill -STOP {sender}"))?;
    sql::execute(
        port,
        "set synchronous_commit = local; insert into feed values (1)",
    )
    .await?;
    let waits = "select count(*)::text from pg_stat_activity where wait_event = 'WaitForStandbyConfirmation'";
    wait_for(&cluster, old, waits, "1").await?;
    let has_row = || anyhow::Ok(std::fs::read_to_string(&changes)?.contains("INSERT"));
    ensure!(!has_row()?, "the consumer is ahead of the standby");

    // The only standby fails, and the consumer continues.
    cluster.agents[new].kill_node().await?;
    crate::procedures::shell(&cluster, old, &format!("kill -CONT {sender}"))?;
    wait_until("the row", cluster.timing.recovery(), async || {
        ensure!(has_row()?, "not yet");
        Ok(())
    })
    .await?;
    consumer.kill().await?;

    cluster.start_agent(new)?;
    cluster.wait_healthy().await?;
    feed(port, 2..=2).await?;
    ensure!(cluster.switch_over().await? == new);
    let port = cluster.agents[new].postgres_port;
    feed(port, 3..=3).await?;
    for name in ["cdc", "late"] {
        for member in [new, old] {
            wait_for(&cluster, member, &state(name), "t f").await?;
        }
        ensure!(consume(port, name).await?.ends_with(&[2, 3]));
    }
    // The former primary has kept its slots, and advances them.
    super::wait_position(&cluster, new, old, "confirmed_flush_lsn", "late").await?;

    let config = json!({"slots": {"cdc": {"failover": false}, "late": null}});
    cluster.agents[new]
        .send("PATCH", "/config", &config)
        .await?;
    wait_for(&cluster, new, &state("cdc"), "f f").await?;
    for member in 0..2 {
        wait_slot(&cluster, member, "late", false).await?;
    }
    wait_for(&cluster, new, show, "").await?;
    cluster.pass();
    Ok(())
}
