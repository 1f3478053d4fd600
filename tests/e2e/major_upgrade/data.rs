//! The data that an upgrade must keep, and the upgrades of clusters with an archive or a logical consumer.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::sql::{SUPERUSER, SUPERUSER_PASSWORD};
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use super::running::{Running, TIMEOUT};
use super::{cluster, collect, source, target, wait_all_on, writers};
use crate::procedures::shell;

const CONTENT: &str =
    "select md5(string_agg(note, '' order by id)) || encode(lo_get(4711), 'escape') from notes";

/// Creates 50 tables, four extensions, an unlogged table, and a large object.
pub(super) async fn load(cluster: &TestCluster, leader: usize) -> Result<()> {
    let schema = "create extension amcheck; create extension pg_trgm; create extension pg_visibility; create extension hstore;
        create table notes (id int primary key, note text, tags hstore); create index on notes using gin (note gin_trgm_ops);
        insert into notes select i, md5(i::text), hstore('id', i::text) from generate_series(1, 2000) i;
        insert into notes select 0, string_agg(note, '') from notes;
        create unlogged table fleeting as select id from notes; select lo_from_bytea(4711, 'large');
        do $$ begin for i in 1..48 loop
            execute format('create table t%s (id serial primary key); insert into t%1$s default values', i);
        end loop; end $$";
    let port = cluster.agents[leader].postgres_port;
    sql::execute(port, schema).await?;
    sql::execute(port, "vacuum notes").await
}

/// Checks that all members have the leader's rows, and that their tables, indexes, and visibility maps agree. `bin` has the new programs.
pub(super) async fn verify(cluster: &TestCluster, bin: &Path) -> Result<()> {
    let port = cluster.agents[cluster.leader().await?].postgres_port;
    // Before version 14, the extension cannot check tables.
    sql::execute(port, "alter extension amcheck update").await?;
    sql::execute(port, "update notes set note = md5(note) where id < 100").await?;
    let content = sql::text(port, CONTENT).await?;
    for (member, agent) in cluster.agents.iter().enumerate() {
        let port = agent.postgres_port;
        wait_until("the leader's rows", TIMEOUT, async || {
            ensure!(sql::text(port, CONTENT).await? == content);
            Ok(())
        })
        .await?;
        let sums = "select (select count(*) from notes) || ' ' || (select count(*) from pg_check_visible('notes'))";
        ensure!(sql::text(port, sums).await? == "2001 0");
        let check = format!(
            "{}/pg_amcheck -h 127.0.0.1 -p {port} --heapallindexed postgres",
            bin.display()
        );
        shell(cluster, member, &check)?;
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_consumer_unlogged_rows_and_local_files_survive() -> Result<()> {
        let slots = json!({"feed": {"type": "logical", "database": "postgres", "plugin": "test_decoding"}, "spare": {"type": "physical"}});
        let cluster = cluster(StoreKind::Embedded)?
            .postgresql(
                "basebackup",
                json!({"waldir": "{dir}/wal", "checkpoint": "fast"}),
            )
            .merge_dynamic(
                "postgresql",
                &json!({"parameters": {"wal_level": "logical"}}),
            )
            .dynamic("slots", slots)
            .start()
            .await?;
        let (old, (new, bin)) = (source()?, target()?);
        let leader = wait_all_on(&cluster, old).await?;
        let (agent, port) = (
            &cluster.agents[leader],
            cluster.agents[leader].postgres_port,
        );
        load(&cluster, leader).await?;
        for (member, agent) in cluster.agents.iter().enumerate() {
            shell(
                &cluster,
                member,
                &format!("echo {} > data/server.key", agent.name),
            )?;
        }
        let slot = "select active::text from pg_replication_slots where slot_name = 'feed'";
        wait_until("the slot", TIMEOUT, async || sql::text(port, slot).await).await?;
        // It connects again by itself.
        let changes = agent.dir.join("changes");
        let _consumer =
            tokio::process::Command::from(cluster.scratch().command(bin.join("pg_recvlogical")))
                .args([
                    "--start",
                    "--slot=feed",
                    "--fsync-interval=1",
                    "--status-interval=1",
                    "-d",
                    "postgres",
                ])
                .args([
                    "-h",
                    "127.0.0.1",
                    "-p",
                    &port.to_string(),
                    "-U",
                    SUPERUSER,
                    "-f",
                ])
                .arg(&changes)
                .env("PGPASSWORD", SUPERUSER_PASSWORD)
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn()?;
        let writers = writers(&cluster).await?;

        let recreate: &[&str] = if old < 17 {
            &["--recreate-slot", "feed"]
        } else {
            &[]
        };
        Running::upgrade(&cluster, recreate)?
            .expect(0, "ALTER EXTENSION amcheck UPDATE")
            .await?;
        ensure!(wait_all_on(&cluster, new).await? == leader);
        let ledger = collect(&cluster, writers).await?;
        wait_until("all changes", TIMEOUT, async || {
            let text = std::fs::read_to_string(&changes)?;
            let is_missing = |commit: &&primacy_testkit::ledger::Acknowledged| {
                !text.contains(&format!(
                    "writer[integer]:{} seq[bigint]:{} ",
                    commit.entry.writer, commit.entry.seq
                ))
            };
            let missing = ledger.acknowledged.iter().filter(is_missing).count();
            ensure!(missing == 0, "the consumer lacks {missing} commits");
            Ok(())
        })
        .await?;
        ensure!(sql::text(port, "select count(*)::text from fleeting").await? == "2001");
        for (member, agent) in cluster.agents.iter().enumerate() {
            let key = std::fs::read_to_string(agent.data_dir().join("server.key"))?;
            ensure!(key.trim() == agent.name);
            ensure!(
                member == leader
                    || agent.data_dir().join("pg_wal").read_link()? == agent.dir.join("wal")
            );
            let permanent = "select count(*)::text from pg_replication_slots where slot_name in ('feed', 'spare')";
            ensure!(
                sql::text(agent.postgres_port, permanent).await? == "2",
                "{}",
                agent.name
            );
        }
        verify(&cluster, &bin).await?;
        cluster.finish(ledger).await
    }

    /// The archive keeps the old history files, with which no standby of the new version could start.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_unchanged_archive_is_reported_and_not_read() -> Result<()> {
        let archive = json!({"archive_mode": "on", "archive_command": "mkdir -p ../../archive && cp %p ../../archive/%f"});
        let cluster = cluster(StoreKind::Embedded)?
            .members(2)
            .witness()
            .postgresql("after_upgrade", "true".into())
            .postgresql(
                "recovery_conf",
                json!({"restore_command": "cp ../../archive/%f %p"}),
            )
            .merge_dynamic("postgresql", &json!({"parameters": archive}))
            .start()
            .await?;
        let leader = cluster.switch_over().await?;
        let writers = writers(&cluster).await?;
        let running = Running::upgrade(&cluster, &[])?;
        wait_until("the problem", 2 * TIMEOUT, async || {
            let report = String::from_utf8(cluster.control(&["check"]).await?.stdout)?;
            ensure!(
                report.contains("[upgrade.archive]") && report.contains("00000002.history"),
                "{report}"
            );
            Ok(())
        })
        .await?;
        drop(running);
        ensure!(cluster.wait_healthy().await? == leader);
        shell(&cluster, leader, "mv ../archive ../archive.old")?;
        wait_all_on(&cluster, target()?.0).await?;
        let ledger = collect(&cluster, writers).await?;
        cluster.finish(ledger).await
    }

    /// This system's pgBackRest knows no version after 15.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn pgbackrest_makes_and_restores_a_backup_afterwards_from_13() -> Result<()> {
        let pgbackrest = "pgbackrest --config=$(dirname $PWD)/pgbackrest.conf --stanza=main";
        let in_data = |arguments: &str| {
            format!(
                "env 'PGPASSWORD={SUPERUSER_PASSWORD}' sh -c 'cd {{dir}}/data && {pgbackrest} {arguments}'"
            )
        };
        let archive = json!({"archive_mode": "on", "archive_command": format!("{pgbackrest} archive-push %p"),
            "password_encryption": "scram-sha-256"});
        let restore =
            json!({"command": in_data("--delta restore"), "keep_data": true, "no_params": true});
        let mut cluster = cluster(StoreKind::Embedded)?
            .members(2)
            .witness()
            .postgresql("bin_dirs", json!({"15": "/usr/lib/postgresql/15/bin"}))
            .postgresql("after_upgrade", in_data("stanza-upgrade").into())
            .postgresql(
                "create_replica_methods",
                json!(["pgbackrest", "basebackup"]),
            )
            .postgresql("pgbackrest", restore)
            .postgresql(
                "recovery_conf",
                json!({"restore_command": format!("{pgbackrest} archive-get %f %p")}),
            )
            .merge_dynamic("postgresql", &json!({"parameters": archive}))
            .prepare()
            .await?;
        let root = cluster.scratch().path().display().to_string();
        for agent in &cluster.agents {
            let (dir, port) = (agent.dir.display(), agent.postgres_port);
            let config = format!(
                "[global]\nrepo1-path={root}/repository\nlock-path={dir}/lock\nlog-level-file=off\nstart-fast=y\ncompress-type=none\n\
                 [main]\npg1-path={dir}/data\npg1-port={port}\npg1-socket-path={root}\npg1-user={SUPERUSER}\n"
            );
            std::fs::write(agent.dir.join("pgbackrest.conf"), config)?;
        }
        cluster.start_all()?;
        let leader = cluster.wait_healthy().await?;
        cluster.create_ledger(leader).await?;
        let run = |command: &str| {
            shell(
                &cluster,
                leader,
                &format!("cd data && {pgbackrest} {command}"),
            )
        };
        run("stanza-create")?;
        run("--archive-timeout=120 check")?;
        load(&cluster, leader).await?;
        let writers = writers(&cluster).await?;

        let arguments = ["--to", "15", "--max-outage", "200"];
        Running::start(&cluster, &arguments)?
            .expect(0, "base backup")
            .await?;
        ensure!(wait_all_on(&cluster, 15).await? == leader);
        run("backup")?;
        let standby = &cluster.agents[1 - leader];
        cluster
            .control_ok(&["reinit", SCOPE, &standby.name, "--force", "--wait"])
            .await?;
        wait_all_on(&cluster, 15).await?;
        ensure!(
            standby
                .log()
                .contains("replica has been created using pgbackrest")
        );
        verify(&cluster, Path::new("/usr/lib/postgresql/15/bin")).await?;
        let ledger = collect(&cluster, writers).await?;
        cluster.finish(ledger).await
    }
}
