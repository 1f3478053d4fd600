//! What an upgrade does to the things around the tables: a second site, the archive, queries on standbys, and what pg_upgrade omits.

use anyhow::{Result, ensure};
use primacy_model::ProblemKind;
use primacy_testkit::sites::Sites;
use primacy_testkit::{StoreKind, programs, sql, wait_until};
use serde_json::json;

use super::running::{Running, TIMEOUT};
use super::{cluster, source, target, upgrade, wait_all_on};
use crate::procedures::shell;

/// Follows the manual's steps for two sites.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_site_keeps_its_data_and_is_created_again() -> Result<()> {
    let (new, bin) = target()?;
    let builder = || {
        crate::cluster(StoreKind::Embedded).postgresql("bin_dirs", json!({new.to_string(): bin}))
    };
    let mut sites = Sites::start(builder, 1).await?;
    let [east, west] = &mut sites.0;
    // On a later timeline, the new version's first one looks like a divergence.
    east.agents[0].sigterm(TIMEOUT).await?;
    east.start_agent(0)?;
    east.wait_healthy().await?;
    let (primary, standby) = (east.agents[0].postgres_port, west.agents[0].postgres_port);
    let setup = "create table orders as select 7 as id; alter role all set work_mem = '77MB'; \
                 select pg_replication_origin_create('importer'), pg_replication_origin_advance('importer', '1/2')";
    sql::execute(primary, setup).await?;
    let order = async || sql::text(standby, "select id::text from orders").await;
    wait_until("the row in the other site", TIMEOUT, order).await?;

    let (code, output) = upgrade(east, &[]).await?;
    ensure!(
        code == 0 && output.matches("slot west").count() == 2,
        "{output}"
    );
    wait_all_on(east, new).await?;
    ensure!(sql::text(primary, "show work_mem").await? == "77MB");
    ensure!(
        sql::text(
            primary,
            "select pg_replication_origin_progress('importer', false)::text"
        )
        .await?
            == "1/2"
    );
    wait_until("the problem of the other site", TIMEOUT, async || {
        let list = west.control_ok(&["list"]).await?;
        ensure!(list.contains(ProblemKind::OtherSystem.id()), "{list}");
        Ok(())
    })
    .await?;
    ensure!(order().await? == "7" && !west.agents[0].log().contains("running pg_rewind"));

    west.agents[0].sigterm(TIMEOUT).await?;
    shell(west, 0, "mv data data.before; mv raft raft.before")?;
    let file = &west.agents[0].config;
    let old = programs::postgresql_bin_dir()?.display().to_string();
    let text = std::fs::read_to_string(file)?.replace(&old, &bin.display().to_string());
    west.scratch().account().write(file, &text)?;
    west.start_agent(0)?;
    sites.wait_primary_site(0).await?;
    ensure!(order().await? == "7");
    sites.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_rehearsal_names_its_object() -> Result<()> {
    let cluster = cluster(StoreKind::Embedded)?
        .members(1)
        .dynamic("synchronous_mode", json!(false))
        .start()
        .await?;
    let port = cluster.agents[0].postgres_port;
    sql::execute(port, "create database shop").await?;
    // Version 17 has moved this column into another view.
    let view = "create view monitor as select checkpoints_timed from pg_stat_bgwriter";
    sql::connect_to(port, "shop", "test")
        .await?
        .batch_execute(view)
        .await?;
    let (code, output) = upgrade(&cluster, &["--check"]).await?;
    let is_affected = source()? < 17 && target()?.0 >= 17;
    let is_named = output.contains(r#"in database "shop", at VIEW "public.monitor""#);
    ensure!(
        (code == 3, is_named) == (is_affected, is_affected),
        "{output}"
    );
    let logs = output
        .split("The logs are in ")
        .nth(1)
        .and_then(|rest| rest.lines().next());
    ensure!(
        logs.is_some_and(|it| std::path::Path::new(it).is_dir()) == is_affected,
        "{output}"
    );
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_archive_and_a_blocked_replay_are_found() -> Result<()> {
    let parameters = json!({"archive_mode": "on", "archive_command": "cp %p ../../old/%f", "max_standby_streaming_delay": "1h"});
    let dynamic = json!({"parameters": parameters, "recovery_conf": {"restore_command": "cp ../../old/%f %p"}});
    let builder = cluster(StoreKind::Embedded)?
        .members(2)
        .witness()
        .merge_dynamic("postgresql", &dynamic);
    let mut cluster = builder.prepare().await?;
    shell(&cluster, 0, "mkdir ../old ../new")?;
    cluster.start_all()?;
    let leader = wait_all_on(&cluster, source()?).await?;
    let (primary, standby) = (
        cluster.agents[leader].postgres_port,
        cluster.agents[1 - leader].postgres_port,
    );
    let moved = ["-p", "archive_command=cp %p ../../new/%f"];

    sql::execute(
        primary,
        "alter system set archive_command = 'cp %p ../../old/%f'",
    )
    .await?;
    Running::upgrade(&cluster, &moved)?
        .expect(3, "ALTER SYSTEM RESET archive_command")
        .await?;
    sql::execute(primary, "alter system reset archive_command").await?;

    sql::execute(
        primary,
        "create table early (id int); create table late (id int)",
    )
    .await?;
    let block = async |table: &str| {
        wait_until("the table", TIMEOUT, || sql::rows(standby, "table late")).await?;
        let report = sql::connect(standby, "report").await?;
        report
            .batch_execute(&format!("begin; table {table}"))
            .await?;
        anyhow::Ok(report)
    };
    let (early, _late) = (block("early").await?, block("late").await?);
    sql::execute(primary, "alter table early add more int").await?;
    shell(&cluster, leader, "touch hold")?;
    let mut running = Running::upgrade(&cluster, &moved)?;
    running.wait_for("replay waits for the session").await?;
    running.wait_for("restore_command does not").await?;
    wait_until("the leader to wait for the replay", TIMEOUT, async || {
        let journal = cluster.agents[leader].get("/journal").await?.to_string();
        ensure!(journal.contains("a query may block it"));
        Ok(())
    })
    .await?;
    drop(early);
    running.wait_for("  converting  ").await?;
    sql::execute(primary, "alter table late add more int").await?;
    shell(&cluster, leader, "rm hold")?;
    running
        .expect(0, "restore_command does not return the WAL file")
        .await?;

    let restore = "postgresql.recovery_conf.restore_command=cp ../../new/%f %p";
    cluster
        .control_ok(&["edit-config", "--force", "-s", restore])
        .await?;
    wait_all_on(&cluster, target()?.0).await?;
    cluster.pass();
    Ok(())
}
