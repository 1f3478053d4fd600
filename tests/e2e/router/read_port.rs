//! The read port: which servers it uses, and how its sessions move between them.

use std::cell::Cell;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use primacy_testkit::{Router, Signal, StoreKind, processes, sql, wait_until};
use serde_json::json;
use tokio::time::Instant;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::topology::{server_port, wait_metric};
use super::wire::{Wire, change, expect};
use super::{SOON, start_alone, wait_true};

/// Sends requests until the session runs on the server at `port`. No request may fail.
async fn wait_on(session: &Client, port: u16) -> Result<()> {
    let on_server = wait_until("the session to move", SOON, async || {
        match server_port(session).await {
            Ok(current) if current != port => anyhow::bail!("it is on {current}, not on {port}"),
            result => Ok(result),
        }
    });
    on_server.await?.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_use_the_replicas_that_are_current() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let leader = cluster.leader().await?;
    let port = |member: usize| cluster.agents[member].postgres_port;
    let replicas = cluster.others(leader);
    let (restarted, other) = (replicas[0], replicas[1]);
    let router = Router::start_with(&cluster, json!({"max_lag": 2})).await?;
    wait_metric(&router, "servers{port=\"read\"", 2.0).await?;

    let mut sessions = Vec::new();
    for _ in 0..2 {
        let session = sql::connect(router.read_port, "reader").await?;
        sessions.push((server_port(&session).await? == port(other), session));
    }
    sessions.sort_by_key(|(is_on_other, _)| *is_on_other);
    let [(false, session), (true, pinned)] = &sessions[..] else {
        anyhow::bail!("both sessions are on one replica");
    };

    let body = json!({});
    let (response, moved) = tokio::join!(
        cluster.agents[restarted].send("POST", "/restart", &body),
        wait_on(session, port(other))
    );
    ensure!(response?.status == 200);
    moved?;
    wait_metric(&router, "servers{port=\"read\"", 2.0).await?;

    // Outside a pause, the agents would resume the replay.
    cluster.control_ok(&["pause", "--wait"]).await?;
    // A session that cannot move must not read old data either.
    pinned
        .batch_execute("DECLARE kept CURSOR WITH HOLD FOR SELECT 1")
        .await?;
    // A switchover would close such a session only on the primary.
    let writer = sql::connect(router.port, "writer").await?;
    for session in [pinned, &writer] {
        session.batch_execute("SELECT setseed(0)").await?;
    }
    wait_metric(&router, "unmovable_sessions{reason=\"seed\"", 1.0).await?;
    sql::execute(port(other), "SELECT pg_wal_replay_pause()").await?;
    sql::execute(router.port, "CREATE TABLE written ()").await?;
    let written = Instant::now();
    wait_on(session, port(restarted)).await?;
    eprintln!("the replica left after {:?}", written.elapsed());
    session.batch_execute("TABLE written").await?;
    ensure!(server_port(pinned).await.is_err());

    sql::execute(port(restarted), "SELECT pg_wal_replay_pause()").await?;
    sql::execute(router.port, "CREATE TABLE second ()").await?;
    wait_on(session, port(leader)).await?;
    let fresh = sql::connect(router.read_port, "reader").await?;
    for session in [session, &fresh] {
        let error = session
            .batch_execute("INSERT INTO written DEFAULT VALUES")
            .await
            .unwrap_err();
        ensure!(
            error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION),
            "{error:?}"
        );
    }

    sql::execute(port(other), "SELECT pg_wal_replay_resume()").await?;
    wait_on(session, port(other)).await?;
    cluster.pass();
    Ok(())
}

/// The replica's kernel still acknowledges packets, so no connection ever fails.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_leave_a_replica_that_stands_still() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded).steady();
    let mut cluster = builder.start().await?;
    let replicas = cluster.others(cluster.leader().await?);
    let [lost, healthy] = [0, 1].map(|it| cluster.agents[replicas[it]].postgres_port);
    let router = Router::start(&cluster).await?;
    wait_metric(&router, "servers{port=\"read\"", 2.0).await?;
    let mut others = Vec::new();
    let mut connect_to = async |port: u16| loop {
        let mut session = Wire::connect(router.read_port).await?;
        if session.query("SELECT inet_server_port()").await? == port.to_string() {
            return anyhow::Ok(session);
        }
        others.push(session);
    };
    let (mut idle, mut busy, mut pinned, mut bystander) = (
        connect_to(lost).await?,
        connect_to(lost).await?,
        connect_to(lost).await?,
        connect_to(healthy).await?,
    );
    change(&router, &mut idle, &["QSET app.tenant = 'kept'|"]).await?;
    idle.check("SELECT 1", "1").await?;
    pinned.check("SELECT setseed(0)", "").await?;
    busy.send(&["QSELECT pg_sleep(600)|"]).await?;
    let sleeps = "true FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    wait_true(lost, sleeps).await?;

    let node = cluster.agents[replicas[0]].node();
    for pid in node.agent.iter().chain(&node.server) {
        processes::signal(*pid, Signal::SIGSTOP);
    }
    wait_metric(&router, "servers{port=\"read\"", 1.0).await?;
    let place = "SELECT inet_server_port(), current_setting('app.tenant')";
    idle.check(place, &format!("{healthy} kept")).await?;
    bystander.check("SELECT 1", "1").await?;
    ensure!(
        router.metric("primacy_router_closed").await? == 0.0,
        "the readers have waited until the router gave the replica up"
    );

    expect("an open request", &busy.read(b'Z').await?, "?C08007")?;
    pinned.check("SELECT 1", "!seed").await?;
    cluster.agents[replicas[0]].kill_node().await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_pass_over_a_replica_that_is_full_or_has_other_rules() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded).steady();
    let cluster = builder.start().await?;
    let replicas = cluster.others(cluster.leader().await?);
    let [full, free] = [0, 1].map(|it| cluster.agents[replicas[it]].postgres_port);
    let router = Router::start(&cluster).await?;
    wait_metric(&router, "servers{port=\"read\"", 2.0).await?;
    let user = "CREATE USER app PASSWORD 'super secret' CONNECTION LIMIT 5";
    sql::execute(router.port, user).await?;
    for port in [full, free] {
        wait_true(port, "true FROM pg_roles WHERE rolname = 'app'").await?;
    }
    let direct = connect_many(full, "app", 5).await?;
    for mut reader in connect_many(router.read_port, "app", 4).await? {
        reader
            .check("SELECT inet_server_port()", &free.to_string())
            .await?;
    }

    drop(direct);
    let path = cluster.agents[replicas[0]].data_dir().join("pg_hba.conf");
    let rules = std::fs::read_to_string(&path)?;
    std::fs::write(&path, format!("host all app all reject\n{rules}"))?;
    sql::execute(full, "SELECT pg_reload_conf()").await?;
    wait_until("readers on the other replica", SOON, async || {
        for mut reader in connect_many(router.read_port, "app", 4).await? {
            (reader.check("SELECT inet_server_port()", &free.to_string())).await?;
        }
        Ok(())
    })
    .await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

async fn connect_many(port: u16, user: &str, count: usize) -> Result<Vec<Wire>> {
    let mut sessions = Vec::new();
    for _ in 0..count {
        sessions.push(Wire::connect_as(port, user, "postgres").await?);
    }
    Ok(sessions)
}

/// Each member has 40 connections, which suffice for the readers or for the writers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_leave_the_connections_of_the_primary_to_writers() -> Result<()> {
    const READERS: u32 = 25;
    let builder = crate::cluster(StoreKind::Embedded).steady();
    let mut cluster = builder.members(2).witness().start().await?;
    let router = Router::start(&cluster).await?;
    let (old, new) = (
        cluster.leader().await?,
        cluster.synchronous_standby().await?,
    );
    let port = cluster.agents[new].postgres_port;
    sql::execute(router.port, "CREATE USER app PASSWORD 'super secret'").await?;
    wait_until("the replica on the read port", SOON, async || {
        let mut reader = Wire::connect_as(router.read_port, "app", "postgres").await?;
        reader.check("SELECT pg_is_in_recovery()", "t").await
    })
    .await?;
    let mut readers = connect_many(router.read_port, "app", READERS as usize).await?;
    for (number, reader) in readers.iter_mut().enumerate() {
        change(&router, reader, &[&format!("QSET app.number = {number}|")]).await?;
    }
    let mut writers = connect_many(router.port, "app", 20).await?;

    // The readers' server becomes the primary, and no replica remains.
    cluster.agents[old].sigterm(SOON).await?;
    for writer in &mut writers {
        writer
            .check("SELECT inet_server_port()", &port.to_string())
            .await?;
    }

    // Readers that never rest take turns, and further writers still log in.
    let is_done = Cell::new(false);
    let read = async |(number, reader): (usize, &mut Wire)| loop {
        let request = "SELECT current_setting('app.number') FROM pg_sleep(0.05)";
        reader.check(request, &number.to_string()).await?;
        if is_done.get() {
            return anyhow::Ok(());
        }
    };
    let write = async {
        wait_true(
            port,
            "count(*) > 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )
        .await?;
        let more = connect_many(router.port, "app", 10).await?;
        writers.truncate(5);
        drop(more);
        is_done.set(true);
        Ok(())
    };
    tokio::try_join!(
        try_join_all(readers.iter_mut().enumerate().map(read)),
        write
    )?;

    // Idle readers follow a replica when it returns, and wait without a backend when it stops.
    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    let is_on_replica = format!("count(*) = {READERS} FROM pg_stat_activity WHERE usename = 'app'");
    wait_true(cluster.agents[old].postgres_port, &is_on_replica).await?;
    cluster.agents[old].sigterm(SOON).await?;
    wait_metric(
        &router,
        "sessions{port=\"read\",state=\"detached\"",
        READERS.into(),
    )
    .await?;
    let _writers = connect_many(port, "app", 20).await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_give_way_under_each_limit() -> Result<()> {
    let schema = "CREATE USER app PASSWORD 'super secret'; CREATE USER scarce PASSWORD 'super secret' CONNECTION LIMIT 8";
    let (cluster, router, _) = start_alone(schema, json!({})).await?;
    let mut readers = connect_many(router.read_port, "scarce", 5).await?;
    let mut writers = connect_many(router.port, "scarce", 8).await?;
    // While no writer waits, readers may use the rest of the limit, also for long queries.
    writers.truncate(3);
    let reports = readers.iter_mut();
    try_join_all(reports.map(|it| it.check("SELECT 1 FROM pg_sleep(3)", "1"))).await?;
    drop(writers);
    for reader in &mut readers {
        reader.check("SELECT 1", "1").await?;
    }

    // Readers share the connections that the writers leave free, and a long query is ended for a writer.
    drop(readers);
    let mut writers = connect_many(router.port, "scarce", 6).await?;
    let mut readers = connect_many(router.read_port, "scarce", 3).await?;
    try_join_all(readers.iter_mut().map(|it| it.check("SELECT 1", "1"))).await?;
    let write = async {
        let is_reading = "count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        wait_true(cluster.agents[0].postgres_port, is_reading).await?;
        writers.extend(connect_many(router.port, "scarce", 2).await?);
        anyhow::Ok(())
    };
    tokio::try_join!(readers[0].check("SELECT pg_sleep(600)", "?C08007"), write)?;
    drop(writers);

    // The query of a reader that has left does not keep its connection.
    let direct = cluster.agents[0].postgres_port;
    let sleepers =
        |count| format!("count(*) = {count} FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
    readers[1].send(&["QSELECT pg_sleep(600)|"]).await?;
    wait_true(direct, &sleepers(1)).await?;
    readers.drain(..2);
    wait_true(direct, &sleepers(0)).await?;

    // A reader that stays in a transaction cannot keep the last connection of its role, even if the writers do not use this router.
    readers[0].query("BEGIN; SELECT 1").await?;
    let backends =
        |count| format!("count(*) = {count} FROM pg_stat_activity WHERE usename = 'scarce'");
    wait_true(direct, &backends(1)).await?;
    let writers = connect_many(direct, "scarce", 7).await?;
    wait_true(direct, &backends(7)).await?;
    drop(writers);
    readers[0]
        .check("SELECT 1", "!was in a transaction")
        .await?;

    // Nor can it hold up a migration.
    sql::execute(
        router.port,
        "CREATE TABLE orders (); GRANT SELECT ON orders TO app",
    )
    .await?;
    let mut migration = Wire::connect_as(router.port, "postgres", "postgres").await?;
    migration.query("SET lock_timeout = '30s'").await?;
    for statement in [
        "ALTER TABLE orders ADD id int PRIMARY KEY",
        "REINDEX TABLE CONCURRENTLY orders",
    ] {
        let mut reader = Wire::connect_as(router.read_port, "app", "postgres").await?;
        reader.query("BEGIN; TABLE orders").await?;
        migration.query(statement).await?;
        reader.check("SELECT 1", "!was in a transaction").await?;
    }

    // A `Parse` holds its locks until the `Sync`.
    let mut reader = Wire::connect_as(router.read_port, "app", "postgres").await?;
    reader.send(&["Ps|TABLE orders|||", "H"]).await?;
    reader.read(b'1').await?;
    migration
        .check("ALTER TABLE orders ADD note text", "")
        .await?;

    // Readers that cannot move are closed when the last connection is in use.
    let mut pinned = connect_many(router.read_port, "app", 20).await?;
    for reader in &mut pinned {
        reader.check("SELECT setseed(0)", "").await?;
    }
    // So are readers that stay in a transaction.
    let mut lingering = connect_many(router.read_port, "app", 20).await?;
    for reader in &mut lingering {
        reader.query("BEGIN; SELECT 1").await?;
    }
    let _writers = connect_many(router.port, "app", 85).await?;
    let mut closed = 0;
    for reader in &mut lingering {
        closed += usize::from(
            reader
                .check("SELECT 1", "!was in a transaction")
                .await
                .is_ok(),
        );
    }
    ensure!(closed > 0, "no reader was told why it was closed");
    pinned[0]
        .check("SELECT 1", "!no connection left for writers")
        .await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}
