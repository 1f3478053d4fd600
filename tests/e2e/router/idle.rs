//! Idle sessions delay neither a planned stop nor the logins after it.

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use primacy_testkit::{Router, StoreKind, sql};
use serde_json::json;
use tokio_postgres::{Config, NoTls};

use super::topology::wait_metric;
use super::wire::{Wire, expect};
use super::{SOON, restart, start_alone, wait_true};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_backends_end_before_a_request_is_held() -> Result<()> {
    const IDLE: u32 = 12;
    let builder = crate::cluster(StoreKind::Embedded).members(1);
    let cluster = builder.dynamic("drain_timeout", 60.into()).start().await?;
    let (router, direct) = (
        Router::start(&cluster).await?,
        cluster.agents[0].postgres_port,
    );
    let connect = |user| Wire::connect_as(router.port, user, "postgres");
    for role in [
        "pool",
        "locker",
        "rotated",
        "scarce CONNECTION LIMIT 2",
        "barred SUPERUSER",
    ] {
        sql::execute(
            direct,
            &format!("CREATE USER {role} PASSWORD 'super secret'"),
        )
        .await?;
    }
    // These sessions cannot move, or might not get another backend on this server.
    let mut staying = Vec::new();
    for (user, setup) in [
        (sql::SUPERUSER, "LISTEN news"),
        (sql::SUPERUSER, "CREATE TEMP TABLE t ()"),
        ("locker", "SELECT pg_advisory_lock(1)"),
        ("locker", "SELECT"),
        ("rotated", "ALTER ROLE rotated PASSWORD 'new'"),
        ("scarce", "SELECT"),
        ("barred", "ALTER ROLE barred NOLOGIN"),
        (sql::SUPERUSER, "SET ROLE locker"),
        (sql::SUPERUSER, "SET log_statement = ddl"),
    ] {
        let mut session = connect(user).await?;
        session.check(setup, "").await?;
        staying.push((session.query("SELECT pg_backend_pid()").await?, session));
    }
    let mut pool = Vec::new();
    for number in 0..IDLE {
        let mut session = connect("pool").await?;
        session
            .check(
                &format!("SET timezone = 'CET'; SET app.number = {number}"),
                "",
            )
            .await?;
        pool.push(session);
    }
    let (mut doomed, mut operator) = (connect("pool").await?, connect("pool").await?);
    let doomed_pid = doomed.query("SELECT pg_backend_pid()").await?;
    // No hold begins while an old transaction is open. The sleep gives this one its age.
    let mut old = connect(sql::SUPERUSER).await?;
    old.check("BEGIN; SELECT pg_sleep(1.5)", "").await?;

    let before_the_hold = async {
        wait_true(
            direct,
            "count(*) = 0 FROM pg_stat_activity WHERE usename = 'pool'",
        )
        .await?;
        wait_metric(
            &router,
            "sessions{port=\"primary\",state=\"detached\"",
            (IDLE + 2).into(),
        )
        .await?;
        let terminate = format!("SELECT pg_terminate_backend({doomed_pid})");
        operator.check(&terminate, "t").await?;
        let last_words = doomed.read(b'Z').await?;
        expect(
            "a released session",
            &last_words,
            "!due to administrator command",
        )?;
        for (pid, session) in &mut staying {
            session.check("SELECT pg_backend_pid()", pid).await?;
        }
        pool[7].check("SHOW app.number", "7").await?;
        old.check("COMMIT", "").await
    };
    tokio::try_join!(restart(&cluster), before_the_hold)?;
    for (number, session) in pool.iter_mut().enumerate() {
        session
            .check("SHOW app.number", &number.to_string())
            .await?;
    }
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_client_overtakes_idle_sessions() -> Result<()> {
    const IDLE: u32 = 28;
    let (mut cluster, router, _) = start_alone("", json!({})).await?;
    // Each login takes a second, so the sessions return as slowly as a large pool.
    let mut config = Config::new();
    config
        .host("127.0.0.1")
        .port(router.port)
        .user(sql::SUPERUSER)
        .password(sql::SUPERUSER_PASSWORD)
        .options("-c post_auth_delay=1");
    let _pool = try_join_all((0..IDLE).map(|_| config.connect(NoTls))).await?;

    cluster.agents[0].sigterm(SOON).await?;
    cluster.start_agent(0)?;
    router.wait_primary().await?;
    let returned = router.metric("primacy_router_moves_total").await?;
    ensure!(
        returned < f64::from(IDLE / 2),
        "the new client has waited for {returned} idle sessions"
    );
    wait_metric(&router, "moves_total", IDLE.into()).await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}
