//! A standby that is not ready delays a change of leader, and not the clients.

use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Failover, Pid, Signal, Writer, processes};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::*;
use crate::silent_primary::Scenario;

const REPLICATION_ROLE: &str = "SELECT DISTINCT usename::text FROM pg_stat_replication";

/// Stops a process of a server, until the returned function is called.
async fn freeze(
    cluster: &TestCluster,
    member: usize,
    process: &str,
) -> Result<impl FnOnce() + use<>> {
    let query = format!("SELECT pid::text FROM pg_stat_activity WHERE backend_type = '{process}'");
    let pid = sql::text(cluster.agents[member].postgres_port, &query).await?;
    let pid = Pid::from_raw(pid.parse()?);
    processes::signal(pid, Signal::SIGSTOP);
    Ok(move || processes::signal(pid, Signal::SIGCONT))
}

/// Gives a standby 40 MB of WAL that it does not replay, until the returned function is called.
async fn fall_behind(
    cluster: &TestCluster,
    leader: usize,
    standby: usize,
) -> Result<impl FnOnce() + use<>> {
    let thaw = freeze(cluster, standby, "startup").await?;
    let bulk = "SELECT pg_logical_emit_message(true, '', repeat('x', 1000000))";
    execute(cluster, leader, &[bulk; 42]).await?;
    wait_reported(cluster, standby, ProblemKind::ReplayLag, "must replay").await?;
    Ok(thaw)
}

/// Starts a switchover, and returns its process when it has printed why it waits.
async fn waiting_switchover(cluster: &TestCluster, reason: &str) -> Result<tokio::process::Child> {
    let mut command = cluster.control_command(&["switchover", "--force"]);
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stderr.as_mut().context("no pipe")?).lines();
    loop {
        let line = lines
            .next_line()
            .await?
            .context("the switchover did not wait")?;
        if line.starts_with("waiting: ") && line.contains(reason) {
            return Ok(child);
        }
    }
}

async fn output(child: tokio::process::Child) -> Result<String> {
    Ok(String::from_utf8(child.wait_with_output().await?.stdout)?)
}

fn pair() -> ClusterBuilder {
    let builder = crate::cluster(StoreKind::Etcd3).members(2);
    builder.dynamic("loop_wait", json!(1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_waits_for_replay_while_the_primary_writes() -> Result<()> {
    let cluster = pair().failover(Failover::Lease).start().await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let thaw = fall_behind(&cluster, old, 1 - old).await?;
    wait(&cluster, "a forecast", async || {
        let report: Value = serde_json::from_str(&run(&cluster, "check --json").await?.1)?;
        for field in ["seconds", "switchover_seconds", "replay_seconds"] {
            ensure!(report["failover"][field].as_u64() > Some(100), "{report}");
        }
        Ok(())
    })
    .await?;
    let rolling = format!("restart {SCOPE} --rolling");
    for command in ["switchover", "switchover --dry-run", "drill", &rolling] {
        wait(&cluster, command, async || {
            let (status, text) =
                run(&cluster, &format!("{command} --force --max-downtime 5")).await?;
            ensure!(status != 0, "{text}");
            contains(&text, "--max-downtime 5 cannot be kept: writes would stop")
        })
        .await?;
    }
    ensure!(cluster.agents[old].get("/patroni").await?["timeline"] == 1);
    let leader = &cluster.agents[old];
    let request = json!({"leader": leader.name, "max_downtime": 5});
    contains(
        &leader.send("POST", "/switchover", &request).await?.body,
        "Switchover failed",
    )?;
    wait_printed(&cluster, "why --limit 1000", "exceeds max_downtime").await?;

    let switchover = waiting_switchover(&cluster, "of WAL to replay").await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    thaw();
    contains(&output(switchover).await?, "Successfully switched over")?;
    ensure!(cluster.wait_healthy().await? != old);
    wait_printed(
        &cluster,
        "switchover --force --max-downtime 5",
        "Successfully",
    )
    .await?;
    cluster.wait_healthy().await?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_write_during_the_checkpoint_postpones_the_stop() -> Result<()> {
    let cluster = pair().failover(Failover::Lease).start().await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let end_checkpoint = freeze(&cluster, old, "checkpointer").await?;
    let switchover = run(&cluster, "switchover --force --max-downtime 5");
    let bulk_write = async {
        wait_logged(&cluster, old, "switchover: demoting myself").await?;
        let thaw = fall_behind(&cluster, old, 1 - old).await?;
        end_checkpoint();
        Ok(thaw)
    };
    let ((_, text), thaw) = tokio::try_join!(switchover, bulk_write)?;
    contains(&text, "Switchover failed")?;
    wait_printed(&cluster, "why --limit 1000", "behind again").await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    thaw();
    ensure!(cluster.wait_healthy().await? == old);
    wait_printed(&cluster, "switchover --force", "Successfully").await?;
    cluster.wait_healthy().await?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}

/// Runs a switchover, and forbids the logins of the replication role during its checkpoint. Returns the command's output.
async fn run_while_the_stream_ends(
    cluster: &TestCluster,
    writer: &Writer,
    role: &str,
    command: &str,
) -> Result<String> {
    let old = cluster.leader().await?;
    let port = cluster.agents[old].postgres_port;
    let end_checkpoint = freeze(cluster, old, "checkpointer").await?;
    let end_stream = async {
        wait(cluster, "the checkpoint", async || {
                let query = "SELECT count(*)::text FROM pg_stat_activity WHERE wait_event LIKE 'Checkpoint%' AND query ILIKE '%checkpoint%'";
                ensure!(sql::text(port, query).await? != "0");
                contains(&run(cluster, "list").await?.1, "stopping")
            })
            .await?;
        let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
        execute(
            cluster,
            old,
            &[&format!("ALTER ROLE {role} NOLOGIN"), terminate],
        )
        .await?;
        writer.wait_progress(cluster.timing.failover()).await?;
        end_checkpoint();
        Ok(())
    };
    let ((_, text), ()) = tokio::try_join!(run(cluster, command), end_stream)?;
    Ok(text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hanging_archiver_does_not_keep_the_primary_from_returning() -> Result<()> {
    let archive = json!({"parameters": {"archive_mode": "on", "archive_command": "sleep 600"}});
    let builder = pair()
        .steady()
        .dynamic("synchronous_mode", json!(false))
        .merge_dynamic("postgresql", &archive);
    let cluster = builder
        .postgresql("before_stop", json!("true"))
        .start()
        .await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let role = sql::text(cluster.agents[old].postgres_port, REPLICATION_ROLE).await?;
    run_while_the_stream_ends(&cluster, &writer, &role, "switchover --force").await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    contains(&cluster.agents[old].log(), "s for these processes")?;
    execute(&cluster, old, &[&format!("ALTER ROLE {role} LOGIN")]).await?;
    ensure!(cluster.wait_healthy().await? == old);
    cluster.finish(TestCluster::collect([writer]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_standby_does_not_replace_a_successor_that_gives_up() -> Result<()> {
    let marks = tempfile::tempdir()?;
    std::fs::set_permissions(&marks, PermissionsExt::from_mode(0o777))?;
    let refused = marks.path().join("refused");
    let fails_once = format!("sh -c '! mkdir {}'", refused.display());
    let builder = pair()
        .members(3)
        .steady()
        .dynamic("synchronous_mode", json!(false));
    let cluster = builder
        .postgresql("pre_promote", json!(fails_once))
        .start()
        .await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let [successor, lagging] = [1, 2].map(|offset| &cluster.agents[(old + offset) % 3].name);
    let role = sql::text(cluster.agents[old].postgres_port, REPLICATION_ROLE).await?;
    let terminate = format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = '{lagging}'"
    );
    execute(
        &cluster,
        old,
        &[&format!("ALTER ROLE {role} NOLOGIN"), &terminate],
    )
    .await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    run(
        &cluster,
        &format!("switchover --force --candidate {successor}"),
    )
    .await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    let leader = cluster.leader().await?;
    ensure!(refused.exists() && cluster.agents[leader].name != *lagging);
    execute(&cluster, leader, &[&format!("ALTER ROLE {role} LOGIN")]).await?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}

/// After `before_stop`, the stop cannot be postponed, so only the check of the shutdown checkpoint is left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_primary_returns_if_its_successor_lacks_commits() -> Result<()> {
    let builder = pair().steady().dynamic("synchronous_mode", json!(false));
    let cluster = builder
        .postgresql("before_stop", json!("true"))
        .start()
        .await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let port = cluster.agents[old].postgres_port;
    let role = sql::text(port, REPLICATION_ROLE).await?;
    let command = format!(
        "switchover --force --candidate {}",
        cluster.agents[1 - old].name
    );
    for is_paused in [false, true] {
        if is_paused {
            cluster.control_ok(&["pause", "--wait"]).await?;
        }
        let text = run_while_the_stream_ends(&cluster, &writer, &role, &command).await?;
        contains(&text, "has not confirmed the shutdown checkpoint")?;
        writer.wait_progress(cluster.timing.failover()).await?;
        ensure!(run(&cluster, &format!("{command} --dry-run")).await?.0 != 0);
        execute(&cluster, old, &[&format!("ALTER ROLE {role} LOGIN")]).await?;
        ensure!(cluster.wait_healthy().await? == old);
    }
    cluster.control_ok(&["resume", "--wait"]).await?;
    wait_printed(&cluster, &command, "Successfully").await?;
    cluster.wait_healthy().await?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_needs_confirmations_and_the_end_of_a_promise() -> Result<()> {
    let cluster = pair()
        .dynamic("synchronous_mode", json!(false))
        .start()
        .await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let (leader, standby) = (&cluster.agents[old], &cluster.agents[1 - old]);
    let thaw = freeze(&cluster, 1 - old, "walreceiver").await?;
    execute(&cluster, old, &["CREATE TABLE unconfirmed ()"]).await?;
    contains(
        &run(&cluster, "switchover --force").await?.1,
        "Switchover failed: ",
    )?;
    thaw();

    let request = json!({
        "name": leader.name,
        "conn_url": format!("postgres://127.0.0.1:{}/postgres", leader.postgres_port),
        "api_url": format!("http://127.0.0.1:{}/patroni", leader.rest_port),
        "bridge": true,
    });
    standby.send("POST", "/failsafe", &request).await?;
    let cancelled = waiting_switchover(&cluster, "failsafe promise").await?;
    cluster.control_ok(&["flush", SCOPE, "switchover"]).await?;
    contains(&output(cancelled).await?, "Switchover failed")?;

    standby.send("POST", "/failsafe", &request).await?;
    let interrupted = waiting_switchover(&cluster, "failsafe promise").await?;
    contains(&run(&cluster, "list").await?.1, "A switchover waits")?;
    let pid = interrupted.id().context("the command has ended")?;
    processes::signal(Pid::from_raw(pid.try_into()?), Signal::SIGINT);
    let errors = interrupted.wait_with_output().await?.stderr;
    contains(&String::from_utf8(errors)?, "The switchover was cancelled")?;

    standby.send("POST", "/failsafe", &request).await?;
    let switchover = waiting_switchover(&cluster, "failsafe promise").await?;
    execute(&cluster, old, &["CREATE TABLE meanwhile ()"]).await?;
    contains(&output(switchover).await?, "Successfully switched over")?;
    cluster.wait_healthy().await?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_with_replay_lag_leaves_a_silent_leader_alone() -> Result<()> {
    let scenario = Scenario::start(pair().failover(Failover::Fast)).await?;
    let (cluster, old) = (&scenario.cluster, scenario.old);
    let thaw = fall_behind(cluster, old, 1 - old).await?;
    let wake = scenario.freeze();
    wait_logged(cluster, 1 - old, "still replays its WAL").await?;
    wake();
    wait(cluster, "contact", async || {
        contains(&scenario.journal(1 - old).await?, "responds again")
    })
    .await?;
    thaw();
    scenario.finish(old).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_without_replay_lag_becomes_synchronous() -> Result<()> {
    let cluster = pair().members(3).failover(Failover::Lease).start().await?;
    let (leader, writer) = (cluster.leader().await?, cluster.writer().await?);
    let slow = cluster.synchronous_standby().await?;
    let thaw = fall_behind(&cluster, leader, slow).await?;
    wait(&cluster, "the other standby", async || {
        ensure!(cluster.agents[slow].check("/sync").await? == 503);
        ensure!(cluster.agents[3 - leader - slow].check("/sync").await? == 200);
        Ok(())
    })
    .await?;
    thaw();
    wait_ended(&cluster, slow, ProblemKind::ReplayLag).await?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}
