//! What belongs to a session besides its own settings: routines, the context of its statements, its role, and its place on the server.

use anyhow::{Result, ensure};
use primacy_testkit::{Router, StoreKind, programs, sql};
use serde_json::json;

use super::wire::{Wire, expect};
use super::{SOON, client, restart, start_alone, switch_over};

/// Runs each request in a session of its own, then `meanwhile` directly, and checks the answer to each question after a move.
async fn check_moved(schema: &str, meanwhile: &str, cases: &[(&str, &str, &str)]) -> Result<()> {
    let (cluster, router, direct) = start_alone(schema, json!({})).await?;
    let mut sessions = Vec::new();
    for (request, ..) in cases {
        let mut session = Wire::connect(router.port).await?;
        let reply = session.query(request).await?;
        ensure!(!reply.contains('!'), "{reply}");
        sessions.push(session);
    }
    sql::execute(direct, meanwhile).await?;
    restart(&cluster).await?;
    for (session, (request, question, answer)) in sessions.iter_mut().zip(cases) {
        expect(
            &format!("{request:.80}"),
            &session.query(question).await?,
            answer,
        )?;
    }
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_word_closes_only_sessions_that_can_have_run_it() -> Result<()> {
    let schema = "CREATE TABLE doc (t text); CREATE TABLE owner (x int PRIMARY KEY); INSERT INTO owner VALUES (1);
        CREATE TABLE parted (x int REFERENCES owner ON DELETE CASCADE) PARTITION BY LIST (x); CREATE TABLE part PARTITION OF parted DEFAULT;
        CREATE VIEW front AS TABLE parted;
        CREATE FUNCTION mark() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM set_config('app.' || TG_OP, '1', false); RETURN NULL; END$$;
        CREATE TRIGGER mark AFTER INSERT OR DELETE ON part FOR EACH ROW EXECUTE FUNCTION mark();
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE NOTICE 'Load % started', 1; RETURN NULL; END$$;
        CREATE TRIGGER note AFTER INSERT ON doc EXECUTE FUNCTION note()";
    let bulk = format!(
        "INSERT INTO doc VALUES {}('nice to listen to')",
        "('some ordinary text of a product review'),".repeat(30_000)
    );
    check_moved(schema, "CREATE FUNCTION sample() RETURNS void LANGUAGE sql AS 'SELECT setseed(0.5)'", &[
        ("SELECT 1", "SELECT 1", "1"),
        ("SELECT FROM doc, parted WHERE t LIKE 'load %'", "SELECT 1", "1"),
        ("INSERT INTO doc VALUES ('Set ''debug'' to true and execute the script')", "SELECT 1", "1"),
        (&bulk, "SELECT 1", "1"),
        ("INSERT INTO front VALUES (1)", "SELECT 1", "!computed, through \"mark\""),
        ("DELETE FROM owner", "SELECT 1", "!computed, through \"mark\""),
        ("CREATE FUNCTION own() RETURNS void LANGUAGE sql AS 'SELECT setseed(0.5)'; SELECT own()", "SELECT 1", "!through \"own\""),
    ]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_setting_from_dynamic_sql_survives_or_ends_its_session() -> Result<()> {
    let schema = "CREATE VIEW tenant AS SELECT current_setting('app.tenant', true); CREATE TABLE steps AS SELECT 'SET app.tenant = 7' AS step;
        CREATE FUNCTION stored() RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE (TABLE steps); END$$;
        CREATE FUNCTION quoted(n text) RETURNS void LANGUAGE plpgsql AS $$BEGIN EXECUTE format('SET \"%s\" TO 7', n); END$$;
        CREATE FUNCTION clause() RETURNS int LANGUAGE sql SET app.clause = 1 AS 'SELECT 1'";
    let long = "n".repeat(70);
    check_moved(
        schema,
        "",
        &[
            ("SELECT stored()", "TABLE tenant", "7"),
            (
                "SELECT quoted('app.tenant')",
                "TABLE tenant",
                "!through \"quoted\"",
            ),
            ("SELECT clause()", "SHOW app.clause", ""),
            (
                &format!("SET app.{long} = 7"),
                &format!("SHOW app.{long}"),
                "7",
            ),
        ],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_is_prepared_in_the_transaction_that_uses_it() -> Result<()> {
    let (cluster, router, direct) = start_alone(
        "CREATE TABLE gone (); CREATE TABLE wider AS SELECT 1 AS x",
        json!({}),
    )
    .await?;
    let mut session = Wire::connect(router.port).await?;
    let begin =
        "BEGIN; SET LOCAL TIME ZONE 12; CREATE TEMP TABLE staged ON COMMIT DROP AS SELECT 5";
    session.check("PREPARE unused AS TABLE gone", "").await?;
    session.check(begin, "").await?;
    session
        .ask(&[
            "Pstaged|TABLE staged|||",
            "Pwider|TABLE wider|||",
            "DSwider|",
            "Pday|SELECT '2026-06-01'::timestamptz|||",
            "S",
        ])
        .await?;
    session.check("COMMIT; SET TIME ZONE 0", "").await?;
    sql::execute(direct, "DROP TABLE gone; ALTER TABLE wider ADD y int").await?;
    restart(&cluster).await?;

    expect(
        "a literal",
        &session.execute("day").await?,
        "2026-05-31 12:00:00+00",
    )?;
    session.check(begin, "").await?;
    expect("a temporary table", &session.execute("staged").await?, "5")?;
    expect(
        "a new column",
        &session.execute("wider").await?,
        "?ERROR C0A000",
    )?;
    session.check("SELECT 1", "?C25P02").await?;
    session.check("ROLLBACK; DEALLOCATE wider", "").await?;
    session
        .check("EXECUTE unused", "!\"unused\" did not survive")
        .await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_never_gets_another_role_or_a_new_tenant() -> Result<()> {
    let (cluster, router, direct) = start_alone(
        "CREATE USER app PASSWORD 'super secret'; CREATE USER plain PASSWORD 'super secret'",
        json!({}),
    )
    .await?;
    let mut renamed = Wire::connect_as(router.port, "app", "postgres").await?;
    let mut plain = Wire::connect_as(router.port, "plain", "postgres").await?;
    let hash = sql::text(
        direct,
        "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'",
    )
    .await?;
    sql::execute(direct, &format!("ALTER ROLE app RENAME TO former; CREATE USER app PASSWORD '{hash}'; ALTER ROLE plain SET app.tenant = 2")).await?;
    restart(&cluster).await?;
    renamed.check("SELECT 1", "!dropped or renamed").await?;
    plain.check("SELECT 1", "!a default for app.tenant").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_sessions_keep_their_places() -> Result<()> {
    let (cluster, router, _) = start_alone(
        "CREATE USER app PASSWORD 'super secret' CONNECTION LIMIT 5",
        json!({}),
    )
    .await?;
    let mut sessions = Vec::new();
    for _ in 0..5 {
        sessions.push(Wire::connect_as(router.port, "app", "postgres").await?);
    }
    restart(&cluster).await?;
    ensure!(
        Wire::connect_as(router.port, "app", "postgres")
            .await
            .is_err(),
        "a sixth session was admitted"
    );
    for session in &mut sessions {
        session.check("SELECT 1", "1").await?;
    }
    cluster.pass();
    Ok(())
}

/// From PostgreSQL 17 on, the database also has a login trigger that writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_during_a_switchover_sees_the_promoted_server() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .start()
        .await?;
    let router = Router::start(&cluster).await?;
    sql::execute(router.port, "CREATE DATABASE app").await?;
    let mut busy = Wire::connect_as(router.port, sql::SUPERUSER, "app").await?;
    if busy
        .query("SHOW server_version_num")
        .await?
        .parse::<u32>()?
        >= 170_000
    {
        busy.check("CREATE TABLE logins (); CREATE FUNCTION note() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO logins SELECT; END';
            CREATE EVENT TRIGGER note ON login EXECUTE FUNCTION note()", "").await?;
    }
    let logins = async || -> Result<()> {
        loop {
            let mut psql = client(
                &cluster,
                router.port,
                programs::postgresql_bin_dir()?.join("psql"),
            );
            psql.args([
                "-Xc",
                "SELECT pg_sleep(0.02)",
                "dbname=app target_session_attrs=read-write",
            ]);
            let output = primacy_testkit::client::output(psql, SOON).await?;
            ensure!(output.status.success(), "{output:?}");
        }
    };
    let mut requests = async || -> Result<()> {
        loop {
            busy.check("SELECT FROM pg_sleep(0.05)", "").await?;
        }
    };
    tokio::select! {
        result = async { switch_over(&cluster).await?; switch_over(&cluster).await } => drop(result?),
        Err(error) = async { tokio::try_join!(logins(), logins(), logins(), requests()) } => return Err(error),
    }
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_trigger_does_not_undo_a_reset() -> Result<()> {
    let (cluster, router, direct) = start_alone("CREATE DATABASE app", json!({})).await?;
    let connect = |port| Wire::connect_as(port, sql::SUPERUSER, "app");
    let trigger = "CREATE FUNCTION enter() RETURNS event_trigger LANGUAGE plpgsql
            AS $$BEGIN SET search_path = tenant; SET work_mem = '9MB'; SET app.tenant = 'a'; END$$;
        CREATE EVENT TRIGGER enter ON login EXECUTE FUNCTION enter()";
    connect(direct).await?.check(trigger, "").await?;
    let state = "SELECT current_setting('search_path'), current_setting('work_mem'), current_setting('app.tenant')";
    let mut sessions = Vec::new();
    for request in ["SELECT", "RESET work_mem", "DISCARD ALL"] {
        let mut session = connect(router.port).await?;
        session.check(request, "").await?;
        sessions.push((session.query(state).await?, session));
    }
    sessions.push(("tenant 9MB a".into(), connect(router.port).await?));
    restart(&cluster).await?;
    for (before, session) in &mut sessions {
        session.check(state, before).await?;
    }
    cluster.pass();
    Ok(())
}
