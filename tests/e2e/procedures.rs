//! Procedures of Patroni's manual, and of tools that were written for Patroni: a major upgrade, and a point-in-time restore.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::sql::{SUPERUSER, SUPERUSER_PASSWORD};
use primacy_testkit::store::Store;
use primacy_testkit::{StoreKind, TestCluster, programs, sql, wait_until};
use tokio::io::AsyncWriteExt;

const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs an operator's commands in the member's directory. PostgreSQL's programs log in to the member's server as the superuser.
pub(crate) fn shell(cluster: &TestCluster, member: usize, script: &str) -> Result<()> {
    let agent = &cluster.agents[member];
    let path = format!(
        "{}:/usr/bin:/bin",
        programs::postgresql_bin_dir()?.display()
    );
    let output = cluster
        .scratch()
        .command("sh")
        .args(["-ec", script])
        .current_dir(&agent.dir)
        .env("PATH", path)
        .env("PGUSER", SUPERUSER)
        .env("PGPASSWORD", SUPERUSER_PASSWORD)
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    ensure!(
        output.status.success(),
        "{script}: {}",
        String::from_utf8_lossy(&text)
    );
    Ok(())
}

/// Returns the command that copies a member's data to `directory`.
pub(crate) fn base_backup(cluster: &TestCluster, source: usize, directory: &str) -> String {
    let port = cluster.agents[source].postgres_port;
    format!(
        "PGPASSWORD='replication secret' pg_basebackup -N -c fast -h 127.0.0.1 -p {port} -U replicator -D {directory}"
    )
}

/// The new data has another system identifier and begins at timeline 1, whatever the version. The manual deletes only `/initialize`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_major_upgrade_follows_patronis_manual() -> Result<()> {
    let builder = TestCluster::builder(StoreKind::Etcd3, crate::EXECUTABLE)
        .with_short_waits()
        .members(2);
    let mut cluster = builder.start().await?;
    cluster.switch_over().await?;
    let leader = cluster.switch_over().await?;
    let (standby, port) = (1 - leader, cluster.agents[leader].postgres_port);
    let tables =
        "CREATE TABLE kept AS SELECT 'row' AS value; CREATE UNLOGGED TABLE cache (i serial)";
    sql::execute(port, tables).await?;
    for member in [standby, leader] {
        cluster.agents[member].sigterm(STOP_TIMEOUT).await?;
    }

    let upgrade = format!(
        r#"pg_upgrade -p {port} -P {port} -b "${{PATH%%:*}}" -B "${{PATH%%:*}}" -d data -D new"#
    );
    let script = format!(
        "initdb -N -U {SUPERUSER} -E UTF8 --locale C.UTF-8 new
         {upgrade} --check; {upgrade}; mv data old; mv new data"
    );
    shell(&cluster, leader, &script)?;
    shell(&cluster, standby, "rm -r data")?;
    let Store::Etcd3(etcd) = &cluster.store else {
        bail!("not on etcd");
    };
    etcd.delete(&format!("/service/{SCOPE}/initialize")).await?;

    cluster.start_agent(leader)?;
    cluster.wait_new_leader(standby).await?;
    cluster.start_agent(standby)?;
    cluster.wait_healthy().await?;
    ensure!(sql::text(port, "SELECT value FROM kept").await? == "row");
    let history = cluster.agents[leader].get("/history").await?;
    ensure!(history.as_array().map(Vec::len) == Some(1), "{history}");
    cluster.pass();
    Ok(())
}

/// Autobase, Pigsty, and Crunchy's operator recover the data themselves, and then remove the cluster from the store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_by_another_tool_leads_an_emptied_store() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3).members(2).start().await?;
    let leader = cluster.leader().await?;
    let (standby, port) = (1 - leader, cluster.agents[leader].postgres_port);
    sql::execute(port, "CREATE TABLE kept AS SELECT 'row' AS value").await?;
    shell(&cluster, leader, &base_backup(&cluster, leader, "backup"))?;
    sql::execute(port, "DROP TABLE kept").await?;
    for member in [standby, leader] {
        cluster.agents[member].sigterm(STOP_TIMEOUT).await?;
    }

    let recover = "rm -r data; mv backup data; pg_ctl start -w -D data -l recovery.log; pg_ctl stop -w -D data";
    shell(&cluster, leader, recover)?;
    shell(&cluster, standby, "rm -r data")?;
    remove_from_store(&cluster).await?;

    cluster.start_agent(leader)?;
    cluster.wait_new_leader(standby).await?;
    ensure!(
        !cluster.agents[leader]
            .log()
            .contains("s (ttl) for a running primary")
    );
    cluster.start_agent(standby)?;
    cluster.wait_healthy().await?;
    let copy = cluster.agents[standby].postgres_port;
    ensure!(sql::text(copy, "SELECT value FROM kept").await? == "row");
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_look_at_a_deposed_primary_does_not_shorten_its_wait() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3).members(2).start().await?;
    let old = cluster.leader().await?;
    cluster.agents[old].sigterm(STOP_TIMEOUT).await?;
    let new = cluster.wait_new_leader(old).await?;
    shell(
        &cluster,
        old,
        "touch data/standby.signal; pg_ctl start -w -D data -l look.log; pg_ctl stop -w -D data",
    )?;
    cluster.agents[new].sigterm(STOP_TIMEOUT).await?;
    remove_from_store(&cluster).await?;

    cluster.start_agent(old)?;
    wait_until("the wait", cluster.timing.recovery(), async || {
        ensure!(
            cluster.agents[old]
                .log()
                .contains("the store knows of no earlier leader")
        );
        Ok(())
    })
    .await?;
    ensure!(!cluster.agents[old].log().contains("(loop_wait)"));
    cluster.pass();
    Ok(())
}

async fn remove_from_store(cluster: &TestCluster) -> Result<()> {
    let mut remove = cluster.control_command(&["remove", SCOPE]);
    let mut remove = remove.stdin(Stdio::piped()).spawn()?;
    let answers = format!("{SCOPE}\nYes I am aware\n");
    remove
        .stdin
        .take()
        .context("no input")?
        .write_all(answers.as_bytes())
        .await?;
    let removed = remove.wait_with_output().await?;
    ensure!(removed.status.success(), "{removed:?}");
    Ok(())
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_restore_is_promoted_at_its_target() -> Result<()> {
        let builder = TestCluster::builder(StoreKind::Embedded, crate::EXECUTABLE)
            .with_short_waits()
            .members(1);
        let mut cluster = builder
            .dynamic("synchronous_mode", false.into())
            .start()
            .await?;
        let port = cluster.agents[0].postgres_port;
        shell(&cluster, 0, &base_backup(&cluster, 0, "backup"))?;
        sql::execute(port, "CREATE TABLE t AS SELECT 1").await?;
        sql::execute(port, "SELECT pg_create_restore_point('good')").await?;
        sql::execute(port, "DELETE FROM t").await?;
        sql::execute(port, "SELECT pg_switch_wal()").await?;
        cluster.agents[0].sigterm(STOP_TIMEOUT).await?;
        shell(&cluster, 0, "mv data old")?;
        let restore = r#"rm -rf data; cp -a backup data; touch data/recovery.signal
        printf "restore_command = 'cp ../old/pg_wal/%%f %%p'\nrecovery_target_name = 'good'\n" >> data/postgresql.auto.conf"#;
        let wait_for = async |cluster: &TestCluster, condition: &str| {
            let query = format!("SELECT ({condition})::text || count(*) FROM t");
            wait_until(condition, cluster.timing.failover(), async || {
                let state = sql::text(port, &query).await?;
                ensure!(state == "true1", "the condition and the rows: {state}");
                Ok(())
            })
            .await
        };

        // The restore already waits at its target, and the old keys show that it lags.
        shell(
            &cluster,
            0,
            &format!("{restore}; pg_ctl -D data -l by-hand.log start"),
        )?;
        wait_for(&cluster, "pg_is_wal_replay_paused()").await?;
        cluster.start_agent(0)?;
        wait_until("the lost race", cluster.timing.failover(), async || {
            ensure!(cluster.control_ok(&["why"]).await?.contains("race.lag"));
            let list = cluster.control_ok(&["list"]).await?;
            ensure!(
                list.contains("--candidate pg1` before you start other members"),
                "{list}"
            );
            Ok(())
        })
        .await?;
        // The target also survives a restart by the agent.
        cluster.agents[0].sigterm(STOP_TIMEOUT).await?;
        cluster.start_agent(0)?;
        wait_for(&cluster, "pg_is_wal_replay_paused()").await?;
        wait_until("the failover", cluster.timing.failover(), async || {
            // Like patronictl, the command exits with 0 if the agent refuses the failover.
            let output = cluster
                .control_ok(&["failover", "--candidate", "pg1", "--force"])
                .await;
            let promoted = sql::text(port, "SELECT (NOT pg_is_in_recovery())::text").await?;
            ensure!(promoted == "true", "{output:?}");
            Ok(())
        })
        .await?;
        wait_for(&cluster, "NOT pg_is_in_recovery()").await?;

        // The restore has never run, and the store is empty.
        cluster.agents[0].sigterm(STOP_TIMEOUT).await?;
        shell(&cluster, 0, &format!("{restore}; rm -r raft"))?;
        cluster.start_agent(0)?;
        wait_for(&cluster, "NOT pg_is_in_recovery()").await?;
        cluster.wait_healthy().await?;
        cluster.pass();
        Ok(())
    }
}
