//! An upgrade that cannot succeed is refused with a remedy, and leaves no file and no key behind.

use anyhow::{Context, Result, ensure};
use primacy_testkit::certificates::Certificates;
use primacy_testkit::{StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::json;

use super::running::{Running, TIMEOUT};
use super::{cluster, source, target, upgrade, wait_all_on};
use crate::procedures::shell;

async fn is_refused(cluster: &TestCluster, arguments: &[&str], texts: &[&str]) -> Result<()> {
    let (code, output) = upgrade(cluster, arguments).await?;
    ensure!(code == 3, "exit code {code}: {output}");
    for text in texts {
        ensure!(output.contains(text), "no {text:?} in:\n{output}");
    }
    for agent in &cluster.agents {
        for entry in std::fs::read_dir(&agent.dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            ensure!(
                !name.starts_with("data.upgrade") && name != "data.new",
                "{name} is left"
            );
        }
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_obstacle_is_named() -> Result<()> {
        let parameters = json!({"wal_level": "logical", "max_prepared_transactions": 2, "archive_mode": "on", "archive_command": "true"});
        let mut cluster = cluster(StoreKind::Embedded)?
            .members(2)
            .witness()
            .merge_dynamic("postgresql", &json!({"parameters": parameters}))
            .start()
            .await?;
        let leader = wait_all_on(&cluster, source()?).await?;
        let (standby, port) = (1 - leader, cluster.agents[leader].postgres_port);

        cluster.control_ok(&["pause", "--wait"]).await?;
        is_refused(&cluster, &[], &["paused"]).await?;
        cluster.control_ok(&["resume", "--wait"]).await?;
        Running::start(&cluster, &["--to", &source()?.to_string()])?
            .expect(3, "refused")
            .await?;
        let library = ["-p", "shared_preload_libraries=missing"];
        is_refused(
            &cluster,
            &library,
            &["cannot start with", "install what is missing"],
        )
        .await?;

        shell(&cluster, standby, "mkdir data.old")?;
        let obstacles = [
            "begin; prepare transaction 'forgotten'",
            "alter system set archive_command = 'false'",
            "select pg_reload_conf()",
        ];
        sql::execute(
            port,
            "select pg_create_logical_replication_slot('feed', 'test_decoding')",
        )
        .await?;
        sql::execute(port, "create subscription old connection '' publication p with (connect = false, slot_name = none)").await?;
        for statement in obstacles {
            sql::execute(port, statement).await?;
        }
        wait_until("a failure of the archive", TIMEOUT, async || {
            sql::execute(port, "select pg_create_restore_point('a'), pg_switch_wal()").await?;
            ensure!(
                sql::text(port, "select failed_count::text from pg_stat_archiver").await? != "0"
            );
            Ok(())
        })
        .await?;
        let mut texts = vec![
            "data.old exists",
            "move it away",
            "forgotten",
            "ROLLBACK PREPARED",
            "repair archive_command",
            "after_upgrade",
        ];
        if source()? < 17 {
            texts.extend(["--recreate-slot feed", "subscriptions: old"]);
        }
        is_refused(&cluster, &[], &texts).await?;
        shell(&cluster, standby, "rmdir data.old")?;
        for statement in [
            "rollback prepared 'forgotten'",
            "select pg_drop_replication_slot('feed')",
            "drop subscription old",
            "alter system reset archive_command",
            "select pg_reload_conf()",
        ] {
            sql::execute(port, statement).await?;
        }
        wait_until("the archive", TIMEOUT, async || {
            sql::execute(port, "select pg_create_restore_point('a'), pg_switch_wal()").await?;
            let works =
                "select (last_archived_time > last_failed_time)::text from pg_stat_archiver";
            ensure!(sql::text(port, works).await? == "true");
            Ok(())
        })
        .await?;

        // `pg_upgrade --check` accepts a view on a column that the new version lacks.
        let (view, column) = match target()?.0 {
            17 => ("pg_stat_bgwriter", "checkpoints_timed"),
            _ => ("pg_stat_wal", "wal_write"),
        };
        sql::execute(
            port,
            &format!("create view monitor as select {column} from {view}"),
        )
        .await?;
        is_refused(&cluster, &[], &["rehearsal", column, "change or drop"]).await?;
        sql::execute(port, "drop view monitor").await?;
        Running::upgrade(&cluster, &["--check"])?
            .expect(0, "rehearsal")
            .await?;

        // The next agent removes the scratch server of a killed one.
        let command = Running::upgrade(&cluster, &["--check"])?;
        let scratch = (cluster.agents[standby].data_dir()).with_extension("upgrade-check");
        let server = wait_until("a scratch server", TIMEOUT, async || {
            let pid =
                processes::postmaster_pid(&scratch.join("new")).filter(|pid| pid.as_raw() > 0);
            pid.context("none runs")
        });
        let server = server.await?;
        cluster.agents[standby].sigkill().await?;
        cluster.start_agent(standby)?;
        command.expect(3, "the request failed").await?;
        wait_all_on(&cluster, source()?).await?;
        ensure!(!processes::alive(server));

        // TLS that the agents' settings do not show.
        let files = Certificates::issue(cluster.scratch())?;
        for statement in [
            &format!(
                "alter system set ssl_cert_file = '{}'",
                files.file("member.pem")
            ),
            &format!(
                "alter system set ssl_key_file = '{}'",
                files.file("member-key.pem")
            ),
            "alter system set ssl = on",
            "select pg_reload_conf()",
        ] {
            sql::execute(port, statement).await?;
        }
        let plain = "select pg_terminate_backend(pid) from pg_stat_replication join pg_stat_ssl using (pid) where not ssl";
        wait_until("encrypted replication", TIMEOUT, async || {
            sql::execute(port, plain).await?;
            let query = "select ssl::text from pg_stat_replication join pg_stat_ssl using (pid) where state = 'streaming'";
            ensure!(sql::text(port, query).await? == "true");
            Ok(())
        })
        .await?;
        wait_all_on(&cluster, source()?).await?;
        is_refused(&cluster, &[], &["replication uses TLS", "restapi.certfile"]).await?;

        let (_, output) = Running::start(&cluster, &[])?.end().await?;
        ensure!(!output.contains("aborted"), "{output}");
        ensure!(wait_all_on(&cluster, source()?).await? == leader);
        let ledger = TestCluster::collect([cluster.writer().await?]).await?;
        cluster.finish(ledger).await
    }
}
