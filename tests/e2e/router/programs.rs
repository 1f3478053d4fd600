//! Programs that use several sessions, or several requests, for one task.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use primacy_testkit::client::output;
use primacy_testkit::programs::postgresql_bin_dir;
use primacy_testkit::sql;
use serde_json::json;

use super::topology::wait_metric;
use super::wire::{Wire, expect};
use super::{SOON, client, restart, start_alone, wait_true};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_lock_closes_the_other_sessions_of_its_program() -> Result<()> {
    let (cluster, router, _) =
        start_alone("CREATE USER other PASSWORD 'super secret'", json!({})).await?;
    let (mut lock, mut work) = (
        Wire::connect(router.port).await?,
        Wire::connect(router.port).await?,
    );
    let mut other = Wire::connect_as(router.port, "other", "postgres").await?;
    lock.check(
        "SELECT pg_try_advisory_lock(7), pg_advisory_unlock(7)",
        "t t",
    )
    .await?;
    restart(&cluster).await?;
    work.check("SELECT 1", "1").await?;
    lock.check("LISTEN news; SELECT pg_try_advisory_lock(7)", "t")
        .await?;
    restart(&cluster).await?;
    work.check("SELECT 1", "!another session").await?;
    let mut later = Wire::connect(router.port).await?;
    restart(&cluster).await?;
    later.check("SELECT 1", "1").await?;
    other.check("SELECT 1", "1").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_table_lock_closes_its_program_and_a_row_lock_does_not() -> Result<()> {
    let schema = "CREATE TABLE versions AS SELECT 1 AS id;
        CREATE FUNCTION guard() RETURNS void LANGUAGE plpgsql AS 'BEGIN LOCK versions IN ROW SHARE MODE; END'";
    let (cluster, router, direct) =
        start_alone(schema, json!({"lost_transaction": "error"})).await?;
    let mut programs = Vec::new();
    for (role, lock, holder_gets, worker_gets) in [
        (
            "migrator",
            "BEGIN; /* first */ LOCK versions IN SHARE UPDATE EXCLUSIVE MODE",
            "!with LOCK",
            "!another session",
        ),
        (
            "caller",
            "BEGIN; SELECT guard()",
            "!with LOCK",
            "!another session",
        ),
        (
            "finished",
            "BEGIN; LOCK versions IN ROW SHARE MODE; COMMIT",
            "1",
            "1",
        ),
        (
            "pool",
            "BEGIN; SELECT FROM versions FOR UPDATE",
            "?C40001",
            "1",
        ),
    ] {
        sql::execute(
            direct,
            &format!("CREATE USER {role} SUPERUSER PASSWORD 'super secret'"),
        )
        .await?;
        let connect = || Wire::connect_as(router.port, role, "postgres");
        let (mut holder, worker) = (connect().await?, connect().await?);
        holder.check(lock, "").await?;
        programs.push([(holder, holder_gets), (worker, worker_gets)]);
    }
    wait_metric(&router, "unmovable_sessions{reason=\"table_lock\"", 2.0).await?;
    wait_metric(&router, "unmovable_sessions{reason=\"sibling_lock\"", 2.0).await?;
    restart(&cluster).await?;
    for (mut session, expected) in programs.into_iter().flatten() {
        session.check("SELECT 1", expected).await?;
    }
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_stops_after_its_lost_transaction() -> Result<()> {
    let schema = "CREATE TABLE orders AS SELECT 1 AS id; CREATE TABLE archive (id int)";
    let (cluster, router, direct) =
        start_alone(schema, json!({"lost_transaction": "error"})).await?;
    let script = cluster.scratch().path().join("archive.sql");
    let text = "BEGIN; INSERT INTO archive SELECT id FROM orders, pg_sleep(600); COMMIT; DELETE FROM orders;";
    cluster.scratch().account().write(&script, text)?;
    let mut psql = client(&cluster, router.port, postgresql_bin_dir()?.join("psql"));
    psql.arg("-Xf").arg(script);
    // This is what a pooler does for psql.
    let mut pooled = Wire::connect(router.port).await?;
    pooled.check("SET application_name = psql", "").await?;
    pooled.check("BEGIN; SELECT 1", "1").await?;
    let interruption = async {
        wait_true(
            direct,
            "true FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )
        .await?;
        restart(&cluster).await
    };
    let (result, ()) = tokio::try_join!(output(psql, 2 * SOON), interruption)?;
    let errors = String::from_utf8_lossy(&result.stderr);
    ensure!(
        result.status.code() == Some(2) && errors.contains("was rolled back"),
        "{result:?}"
    );
    ensure!(sql::text(router.port, "SELECT count(*)::text FROM orders").await? == "1");
    pooled.check("SELECT 1", "!was rolled back").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_process_id_from_the_login_still_cancels() -> Result<()> {
    let (cluster, router, direct) = start_alone("", json!({})).await?;
    let (mut slow, mut watcher) = (
        Wire::connect(router.port).await?,
        Wire::connect(router.port).await?,
    );
    let pid = slow.query("SELECT pg_backend_pid()").await?;
    restart(&cluster).await?;
    let (query, bind) = (
        format!("QSELECT pg_cancel_backend({pid})|"),
        format!("B|||||\x01|||{}{pid}||", char::from(pid.len() as u8)),
    );
    for cancel in [
        &[&query[..]][..],
        &["P|SELECT pg_cancel_backend($1)|||", &bind, "E|||||", "S"],
    ] {
        slow.send(&["QSELECT pg_sleep(600)|"]).await?;
        wait_true(
            direct,
            "true FROM pg_stat_activity WHERE wait_event = 'PgSleep'",
        )
        .await?;
        expect("the cancel", &watcher.ask(cancel).await?, "t")?;
        expect("the request", &slow.read(b'Z').await?, "?C57014")?;
    }
    cluster.pass();
    Ok(())
}

/// Repeats `task` in each of several threads with two connections, through two planned stops.
async fn repeat(
    threads: usize,
    task: impl AsyncFn(&mut Wire, &mut Wire) -> Result<()>,
) -> Result<()> {
    let (cluster, router, direct) = start_alone("CREATE TABLE work (id serial)", json!({})).await?;
    let is_done = Cell::new(false);
    let thread = async |_| {
        let (mut first, mut second) = (
            Wire::connect(router.port).await?,
            Wire::connect(router.port).await?,
        );
        while !is_done.get() {
            task(&mut first, &mut second).await?;
        }
        anyhow::Ok(())
    };
    let stops = async {
        for _ in 0..2 {
            let before = sql::text(direct, "SELECT count(*)::text FROM work").await?;
            wait_true(
                direct,
                &format!("count(*) > {before} + 10 * {threads} FROM work"),
            )
            .await?;
            restart(&cluster).await?;
        }
        is_done.set(true);
        Ok(())
    };
    tokio::try_join!(try_join_all((0..threads).map(thread)), stops)?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_use_a_second_connection_end_in_a_drain() -> Result<()> {
    repeat(8, async |first, second| {
        first.check("BEGIN; INSERT INTO work SELECT", "").await?;
        // The application computes.
        tokio::time::sleep(Duration::from_millis(30)).await;
        second.check("INSERT INTO work SELECT", "").await?;
        first.check("COMMIT", "").await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_waits_for_the_question_about_the_last_id() -> Result<()> {
    repeat(2, async |session, _| {
        let id = session
            .query("INSERT INTO work SELECT FROM pg_sleep(0.02) RETURNING id")
            .await?;
        session.check("SELECT LASTVAL()", &id).await
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_insert_that_passes_a_drain_may_ask_for_its_id() -> Result<()> {
    repeat(1, async |first, second| {
        first.check("BEGIN; SELECT 1", "1").await?;
        // The application computes for longer than a drain waits for an id.
        tokio::time::sleep(Duration::from_millis(800)).await;
        second
            .check("INSERT INTO work SELECT FROM generate_series(1, 6)", "")
            .await?;
        first.check("COMMIT", "").await?;
        second
            .check("SELECT lastval() = max(id) FROM work", "t")
            .await
    })
    .await
}
