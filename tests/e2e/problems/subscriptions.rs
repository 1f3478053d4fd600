//! With PostgreSQL's defaults, a subscription would confirm rows to its publisher before a standby has them.

use primacy_testkit::programs::postgresql_bin_dir;
use primacy_testkit::{Failover, Pid, Signal, client, processes};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_subscription_with_local_waits_for_no_standby() -> Result<()> {
    let logical = json!({"parameters": {"wal_level": "logical"}, "use_slots": false});
    let publisher = alone()
        .merge_dynamic("postgresql", &logical)
        .start()
        .await?;
    let builder = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .failover(Failover::Fast);
    let mut cluster = builder
        .dynamic("loop_wait", json!(1))
        .dynamic("standby_silence_timeout", json!(0))
        .start()
        .await?;
    let old = cluster.wait_fast_failover().await?;
    let port = cluster.agents[old].postgres_port;
    let table = "CREATE TABLE orders (id int PRIMARY KEY)";
    execute(
        &publisher,
        0,
        &[table, "CREATE PUBLICATION feed FOR TABLE orders"],
    )
    .await?;
    let subscribe = format!(
        "CREATE SUBSCRIPTION \"Feed\" CONNECTION 'host=127.0.0.1 port={} user=postgres dbname=postgres password=''{}''' \
         PUBLICATION feed WITH (copy_data = false, slot_name = feed)",
        publisher.agents[0].postgres_port,
        sql::SUPERUSER_PASSWORD
    );
    execute(&cluster, old, &["CREATE DATABASE \"Other one\""]).await?;
    // The agent changes nothing in maintenance mode.
    cluster.control_ok(&["pause", "--wait"]).await?;
    let disabled =
        "CREATE SUBSCRIPTION later CONNECTION 'host=/none' PUBLICATION feed WITH (connect = false)";
    let mut psql = (cluster.scratch()).command(postgresql_bin_dir()?.join("psql"));
    let target = format!("host=127.0.0.1 port={port} user=postgres dbname='Other one'");
    psql.env("PGPASSWORD", sql::SUPERUSER_PASSWORD)
        .args([&target, "-Xc", disabled]);
    let output = client::output(psql, cluster.timing.recovery()).await?;
    ensure!(output.status.success(), "{output:?}");
    execute(&cluster, old, &[table, &subscribe]).await?;
    let kind = ProblemKind::SubscriptionAsynchronous;
    let remedy = "ALTER SUBSCRIPTION \"Feed\" SET (synchronous_commit = on)";
    wait_shown(&cluster, old, kind, remedy).await?;

    // `DROP SUBSCRIPTION` can hold this lock for long. The agent must still see its server.
    let session = sql::connect(port, "test").await?;
    session.batch_execute("BEGIN; LOCK pg_subscription").await?;
    ensure!(cluster.agents[old].get("/patroni").await?["state"] == "running");
    session.batch_execute("ROLLBACK").await?;

    let levels = "SELECT string_agg(subsynccommit, ' ' ORDER BY subenabled) FROM pg_subscription";
    ensure!(sql::text(port, levels).await? == "off off");
    cluster.control_ok(&["resume", "--wait"]).await?;
    for name in [
        "\"Feed\" in database postgres",
        "later in database Other one",
    ] {
        wait_logged(
            &cluster,
            old,
            &format!("subscription {name} from off to on"),
        )
        .await?;
    }
    ensure!(sql::text(port, levels).await? == "on on");
    wait_ended(&cluster, old, kind).await?;
    cluster.wait_fast_failover().await?;

    // A failover then waits for the lease, and the former primary saves the rows.
    execute(&cluster, old, &[&remedy.replace("= on", "= local")]).await?;
    wait_printed(&cluster, "list", remedy).await?;
    wait_printed(&cluster, "check", "except commits of subscription").await?;

    for sender in sql::rows(port, "SELECT pid FROM pg_stat_replication").await? {
        processes::signal(Pid::from_raw(sender.get(0)), Signal::SIGSTOP);
    }
    execute(&publisher, 0, &["INSERT INTO orders VALUES (1)"]).await?;
    wait(&cluster, "the row", async || {
        ensure!(sql::rows(port, "TABLE orders").await?.len() == 1);
        Ok(())
    })
    .await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    let journal = cluster.agents[new].get("/journal").await?.to_string();
    ensure!(!journal.contains("seal.takeover"), "{journal}");
    cluster.start_agent(old)?;
    wait_reported(&cluster, old, ProblemKind::LostCommits, "The rows are in").await?;
    publisher.pass();
    cluster.pass();
    Ok(())
}
