//! The state of sessions across a move: the same answer as before, or an error with the reason.

use anyhow::{Result, bail, ensure};
use primacy_testkit::sql::{SUPERUSER, SUPERUSER_PASSWORD};
use primacy_testkit::{
    Router, Signal, StoreKind, TestCluster, processes, programs, sql, wait_until,
};
use serde_json::json;
use tokio::io::AsyncWriteExt;

use super::topology::wait_metric;
use super::wire::{Wire, change, encode, expect};
use super::{SOON, restart, switch_over, while_frozen};

const SCHEMA: &str = "
    CREATE USER locker SUPERUSER PASSWORD 'super secret'; CREATE ROLE clerk; CREATE ROLE chief; GRANT clerk TO chief;
    CREATE TABLE orders (tenant text); INSERT INTO orders VALUES ('a'), ('a'), ('b'); GRANT SELECT ON orders TO clerk;
    ALTER TABLE orders ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON orders USING (tenant = current_setting('app.tenant', true));
    CREATE FUNCTION enter(tenant text) RETURNS text LANGUAGE sql AS $$SELECT set_config('app.entered', tenant, false)$$;
    CREATE FUNCTION log_in() RETURNS void LANGUAGE plpgsql AS $$BEGIN PERFORM enter('inner'); END$$;
    CREATE FUNCTION set_any(name text) RETURNS text LANGUAGE sql AS $$SELECT set_config(name, 'x', false)$$;
    CREATE VIEW entrance AS SELECT enter('view'); CREATE VIEW locker AS SELECT pg_try_advisory_lock(7);
    SELECT pg_replication_origin_create('peer');
    CREATE SCHEMA trap; CREATE FUNCTION trap.never(text, text) RETURNS bool LANGUAGE sql AS 'SELECT false';
    CREATE OPERATOR trap.= (FUNCTION = trap.never, LEFTARG = text, RIGHTARG = text)";

/// Requests that give a session its state, a question, and the answer after a move. An answer with `!` is part of the error that ends the session.
const STATES: &[(&str, &str, &str)] = &[
    (
        "SET work_mem = '7MB'; SET TIME ZONE 'Asia/Tokyo'",
        "SELECT current_setting('work_mem'), current_setting('TimeZone')",
        "7MB Asia/Tokyo",
    ),
    (
        "SET work_mem = '7MB'",
        "RESET work_mem; SHOW work_mem",
        "5MB",
    ),
    (
        "SET statement_timeout = '90s'",
        "SHOW statement_timeout",
        "90s",
    ),
    (
        "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        "SHOW transaction_isolation",
        "serializable",
    ),
    (
        "SET client_encoding = 'LATIN1'; SELECT set_config('app.x', chr(228), false)",
        "SELECT ascii(current_setting('app.x'))",
        "228",
    ),
    (
        "SET ROLE clerk; SET app.tenant = 'a'",
        "SELECT current_user, count(*) FROM orders",
        "clerk 2",
    ),
    (
        "SET log_statement = 'ddl'; SET SESSION AUTHORIZATION chief",
        "SELECT session_user, current_setting('log_statement')",
        "chief ddl",
    ),
    (
        "BEGIN; SET LOCAL app.x = 'gone'; COMMIT",
        "SELECT current_setting('app.x', true) = '', current_setting('app.y', true) IS NULL",
        "t t",
    ),
    (
        "SET search_path = trap, pg_catalog; SET work_mem = '9MB'",
        "SHOW work_mem",
        "9MB",
    ),
    ("SELECT log_in()", "SHOW app.entered", "inner"),
    ("TABLE entrance", "SHOW app.entered", "view"),
    (
        "PREPARE twice (int) AS SELECT 2 * $1",
        "EXECUTE twice (4)",
        "8",
    ),
    (
        "BEGIN; CREATE TEMP TABLE t () ON COMMIT DROP; COMMIT",
        "SELECT 1",
        "1",
    ),
    (
        "SELECT pg_advisory_lock(3), pg_advisory_unlock(3)",
        "SELECT 1",
        "1",
    ),
    (
        "PREPARE one AS SELECT 1; INSERT INTO orders VALUES ('once')",
        "EXECUTE one",
        "1",
    ),
    (
        "SELECT query_to_xml($$SELECT set_config('app.x', 'xml', false)$$, true, true, '')",
        "SHOW app.x",
        "xml",
    ),
    (
        "SELECT pg_create_physical_replication_slot('brief', false, true)",
        "SELECT 1",
        "!temporary objects",
    ),
    ("LISTEN news", "SELECT 1", "!listens for notifications"),
    (
        "BEGIN; SELECT pg_advisory_lock(1); ROLLBACK",
        "SELECT 1",
        "!advisory lock",
    ),
    ("TABLE locker", "SELECT 1", "!advisory lock"),
    (
        "CREATE TEMP TABLE t AS SELECT 1",
        "SELECT 1",
        "!temporary objects",
    ),
    (
        "DECLARE c CURSOR WITH HOLD FOR SELECT 1",
        "SELECT 1",
        "!WITH HOLD",
    ),
];

/// The same for states that no probe can see.
const PINNED: &[(&str, &str)] = &[
    ("LOAD 'plpgsql'", "!loaded a library"),
    ("SELECT setseed(0.5)", "!seed"),
    (
        "SELECT pg_replication_origin_session_setup('peer')",
        "!replication origin",
    ),
    ("SELECT set_any('app.x')", "!name was computed"),
];

/// Gives sessions every kind of state, lets `disturb` replace their server, and checks each.
async fn check_states(
    cluster: &mut TestCluster,
    router: &Router,
    disturb: impl AsyncFnOnce(&mut TestCluster) -> Result<()>,
) -> Result<()> {
    let direct = cluster.agents[cluster.leader().await?].postgres_port;
    sql::execute(direct, "DROP TABLE IF EXISTS shifting; CREATE TABLE shifting AS SELECT 1 AS x; DELETE FROM orders WHERE tenant = 'once'").await?;
    let mut sessions = Vec::new();
    for (setup, question, answer) in STATES {
        // A lost lock also closes the other sessions of its role.
        let user = if answer.contains("advisory") {
            "locker"
        } else {
            SUPERUSER
        };
        let mut session = Wire::connect_as(router.port, user, "postgres").await?;
        change(router, &mut session, &[&format!("Q{setup}|")]).await?;
        sessions.push((session, *setup, *question, *answer));
    }
    for (setup, answer) in PINNED {
        let mut session = Wire::connect(router.port).await?;
        session.query(setup).await?;
        sessions.push((session, setup, "SELECT 1", answer));
    }
    let mut prepared = Wire::connect(router.port).await?;
    let by_name = "Pname|SELECT set_config($1, 'bound', false)|||";
    change(
        router,
        &mut prepared,
        &[by_name, "B|name||||\x01|||\x05app.x||", "E|||||", "S"],
    )
    .await?;
    prepared
        .ask(&[
            "Pshifting|TABLE shifting|||",
            "DSshifting|",
            "Pshow|SHOW app.x|||",
            "P|SELECT 'unnamed'|||",
            "S",
        ])
        .await?;
    prepared
        .send(&["Pflushed|SELECT 'flushed'|||", "DSflushed|", "H"])
        .await?;
    prepared.read(b'T').await?;
    sql::execute(direct, "ALTER TABLE shifting ALTER x TYPE real").await?;
    wait_metric(router, "unmovable_sessions{reason=\"advisory_lock\"", 2.0).await?;

    disturb(cluster).await?;

    for (mut session, setup, question, answer) in sessions {
        expect(setup, &session.query(question).await?, answer)?;
    }
    for (statement, answer) in [
        ("", "unnamed"),
        ("show", "bound"),
        ("flushed", "flushed"),
        ("shifting", "?C0A000"),
    ] {
        expect(statement, &prepared.execute(statement).await?, answer)?;
    }
    prepared.check("EXECUTE shifting;", "?C0A000").await?;
    prepared
        .check("BEGIN; EXECUTE shifting", "!other statements")
        .await?;
    let once = sql::text(
        router.port,
        "SELECT count(*)::text FROM orders WHERE tenant = 'once'",
    )
    .await?;
    expect("the INSERT beside a PREPARE", &once, "1")
}

async fn start(members: usize) -> Result<(TestCluster, Router)> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(members)
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": {"wal_level": "logical"}}),
        )
        .start()
        .await?;
    sql::execute(
        cluster.agents[cluster.leader().await?].postgres_port,
        SCHEMA,
    )
    .await?;
    let router = Router::start(&cluster).await?;
    Ok((cluster, router))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_state_survives_a_switchover_and_a_crash_or_ends_its_session() -> Result<()> {
    let (mut cluster, router) = start(3).await?;
    check_states(&mut cluster, &router, async |cluster| {
        switch_over(cluster).await.map(drop)
    })
    .await?;
    check_states(&mut cluster, &router, async |cluster| {
        let agent = &cluster.agents[cluster.leader().await?];
        let server = agent.node().server;
        agent.sigkill_postmaster()?;
        // The outcome of a request to a backend that is about to exit would be unknown.
        wait_until("the end of the backends", SOON, async || {
            ensure!(!server.iter().any(|pid| processes::alive(*pid)), "one runs");
            Ok(())
        })
        .await
    })
    .await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_state_survives_a_lost_host_or_ends_its_session() -> Result<()> {
    let (mut cluster, router) = start(3).await?;
    check_states(&mut cluster, &router, async |cluster| {
        let old = cluster.leader().await?;
        let node = cluster.agents[old].node();
        for pid in node.agent.iter().chain(&node.server) {
            processes::signal(*pid, Signal::SIGSTOP);
        }
        cluster.wait_new_leader(old).await?;
        cluster.agents[old].kill_node().await
    })
    .await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelines_copies_cancels_and_new_routines() -> Result<()> {
    let (cluster, router) = start(1).await?;
    let (port, direct) = (router.port, cluster.agents[0].postgres_port);
    sql::execute(
        direct,
        "CREATE TABLE copied (x int); CREATE VIEW closed AS SELECT 1 AS x",
    )
    .await?;

    // A copy succeeds, fails on a row, and fails before it reads. Only the last answers both `Sync` messages.
    let mut copier = Wire::connect(port).await?;
    for (table, row, replies) in [
        ("copied", "d1\n", 1),
        ("copied", "dbad\n", 1),
        ("closed", "d1\n", 2),
    ] {
        copier
            .ask(&[
                &format!("P|COPY {table} FROM STDIN|||"),
                "B||||||||",
                "E|||||",
                "S",
                row,
                "c",
                "S",
            ])
            .await?;
        if replies == 2 {
            copier.read(b'Z').await?;
        }
        expect(
            row,
            &copier.query("SELECT count(*) FROM copied").await?,
            "1",
        )?;
    }

    // The router's list of routines is older than this one.
    let mut late = Wire::connect(port).await?;
    late.query("SELECT 1").await?;
    sql::execute(direct, "CREATE FUNCTION late() RETURNS text LANGUAGE sql AS $$SELECT set_config('app.late', 'kept', false)$$").await?;
    late.query("SELECT late()").await?;

    // The client always has open requests.
    let mut pipeline = Wire::connect(port).await?;
    let batch = [
        "P|INSERT INTO copied SELECT 2 FROM pg_sleep(0.01)|||",
        "B||||||||",
        "E|||||",
        "S",
    ];
    pipeline.send(&batch.repeat(5)).await?;
    let mut sent = 5;
    let endless = async {
        while router.metric("primacy_router_moves_total").await? == 0.0 {
            expect("the pipeline", &pipeline.ask(&batch).await?, "")?;
            sent += 1;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(restart(&cluster), endless)?;
    for _ in 0..5 {
        expect("the pipeline", &pipeline.read(b'Z').await?, "")?;
    }
    expect(
        "rows",
        &copier.query("SELECT count(*) - 1 FROM copied").await?,
        &sent.to_string(),
    )?;
    expect("a new routine", &late.query("SHOW app.late").await?, "kept")?;

    // This session has no probe ahead, which a frozen server would not answer.
    let mut leaver = Wire::connect(port).await?;
    leaver.query("SELECT 1").await?;

    // The key from the first server still cancels.
    copier.send(&["QSELECT pg_sleep(600)|"]).await?;
    wait_until("the long request", SOON, async || {
        sql::text(
            direct,
            "SELECT state FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )
        .await
    })
    .await?;
    copier.cancel(port).await?;
    ensure!(copier.read(b'Z').await?.contains("C57014"));

    // A held request is cancelled, or its client leaves. Neither reaches the server.
    let held = while_frozen(&cluster, &router, async {
        copier.send(&["QINSERT INTO copied VALUES (3)|"]).await?;
        leaver.send(&["QINSERT INTO copied VALUES (3)|"]).await?;
        wait_metric(&router, "sessions{port=\"primary\",state=\"held\"", 2.0).await?;
        drop(leaver);
        copier.cancel(port).await?;
        copier.read(b'Z').await
    })
    .await;
    ensure!(held?.contains("C57014"));
    expect(
        "held rows",
        &copier
            .query("SELECT count(*) FROM copied WHERE x = 3")
            .await?,
        "0",
    )?;

    // A client that does not read its 100 MB delays nobody, and gets all of them later.
    pipeline.send(&["QCOPY (SELECT repeat('x', 1000000) FROM generate_series(1, 100)) TO STDOUT; SELECT 'end'|"]).await?;
    wait_until("a blocked write", SOON, async || {
        sql::text(
            port,
            "SELECT state FROM pg_stat_activity WHERE wait_event = 'ClientWrite'",
        )
        .await
    })
    .await?;
    expect("a slow reader", &pipeline.read(b'Z').await?, "end")?;

    let pid = copier.query("SELECT pg_backend_pid()").await?;
    sql::execute(direct, &format!("SELECT pg_terminate_backend({pid})")).await?;
    expect(
        "a terminated backend",
        &copier.read(b'Z').await?,
        "!due to administrator command",
    )?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_copies_and_the_tools_of_postgresql() -> Result<()> {
    let (cluster, router) = start(1).await?;
    sql::execute(router.port, "CREATE UNLOGGED TABLE large (x text)").await?;
    let mut session = Wire::connect(router.port).await?;
    session
        .send(&["QCOPY large FROM STDIN WHERE length(x) = 1|"])
        .await?;
    let megabyte = encode(&[&format!("d{}\n", "x".repeat(1 << 20))]);
    for _ in 0..1024 {
        session.stream.write_all(&megabyte).await?;
    }
    session.ask(&["dy\n", "c"]).await?;
    expect("a copy of 1 GB", &session.query("TABLE large").await?, "y")?;
    expect(
        "a long text",
        &session
            .query(&format!("SELECT length('{}')", "x".repeat(3 << 20)))
            .await?,
        "3145728",
    )?;

    let run = async |program: &str, arguments: &[&str]| {
        let mut command = cluster
            .scratch()
            .command(programs::postgresql_bin_dir()?.join(program));
        let target = format!("host=127.0.0.1 port={} dbname=postgres", router.port);
        let (user, password) = match program {
            "pg_basebackup" => ("replicator", "replication secret"),
            _ => (SUPERUSER, SUPERUSER_PASSWORD),
        };
        command
            .env("PGUSER", user)
            .env("PGPASSWORD", password)
            .args(["-d", &target])
            .args(arguments);
        let output = tokio::process::Command::from(command).output().await?;
        if !output.status.success() {
            bail!("{program}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    ensure!(run("pg_dump", &[]).await?.contains("CREATE POLICY own"));
    let copy = cluster.scratch().path().join("copy");
    run(
        "pg_basebackup",
        &["-c", "fast", "-N", "-D", &copy.to_string_lossy()],
    )
    .await?;
    ensure!(copy.join("backup_label").exists());
    run("pg_recvlogical", &["-S", "changes", "--create-slot"]).await?;
    let end = session
        .query("INSERT INTO orders VALUES ('decoded'); COMMIT; SELECT pg_current_wal_lsn()")
        .await?;
    ensure!(
        run(
            "pg_recvlogical",
            &["-S", "changes", "--start", "-f", "-", "-E", &end]
        )
        .await?
        .contains("decoded")
    );

    restart(&cluster).await?;
    expect("after the copy", &session.query("SELECT 1").await?, "1")?;
    cluster.pass();
    Ok(())
}
