//! Every copy and every shutdown either progresses or ends, and the lease outranks queries.

use std::collections::BTreeSet;
use std::fs;

use primacy_testkit::{Disk, Pid, Signal, processes};

use super::*;

/// Returns the processes of the member's pg_basebackup, once its WAL child runs too.
async fn wait_copy(
    cluster: &TestCluster,
    member: usize,
    earlier: &BTreeSet<Pid>,
) -> Result<BTreeSet<Pid>> {
    wait_until("a new copy", cluster.timing.recovery(), async || {
        ensure!(
            !earlier.iter().any(|it| processes::alive(*it)),
            "the earlier copy still runs"
        );
        let mut found = cluster.agents[member].node().agent;
        found.retain(|pid| {
            fs::read_to_string(format!("/proc/{pid}/comm"))
                .is_ok_and(|it| it.trim() == "pg_basebackup")
        });
        ensure!(found.len() == 2, "{found:?}");
        Ok(found)
    })
    .await
}

async fn switch_over(cluster: &TestCluster, from: usize, to: usize) -> Result<()> {
    let name = &cluster.agents[to].name;
    let (_, text) = run(
        cluster,
        &format!("switchover e2e --candidate {name} --force"),
    )
    .await?;
    ensure!(cluster.wait_new_leader(from).await.context(text)? == to);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_begins_again_by_force_and_without_its_agent_or_source_as_root() -> Result<()> {
    let options = json!([{"checkpoint": "fast"}, "no-sync", {"max-rate": "1000M"}]);
    let mut cluster = members(3)
        .on_network()
        .postgresql("basebackup", options)
        .start()
        .await?;
    let leader = cluster.wait_healthy().await?;
    let copier = 3 - leader - cluster.synchronous_standby().await?;
    stop(&mut cluster, copier).await?;
    edit(&cluster, copier, "1000M", "64k")?;
    cluster.start_agent(copier)?;
    cluster.wait_healthy().await?;

    let reinit = format!("reinit e2e {} --force", cluster.agents[copier].name);
    let mut copy = BTreeSet::new();
    for _ in 0..2 {
        contains(&run(&cluster, &reinit).await?.1, "Success")?;
        copy = wait_copy(&cluster, copier, &copy).await?;
    }

    cluster.agents[copier].sigkill().await?;
    cluster.start_agent(copier)?;
    let copy = wait_copy(&cluster, copier, &copy).await?;

    let port = cluster.agents[leader].postgres_port;
    cluster.network()?.cut(copier, leader, Some(&[port]))?;
    wait_reported(
        &cluster,
        copier,
        ProblemKind::CopyStalled,
        "has received no data",
    )
    .await?;
    ensure!(
        copy.iter().all(|it| processes::alive(*it)),
        "a short outage has ended the copy"
    );

    edit(&cluster, copier, "64k", "1000M")?;
    cluster.network()?.cut_off(leader, None)?;
    cluster.agents[leader].kill_node().await?;
    cluster.wait_new_leader(leader).await?;
    wait(&cluster, "a copy from the new leader", async || {
        ensure!(cluster.agents[copier].get("/patroni").await?["replication_state"] == "streaming");
        Ok(())
    })
    .await?;
    contains(
        &cluster.agents[copier].get("/journal").await?.to_string(),
        "hang.lost-source",
    )?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_leaves_a_hung_tablespace_as_root() -> Result<()> {
    let parameters = json!({"parameters": {"allow_in_place_tablespaces": "on"}});
    let cluster = members(2)
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let leader = cluster.wait_healthy().await?;
    // The members share one file system, so each needs the tablespace within its own data directory.
    let directory = cluster.agents[leader].data_dir().join("pg_tblspc");
    let disk = Disk::mount_file(&directory, 64, cluster.scratch().account())?;
    let statements = [
        "CREATE TABLESPACE other LOCATION ''",
        "CREATE TABLE dirty TABLESPACE other AS SELECT 1",
    ];
    execute(&cluster, leader, &statements).await?;
    let writer = cluster.writer().await?;
    disk.freeze()?;
    wait_reported(
        &cluster,
        leader,
        ProblemKind::CannotWrite,
        "primacy switchover",
    )
    .await?;

    switch_over(&cluster, leader, 1 - leader).await?;
    writer.wait_progress(cluster.timing.recovery()).await?;
    let ledger = TestCluster::collect([writer]).await?;
    // Before version 17, pg_rewind fails for such a tablespace on its source.
    execute(
        &cluster,
        1 - leader,
        &["DROP TABLE dirty", "DROP TABLESPACE other"],
    )
    .await?;
    disk.thaw()?;
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_waits_for_no_frozen_replica_or_backend() -> Result<()> {
    let cluster = members(3)
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": {"wal_sender_timeout": 0}}),
        )
        .dynamic("primary_hang_timeout", json!(15))
        .start()
        .await?;
    let leader = cluster.wait_healthy().await?;
    let standby = cluster.synchronous_standby().await?;
    let writer = cluster.writer().await?;
    let port = cluster.agents[3 - leader - standby].postgres_port;
    let receiver = Pid::from_raw(
        sql::text(port, "SELECT pid::text FROM pg_stat_wal_receiver")
            .await?
            .parse()?,
    );
    processes::signal(receiver, Signal::SIGSTOP);
    execute(
        &cluster,
        leader,
        &["SELECT pg_logical_emit_message(true, '', repeat('x', 20000000))"],
    )
    .await?;

    switch_over(&cluster, leader, standby).await?;
    processes::signal(receiver, Signal::SIGCONT);
    cluster.wait_healthy().await?;
    wait_logged(&cluster, leader, "whose consumer takes no WAL").await?;
    ensure!(
        !cluster.agents[leader]
            .log()
            .contains("did not stop in time")
    );

    let session = sql::connect(cluster.agents[standby].postgres_port, "frozen").await?;
    let backend = session
        .query_one("SELECT pg_backend_pid()", &[])
        .await?
        .get(0);
    processes::signal(Pid::from_raw(backend), Signal::SIGSTOP);
    run(
        &cluster,
        &format!("restart e2e {} --force", cluster.agents[standby].name),
    )
    .await?;
    wait_logged(&cluster, standby, "makes no progress").await?;
    writer.wait_progress(cluster.timing.recovery()).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_candidate_without_its_socket_is_reported_and_gets_a_standby() -> Result<()> {
    let mut cluster = members(3)
        .postgresql("use_unix_socket", json!(true))
        .start()
        .await?;
    let leader = cluster.wait_healthy().await?;
    let standby = cluster.synchronous_standby().await?;
    let socket = format!(".s.PGSQL.{}", cluster.agents[standby].postgres_port);
    fs::remove_file(cluster.scratch().path().join(socket))?;
    wait_shown(&cluster, standby, ProblemKind::LoginRefused, "Unix socket").await?;

    cluster.agents[leader].kill_node().await?;
    ensure!(cluster.wait_new_leader(leader).await? == standby);
    wait(&cluster, "a synchronous standby", async || {
        ensure!(cluster.agents[3 - leader - standby].check("/sync").await? == 200);
        Ok(())
    })
    .await?;
    run(
        &cluster,
        &format!("restart e2e {} --force", cluster.agents[standby].name),
    )
    .await?;
    wait_ended(&cluster, standby, ProblemKind::LoginRefused).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_fence_inherits_the_priority_as_root() -> Result<()> {
    let cluster = alone().start().await?;
    let nice = |pid: Pid| {
        rustix::process::getpriority_process(rustix::process::Pid::from_raw(pid.as_raw()))
    };
    let agent = &cluster.agents[0];
    let is_fence = |pid: &Pid| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains("\0fence\0"))
    };
    let fence = agent.node().agent.into_iter().find(is_fence);
    ensure!(nice(fence.context("no fence")?)? == -15);
    ensure!(nice(agent.postmaster_pid().context("no postmaster")?)? == 0);
    cluster.pass();
    Ok(())
}
