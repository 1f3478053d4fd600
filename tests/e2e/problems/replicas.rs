//! Problems of standbys.

use super::*;

/// Two asynchronous members.
fn pair(postgresql: Value) -> ClusterBuilder {
    members(2)
        .witness()
        .dynamic("synchronous_mode", json!(false))
        .merge_dynamic("postgresql", &postgresql)
}

const DISCONNECT: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replay_and_streaming() -> Result<()> {
    let parameters =
        json!({"max_standby_streaming_delay": -1, "wal_keep_size": "16MB", "max_wal_senders": 3});
    let cluster = pair(json!({"use_slots": false, "parameters": parameters}))
        .start()
        .await?;
    let leader = cluster.leader().await?;
    let standby = 1 - leader;
    let (name, port) = (
        &cluster.agents[standby].name,
        cluster.agents[standby].postgres_port,
    );
    execute(&cluster, leader, &["CREATE TABLE report ()"]).await?;
    execute(&cluster, standby, &["SELECT pg_wal_replay_pause()"]).await?;
    wait_logged(
        &cluster,
        standby,
        "resuming replay, which was paused by hand. To keep it paused, use `primacy pause`",
    )
    .await?;
    wait(&cluster, "the table", async || {
        sql::execute(port, "TABLE report").await
    })
    .await?;
    let reader = sql::connect(port, "test").await?;
    reader.batch_execute("BEGIN; TABLE report").await?;
    let pid: i32 = reader
        .query_one("SELECT pg_backend_pid()", &[])
        .await?
        .get(0);
    execute(&cluster, leader, &["DROP TABLE report"]).await?;
    wait_shown(
        &cluster,
        standby,
        ProblemKind::ReplayDelayed,
        &format!("behind: it waits for the query of process {pid} (00:"),
    )
    .await?;
    reader.batch_execute("COMMIT").await?;

    let not_streaming = async |reason: &str| {
        wait(&cluster, reason, async || {
            let response = cluster.agents[standby]
                .send("POST", "/check", &json!({}))
                .await?;
            has(&response.json()?, ProblemKind::NotStreaming, reason)
        })
        .await?;
        wait_shown(&cluster, standby, ProblemKind::NotStreaming, reason).await
    };
    execute(
        &cluster,
        leader,
        &["ALTER ROLE replicator PASSWORD 'changed'", DISCONNECT],
    )
    .await?;
    not_streaming(
        "password authentication failed for user \"replicator\"; check authentication.replication",
    )
    .await?;
    execute(&cluster, leader, &[NEXT_SEGMENT, "CHECKPOINT"].repeat(4)).await?;
    wait_shown(
        &cluster,
        leader,
        ProblemKind::NoCandidate,
        "MB behind (maximum_lag_on_failover: 1 MB)",
    )
    .await?;

    let postmaster = cluster.agents[standby].postmaster_pid();
    run(&cluster, &format!("reinit e2e {name} --force")).await?;
    wait_shown(
        &cluster,
        standby,
        ProblemKind::CopyFailed,
        "could not copy the data",
    )
    .await?;
    ensure!(cluster.agents[standby].postmaster_pid() == postmaster);

    let rules = ("replication replicator", "replication postgres");
    edit(&cluster, leader, rules.0, rules.1)?;
    not_streaming("no pg_hba.conf entry for replication").await?;
    wait_shown(
        &cluster,
        leader,
        ProblemKind::NoReplicationRule,
        "does not let replicator connect",
    )
    .await?;
    edit(&cluster, leader, rules.1, rules.0)?;
    execute(
        &cluster,
        leader,
        &["ALTER ROLE replicator PASSWORD 'replication secret'"],
    )
    .await?;
    not_streaming("has already been removed; run `reinit`").await?;

    // An attempt of the standby may take the place of one of these sessions.
    let sessions = std::cell::RefCell::new(Vec::new());
    let port = cluster.agents[leader].postgres_port;
    wait(&cluster, "all walsenders to be in use", async || {
        let count = sql::text(
            port,
            "SELECT count(*)::text FROM pg_stat_replication WHERE application_name = 'psql'",
        )
        .await?;
        let mut psql = tokio::process::Command::new(
            primacy_testkit::programs::postgresql_bin_dir()?.join("psql"),
        );
        psql.arg(format!(
            "host=127.0.0.1 port={port} user=replicator replication=true"
        ))
        .env("PGPASSWORD", "replication secret");
        sessions.borrow_mut().push(
            psql.stdin(std::process::Stdio::piped())
                .kill_on_drop(true)
                .spawn()?,
        );
        contains(&count, "3")
    })
    .await?;
    not_streaming("raise max_wal_senders").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_failover() -> Result<()> {
    let parameters = json!({"archive_mode": "on", "archive_library": "basic_archive"});
    let mut cluster = pair(json!({"use_pg_rewind": false, "parameters": parameters}))
        .dynamic("maximum_lag_on_failover", json!(1 << 30))
        .postgresql(
            "pre_promote",
            json!("sh -c 'until [ -e {dir}/go ]; do sleep 0.1; done'"),
        )
        .start()
        .await?;
    let old = cluster.leader().await?;
    let (new, name) = (1 - old, cluster.agents[old].name.clone());
    execute(&cluster, old, &[NEXT_SEGMENT]).await?;
    edit(
        &cluster,
        old,
        "replication replicator",
        "replication postgres",
    )?;
    wait_printed(&cluster, "check", "no pg_hba.conf entry").await?;
    execute(&cluster, old, &[DISCONNECT]).await?;
    wait_printed(&cluster, "check", "receives no WAL").await?;
    execute(&cluster, old, &["CREATE TABLE lost ()"]).await?;
    cluster.agents[old].kill_node().await?;

    wait_reported(
        &cluster,
        new,
        ProblemKind::NotPromoted,
        "holds the leader lock but is still read-only",
    )
    .await?;
    wait_shown(
        &cluster,
        new,
        ProblemKind::NotPromoted,
        "Check whether pre_promote hangs",
    )
    .await?;
    std::fs::write(cluster.agents[new].dir.join("go"), "")?;
    cluster.wait_new_leader(old).await?;
    edit(
        &cluster,
        old,
        "replication postgres",
        "replication replicator",
    )?;
    cluster.start_agent(old)?;
    let text = format!(
        "{name} may have rows that the leader does not have, and cannot be repaired (use_pg_rewind is off). Run `primacy reinit e2e {name}`"
    );
    wait_shown(&cluster, old, ProblemKind::Diverged, &text).await?;
    for path in ["/replica", "/read-only", "/asynchronous"] {
        ensure!(cluster.agents[old].check(path).await? == 503, "{path}");
    }
    run(&cluster, &format!("reinit e2e {name} --force")).await?;
    wait_shown(
        &cluster,
        old,
        ProblemKind::ArchiveGap,
        "are in no archive: recovery to a later point is impossible",
    )
    .await?;
    wait_ended(&cluster, old, ProblemKind::Diverged).await?;
    cluster.pass();
    Ok(())
}

/// The removal of Debian's package of Patroni deletes the only method that its files name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_replica_method_is_reported_before_it_is_needed() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let member = cluster.others(cluster.leader().await?)[0];
    let name = cluster.agents[member].name.clone();
    let section = serde_json::json!({"create_replica_methods": ["own"], "own": {"command": "/missing/clone"}});
    let body = serde_json::json!({"postgresql": section});
    cluster.agents[member]
        .send("PATCH", "/config", &body)
        .await?;
    let error = "/missing/clone cannot be executed";
    wait_until("the warning", cluster.timing.recovery(), async || {
        let printed = cluster.control(&["check"]).await?.stdout;
        contains(
            &String::from_utf8_lossy(&printed),
            &format!("could not make a new copy of the data: {error}"),
        )
    })
    .await?;
    let reinit = ["reinit", "e2e", &name, "--force", "--wait"];
    contains(&cluster.control_ok(&reinit).await?, error)?;

    super::stop(&mut cluster, member).await?;
    cluster.start_agent(member)?;
    cluster.wait_healthy().await?;
    contains(
        &cluster.agents[member].log(),
        "this member could not make a new copy",
    )?;

    let body = serde_json::json!({"postgresql": {"own": {"command": "sh -c 'sleep 3; false'"}}});
    cluster.agents[member]
        .send("PATCH", "/config", &body)
        .await?;
    wait_until("the failure", cluster.timing.recovery(), async || {
        let output = cluster.control(&reinit).await?;
        contains(
            &String::from_utf8_lossy(&output.stderr),
            "could not copy the data",
        )
    })
    .await?;
    let repeated = cluster.control(&reinit).await?.stderr;
    contains(
        &String::from_utf8_lossy(&repeated),
        "could not copy the data",
    )?;
    cluster.pass();
    Ok(())
}
