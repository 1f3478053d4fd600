//! True answers after a cancelled commit, and when the primary is lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::transactions::Transactions;
use primacy_testkit::{
    Client, Failover, Pid, Router, Signal, StoreKind, TestCluster, processes, programs, sql,
    wait_until,
};
use serde_json::json;

use super::topology::wait_metric;
use super::wire::{Wire, change, expect};
use super::{SOON, client, crash, signal, start_alone, wait_true};

const RETRY: &str = "?ERROR C40001";
const UNKNOWN: &str = "?FATAL C08007";
const BIND: &str = "B||||||||";
const EXECUTE: &str = "E|||||";

/// Makes the leader's host stand still until another member leads, and returns that one.
async fn lose_host(cluster: &mut TestCluster, leader: usize) -> Result<usize> {
    let node = cluster.agents[leader].node();
    node.agent
        .iter()
        .chain(&node.server)
        .for_each(|pid| processes::signal(*pid, Signal::SIGSTOP));
    let new = cluster.wait_new_leader(leader).await?;
    cluster.agents[leader].kill_node().await?;
    Ok(new)
}

async fn wait_unconfirmed(port: u16, commits: usize) -> Result<()> {
    wait_true(port, &format!("count(*) = {commits} FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = ''")).await
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn busy_clients_and_pgbench_cross_a_lost_host() -> Result<()> {
        let builder = crate::cluster(StoreKind::Embedded).failover(Failover::Fast);
        let mut cluster = builder
            .merge_dynamic(
                "postgresql",
                &json!({"parameters": {"max_connections": 100}}),
            )
            .start()
            .await?;
        let router = Router::start_with(&cluster, json!({"commit_outcome": true})).await?;
        sql::execute(
            router.port,
            "CREATE TABLE benched (client int, port int DEFAULT inet_server_port())",
        )
        .await?;
        let leader = cluster.wait_fast_failover().await?;
        let old = cluster.agents[leader].postgres_port;
        let mut clients = Transactions::start(router.port, 6, Duration::from_millis(20)).await?;
        // These transactions stay open on the first primary, so that each needs a second try.
        let script = cluster.scratch().path().join("script.sql");
        let text = format!(
            "BEGIN;\nINSERT INTO benched VALUES (:client_id);\nSELECT pg_sleep(600) WHERE inet_server_port() = {old};\nEND;\n"
        );
        cluster.scratch().account().write(&script, &text)?;
        let mut pgbench = client(
            &cluster,
            router.port,
            programs::postgresql_bin_dir()?.join("pgbench"),
        );
        pgbench
            .args(["-n", "-c4", "-t5", "-Mprepared", "--max-tries=3", "-f"])
            .arg(script);
        let pgbench = Client::start(cluster.scratch(), "pgbench", pgbench)?;
        wait_true(
            old,
            "count(*) = 4 FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )
        .await?;
        clients.wait_progress(20).await?;

        lose_host(&mut cluster, leader).await?;
        clients.wait_progress(2).await?;
        let audit = clients.audit().await?;
        ensure!(audit.closed == 0, "{audit:?}");
        wait_until("pgbench to finish", SOON, async || {
            ensure!(
                ["processed: 20/20", "retried: 4"]
                    .iter()
                    .all(|line| pgbench.log().contains(line)),
                "{}",
                pgbench.log()
            );
            Ok(())
        })
        .await?;
        wait_true(router.port, "count(*) = 20 FROM benched").await?;
        router.pass()?;
        cluster.pass();
        Ok(())
    }
}

/// The requests before the loss, the messages in flight, and the answer to these.
const IN_FLIGHT: &[(&str, &[&str], &str)] = &[
    ("BEGIN", &["QINSERT INTO t SELECT|"], RETRY),
    (
        "BEGIN; INSERT INTO t SELECT",
        &["B|kept|||||||", EXECUTE, "B|kept|||||||", EXECUTE, "S"],
        RETRY,
    ),
    (
        "",
        &[
            "P|BEGIN|||",
            BIND,
            EXECUTE,
            "P|INSERT INTO t SELECT|||",
            BIND,
            EXECUTE,
            "S",
        ],
        RETRY,
    ),
    ("", &["P|BEGIN|||", BIND, EXECUTE, "S"], ""),
    ("BEGIN; INSERT INTO t SELECT", &["QROLLBACK|"], ""),
    (
        "BEGIN; INSERT INTO t SELECT",
        &["P|ROLLBACK|||", BIND, EXECUTE, "S"],
        "",
    ),
    // The router's question about the id is in flight, so the commit was never sent.
    ("BEGIN; INSERT INTO t SELECT", &["QCOMMIT|"], RETRY),
    ("BEGIN; SET app.x = 2", &["QSELECT|"], "!may have changed"),
    ("", &["QINSERT INTO t SELECT|"], UNKNOWN),
    ("", &["QBEGIN|", "QINSERT INTO t SELECT|"], UNKNOWN),
    ("BEGIN", &["QINSERT INTO t SELECT; COMMIT|"], UNKNOWN),
    ("BEGIN", &["QROLLBACK; INSERT INTO t SELECT|"], UNKNOWN),
    ("BEGIN", &["QCOMMIT AND CHAIN|"], UNKNOWN),
    ("BEGIN", &["QPREPARE TRANSACTION 'a'|"], UNKNOWN),
    ("BEGIN", &["QEXECUTE kept|"], UNKNOWN),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_transaction_is_an_error_on_a_connection_that_stays() -> Result<()> {
    let schema =
        "CREATE TABLE t (); CREATE USER app PASSWORD 'super secret'; GRANT ALL ON t TO app;
        REVOKE EXECUTE ON FUNCTION txid_current_if_assigned FROM PUBLIC";
    let (cluster, router, direct) = start_alone(schema, json!({"commit_outcome": true})).await?;
    let open = async |setup: &str| {
        let mut session = Wire::connect(router.port).await?;
        change(
            &router,
            &mut session,
            &[
                "P|SET app.x = 1|||",
                BIND,
                EXECUTE,
                "Pkept|SHOW app.x|||",
                "S",
            ],
        )
        .await?;
        let pid = session
            .query(&format!("{setup}; SELECT pg_backend_pid()"))
            .await?
            .parse()?;
        session.ask(&["S"]).await?;
        anyhow::Ok((session, Pid::from_raw(pid)))
    };
    let mut locker = Wire::connect_as(router.port, "app", "postgres").await?;
    locker.check("BEGIN; INSERT INTO t SELECT", "").await?;
    locker.check("COMMIT", "?ERROR C42501").await?;
    locker
        .check("BEGIN; SELECT pg_try_advisory_xact_lock(1)", "t")
        .await?;
    let (mut careless, _) = open("BEGIN; INSERT INTO t SELECT; SAVEPOINT a").await?;
    let (mut escaping, _) = open("BEGIN").await?;
    let (mut reader, _) = open("BEGIN").await?;
    reader
        .send(&[
            "P|SELECT repeat('x', 999), pg_sleep(n / 20 * 600) FROM generate_series(1, 20) n|||",
            BIND,
            EXECUTE,
            "H",
        ])
        .await?;
    reader.read(b'D').await?;
    let mut sessions = Vec::new();
    for (setup, ..) in IN_FLIGHT {
        sessions.push(open(setup).await?);
    }
    for ((session, pid), (_, messages, _)) in sessions.iter_mut().zip(IN_FLIGHT) {
        processes::signal(*pid, Signal::SIGSTOP);
        session.send(messages).await?;
    }
    wait_until("the requests to reach the backends", SOON, async || {
        let sockets = std::process::Command::new("ss")
            .args([
                "-tnH",
                "state",
                "established",
                &format!("sport = :{direct}"),
            ])
            .output()?;
        ensure!(
            String::from_utf8(sockets.stdout)?
                .lines()
                .filter(|line| !line.starts_with("0 "))
                .count()
                >= IN_FLIGHT.len()
        );
        Ok(())
    })
    .await?;
    let clients = "backend_type = 'client backend' AND application_name = ''";
    processes::signal(crash(&router, direct, clients).await?, Signal::SIGCONT);

    for ((mut session, _), (_, messages, answer)) in sessions.into_iter().zip(IN_FLIGHT) {
        expect(&messages.concat(), &session.read(b'Z').await?, answer)?;
        if ["", RETRY].contains(answer) {
            session.check("ROLLBACK", "").await?;
            expect("the state", &session.execute("kept").await?, "1")?;
        }
    }
    expect("amid rows", &reader.read(b'E').await?, RETRY)?;
    expect(
        "the rest of the batch",
        &reader.ask(&["P|ROLLBACK|||", BIND, EXECUTE, "S"]).await?,
        "",
    )?;
    expect(
        "a commit",
        &reader
            .ask(&["P|COMMIT|||", BIND, "DP|", EXECUTE, "S"])
            .await?,
        RETRY,
    )?;
    locker.check("SELECT", "!advisory lock").await?;
    escaping
        .check("ROLLBACK; INSERT INTO t SELECT", "!was rolled back")
        .await?;

    // This client swallows each error, and loses a second server.
    careless.check("INSERT INTO t SELECT", RETRY).await?;
    careless.check("ROLLBACK TO a", RETRY).await?;
    let writer = crash(&router, direct, "state = 'idle in transaction (aborted)'").await?;
    careless.send(&["QINSERT INTO t SELECT|"]).await?;
    careless.cancel(router.port).await?;
    processes::signal(writer, Signal::SIGCONT);
    expect("after a cancel", &careless.read(b'Z').await?, RETRY)?;
    careless.check("COMMIT", RETRY).await?;
    careless.check("SELECT count(*) FROM t", "0").await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_commit_succeeds_only_when_a_standby_has_it() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .failover(Failover::Lease)
        .dynamic("synchronous_mode_strict", true.into())
        .start()
        .await?;
    let router = Router::start(&cluster).await?;
    let leader = cluster.wait_healthy().await?;
    let direct = cluster.agents[leader].postgres_port;
    sql::execute(direct, "CREATE TABLE t ()").await?;
    let (mut simple, mut extended) = (
        Wire::connect(router.port).await?,
        Wire::connect(router.port).await?,
    );
    let cancel_all =
        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    for (round, answer) in [(1.0, ""), (2.0, UNKNOWN)] {
        signal(direct, "backend_type = 'walsender'", Signal::SIGSTOP).await?;
        simple.send(&["QINSERT INTO t SELECT|"]).await?;
        extended
            .send(&["P|INSERT INTO t SELECT|||", BIND, EXECUTE, "S"])
            .await?;
        wait_unconfirmed(direct, 2).await?;
        simple.cancel(router.port).await?;
        wait_metric(&router, "dropped_cancels_total", round).await?;
        wait_unconfirmed(direct, 2).await?;
        // The second cancel hits the barrier.
        for _ in 0..2 {
            let now = sql::text(direct, "SELECT now()::text").await?;
            sql::execute(direct, cancel_all).await?;
            wait_true(direct, &format!("true FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = 'primacy router' AND backend_start > '{now}'")).await?;
        }
        wait_metric(&router, "sessions{port=\"primary\",state=\"busy\"", 2.0).await?;
        match answer {
            "" => signal(direct, "backend_type = 'walsender'", Signal::SIGCONT).await?,
            _ => drop(lose_host(&mut cluster, leader).await?),
        }
        for session in [&mut simple, &mut extended] {
            expect("the commit", &session.read(b'Z').await?, answer)?;
        }
    }
    wait_true(router.port, "count(*) = 2 FROM t").await?;
    cluster.pass();
    Ok(())
}

/// postgres.js 3.4.7 resolves a statement at its `CommandComplete`, which precedes the commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_js_gets_no_success_that_no_standby_has() -> Result<()> {
    const PROGRAM: &str = r#"const sql = require("postgres")({max: 1, onnotice() {}});
        sql`INSERT INTO t SELECT ${1}::int`.then(() => "success", () => "error").then(console.log).then(process.exit)"#;
    let builder = crate::cluster(StoreKind::Etcd3).members(2);
    let cluster = builder
        .dynamic("synchronous_mode_strict", true.into())
        .start()
        .await?;
    let router = Router::start_with(&cluster, json!({"hold_timeout": 2})).await?;
    let direct = cluster.agents[cluster.wait_healthy().await?].postgres_port;
    sql::execute(direct, "CREATE TABLE t (x int)").await?;
    let modules = programs::installed_by("program.sh", "node-postgres")?;
    signal(direct, "backend_type = 'walsender'", Signal::SIGSTOP).await?;
    let mut answers = Vec::new();
    for function in ["pg_terminate_backend", "pg_cancel_backend"] {
        let mut node = client(&cluster, router.port, "node");
        node.env("NODE_PATH", &modules).args(["-e", PROGRAM]);
        let node = Client::start(cluster.scratch(), function, node)?;
        wait_true(direct, &format!("{function}(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = 'postgres.js'")).await?;
        let answer = wait_until("the answer", SOON, async || {
            Some(node.log())
                .filter(|log| log.ends_with('\n'))
                .context("none")
        });
        answers.push(answer.await?);
    }
    signal(direct, "backend_type = 'walsender'", Signal::SIGCONT).await?;
    ensure!(answers == ["error\n"; 2], "{answers:?}");
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_in_flight_gets_its_true_outcome() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded)
        .failover(Failover::Lease)
        .dynamic("synchronous_mode_strict", true.into());
    let mut cluster = builder
        .dynamic("synchronous_node_count", 2.into())
        .start()
        .await?;
    let router = Router::start_with(&cluster, json!({"commit_outcome": true})).await?;
    let leader = cluster.wait_healthy().await?;
    let direct = cluster.agents[leader].postgres_port;
    let [ahead, behind] = [0, 1].map(|index| &cluster.agents[cluster.others(leader)[index]]);
    sql::execute(direct, "CREATE TABLE t (x int)").await?;
    wait_true(
        direct,
        "count(*) = 2 FROM pg_stat_replication WHERE sync_state = 'sync'",
    )
    .await?;
    let wait_sighting = async || {
        for _ in 0..2 {
            let now = sql::text(direct, "SELECT now()::text").await?;
            wait_true(ahead.postgres_port, &format!("true FROM pg_stat_activity WHERE application_name = 'primacy router' AND query LIKE '%wal_receiver%' AND query_start > '{now}'")).await?;
        }
        anyhow::Ok(())
    };
    wait_sighting().await?;
    let mut sessions = Vec::new();
    // The first commits reach one standby. The later ones reach none, and the new primary uses their ids again.
    for (standby, answer) in [(behind, ""), (ahead, RETRY)] {
        signal(
            direct,
            &format!("application_name = '{}'", standby.name),
            Signal::SIGSTOP,
        )
        .await?;
        for (more, commit) in [
            ("", &["QCOMMIT|"][..]),
            ("", &["P|END|||", BIND, "DP|", EXECUTE, "S"]),
            ("SET app.x = 1", &["QCOMMIT|"]),
        ] {
            let mut session = Wire::connect(router.port).await?;
            session
                .check(
                    &format!("BEGIN; INSERT INTO t VALUES ({}); {more}", sessions.len()),
                    "",
                )
                .await?;
            session.send(commit).await?;
            // A session that cannot move must not get a code that invites it to repeat a commit.
            sessions.push((
                session,
                match (more, answer) {
                    ("", _) => answer,
                    (_, "") => UNKNOWN,
                    _ => "!may have changed",
                },
            ));
        }
        wait_unconfirmed(direct, sessions.len()).await?;
        wait_true(ahead.postgres_port, "count(*) = 3 FROM t").await?;
        wait_sighting().await?;
    }
    lose_host(&mut cluster, leader).await?;
    for (mut session, answer) in sessions {
        expect("the commit", &session.read(b'Z').await?, answer)?;
        if ["", RETRY].contains(&answer) {
            session.check("TABLE t", "0 1 2").await?;
        }
    }
    ensure!(
        router
            .log()
            .lines()
            .any(|line| line.contains("is rolled_back") && line.contains("id as committed")),
        "no id was reused"
    );
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_only_the_new_primary_has_is_no_success() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .failover(Failover::Lease);
    let mut cluster = builder
        .dynamic("synchronous_mode_strict", true.into())
        .start()
        .await?;
    let router = Router::start_with(&cluster, json!({"commit_outcome": true})).await?;
    let old = cluster.wait_healthy().await?;
    let [first, second] = [old, 1 - old].map(|member| cluster.agents[member].postgres_port);
    wait_metric(&router, "member_postgresql_up", 2.0).await?;
    let mut session = Wire::connect(router.port).await?;
    sql::execute(first, "CREATE TABLE t ()").await?;
    session.check("BEGIN; INSERT INTO t SELECT", "").await?;

    // The standby reads the commit from its socket when the primary can no longer get the confirmation.
    signal(second, "backend_type = 'walreceiver'", Signal::SIGSTOP).await?;
    session.send(&["QCOMMIT|"]).await?;
    wait_unconfirmed(first, 1).await?;
    wait_true(
        first,
        "sent_lsn = pg_current_wal_flush_lsn() FROM pg_stat_replication",
    )
    .await?;
    signal(first, "backend_type = 'walsender'", Signal::SIGSTOP).await?;
    signal(second, "backend_type = 'walreceiver'", Signal::SIGCONT).await?;
    wait_true(second, "count(*) = 1 FROM t").await?;
    let new = lose_host(&mut cluster, old).await?;
    wait_true(second, "true FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND application_name = 'primacy router'").await?;
    cluster.agents[new].kill_node().await?;
    expect("the commit", &session.read(b'Z').await?, UNKNOWN)?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_is_unknown_as_soon_as_its_server_is_back() -> Result<()> {
    let schema = "CREATE TABLE t (); CREATE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(600); END';
        CREATE CONSTRAINT TRIGGER stall AFTER INSERT ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION stall()";
    let section = json!({"commit_outcome": true, "hold_timeout": 300});
    let (cluster, router, direct) = start_alone(schema, section).await?;
    let mut session = Wire::connect(router.port).await?;
    let backend = session
        .query("BEGIN; INSERT INTO t SELECT; SELECT pg_backend_pid()")
        .await?;
    session.send(&["QCOMMIT|"]).await?;
    wait_true(
        direct,
        "true FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
    )
    .await?;

    // The session finds its server lost, but the control connection does not.
    let postmaster = cluster.agents[0]
        .postmaster_pid()
        .context("no postmaster")?;
    processes::signal(postmaster, Signal::SIGSTOP);
    processes::signal(Pid::from_raw(backend.parse()?), Signal::SIGTERM);
    let asked = wait_metric(&router, "barriers_total", 1.0).await;
    processes::signal(postmaster, Signal::SIGCONT);
    asked?;
    expect("the commit", &session.read(b'Z').await?, UNKNOWN)?;
    router.pass()?;
    cluster.pass();
    Ok(())
}
