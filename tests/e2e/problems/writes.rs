//! A server that responds, but cannot write.

use primacy_testkit::{Pid, Signal, processes};

use super::*;
use crate::procedures::shell;

async fn wait_writes(cluster: &TestCluster, member: usize, expected: Value) -> Result<()> {
    wait(cluster, &expected.to_string(), async || {
        let status = cluster.agents[member].get("/patroni").await?;
        ensure!(status["writes"] == expected, "{status}");
        Ok(())
    })
    .await
}

/// Needs no log, which may be on the full disk.
async fn wait_problem(
    cluster: &TestCluster,
    member: usize,
    kind: ProblemKind,
    text: &str,
) -> Result<()> {
    wait(cluster, text, async || {
        has(&cluster.agents[member].get("/patroni").await?, kind, text)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_disks_and_read_only_servers_as_root() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).members(2).disks(300);
    let mut cluster = builder.dynamic("loop_wait", json!(1)).start().await?;
    let standby = wait_predicted(&cluster).await?;
    let leader = 1 - standby;
    let name = cluster.agents[leader].name.clone();
    let works = || json!({"holds": true});
    wait_writes(&cluster, leader, works()).await?;
    wait_writes(&cluster, standby, Value::Null).await?;

    cluster.disks[leader].fill()?;
    let reason = format!("the disk of {name} is full");
    wait_writes(&cluster, leader, json!({"holds": false, "reason": reason})).await?;
    for text in ["/data: No space left on device", "`primacy switchover`"] {
        wait_problem(&cluster, leader, ProblemKind::CannotWrite, text).await?;
    }
    cluster.disks[leader].free()?;
    wait_writes(&cluster, leader, works()).await?;

    let (setting, reload) = ("default_transaction_read_only", "SELECT pg_reload_conf()");
    let change = format!("ALTER SYSTEM SET {setting} = on");
    execute(&cluster, leader, &[&change, reload]).await?;
    let reason = format!("{setting} is on for {name}");
    wait_writes(&cluster, leader, json!({"holds": false, "reason": reason})).await?;
    wait_problem(&cluster, leader, ProblemKind::CannotWrite, setting).await?;
    // With an exempt role, the setting is deliberate.
    let change = format!("BEGIN READ WRITE; ALTER ROLE postgres SET {setting} = off; COMMIT");
    execute(&cluster, leader, &[&change]).await?;
    wait_writes(&cluster, leader, json!({"holds": null})).await?;
    execute(&cluster, leader, &["ALTER SYSTEM RESET ALL", reload]).await?;
    wait_writes(&cluster, leader, works()).await?;
    wait_predicted(&cluster).await?;

    // The standby stays connected until `wal_sender_timeout`.
    let port = |member: usize| cluster.agents[member].postgres_port;
    let receiver = sql::text(port(standby), "SELECT pid::text FROM pg_stat_wal_receiver").await?;
    let receiver = Pid::from_raw(receiver.parse()?);
    processes::signal(receiver, Signal::SIGSTOP);
    let (commit, reported) = tokio::join!(
        execute(&cluster, leader, &["CREATE TABLE waits ()"]),
        async {
            let reported = wait_problem(
                &cluster,
                leader,
                ProblemKind::CommitsWait,
                "confirms nothing",
            )
            .await;
            let report = run(&cluster, "check").await;
            processes::signal(receiver, Signal::SIGCONT);
            reported.and(report)
        }
    );
    contains(&reported?.1, "Writes have stopped: commits wait")?;
    commit?;
    wait_writes(&cluster, leader, works()).await?;
    wait_predicted(&cluster).await?;

    cluster.disks[standby].exhaust_inodes()?;
    let (status, text) = run(&cluster, "check").await?;
    ensure!(status == 2, "{text}");
    contains(&text, "no inodes are left")?;
    cluster.agents[leader].kill_node().await?;
    for kind in [ProblemKind::StepFails, ProblemKind::NotPromoted] {
        wait_problem(&cluster, standby, kind, "No space left on device").await?;
    }
    cluster.disks[standby].free_inodes()?;
    wait_writes(&cluster, standby, works()).await?;
    cluster.start_agent(leader)?;
    wait_predicted(&cluster).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_that_a_candidate_cannot_use() -> Result<()> {
    let parameters = json!({"parameters": {"allow_in_place_tablespaces": "on"}});
    let builder = members(2)
        .witness()
        .merge_dynamic("postgresql", &parameters);
    let mut cluster = builder.start().await?;
    let new = wait_predicted(&cluster).await?;
    let old = 1 - new;
    let statements = [
        "CREATE ROLE app",
        "ALTER ROLE app SET session_preload_libraries = nowhere",
        "ALTER ROLE app SET lc_time = 'C'",
        // The members share the host's time zones, and `ALTER ROLE` accepts no missing one.
        "UPDATE pg_db_role_setting SET setconfig = setconfig || '{TimeZone=No/Where}' WHERE setrole = 'app'::regrole",
        "CREATE TABLESPACE space LOCATION ''",
        "CREATE TABLE orders TABLESPACE space AS SELECT 1 AS id",
    ];
    execute(&cluster, old, &statements).await?;
    wait(&cluster, "the table", async || {
        execute(&cluster, new, &["TABLE orders"]).await
    })
    .await?;
    let body = json!({"profile": true});
    let response = cluster.agents[new].send("POST", "/check", &body).await?;
    let resources = &response.json()?["profile"]["resources"];
    for (resource, state) in [
        ("library nowhere", "missing"),
        ("TimeZone No/Where of role app", "missing"),
        ("lc_time C of role app", "present"),
    ] {
        ensure!(resources[resource] == state, "{resources}");
    }

    shell(&cluster, new, "chmod u-w data/pg_tblspc/*")?;
    let (status, text) = run(&cluster, "check").await?;
    shell(&cluster, new, "chmod u+w data/pg_tblspc/*")?;
    ensure!(status == 2, "{text}");
    contains(&text, "Permission denied")?;
    wait_ended(&cluster, new, ProblemKind::CannotWrite).await?;

    // The old leader diverges by the checkpoint of its recovery.
    shell(&cluster, new, "chmod 0 data/pg_tblspc/*/*/*/*")?;
    cluster.agents[old].kill_node().await?;
    let recovery = "rm data/postmaster.pid; postgres --single -D data postgres < /dev/null";
    shell(&cluster, old, recovery)?;
    wait_reported(
        &cluster,
        new,
        ProblemKind::CheckpointFails,
        "could not open file",
    )
    .await?;
    cluster.start_agent(old)?;
    wait_problem(
        &cluster,
        old,
        ProblemKind::Diverged,
        "waits for the first checkpoint",
    )
    .await?;
    shell(&cluster, new, "chmod 600 data/pg_tblspc/*/*/*/*")?;
    wait_ended(&cluster, new, ProblemKind::CheckpointFails).await?;

    // The agent repeats a change of the configuration until it succeeds.
    shell(
        &cluster,
        new,
        "mv data/postgresql.conf .; mkdir data/postgresql.conf",
    )?;
    run(&cluster, "edit-config --force -p work_mem=7MB").await?;
    wait_problem(&cluster, new, ProblemKind::StepFails, "postgresql.conf").await?;
    shell(
        &cluster,
        new,
        "rmdir data/postgresql.conf; mv postgresql.conf data",
    )?;
    wait(&cluster, "the new value", async || {
        let port = cluster.agents[new].postgres_port;
        contains(&sql::text(port, "SHOW work_mem").await?, "7MB")
    })
    .await?;
    wait_ended(&cluster, new, ProblemKind::StepFails).await?;
    cluster.pass();
    Ok(())
}
