//! A leader that may have been deposed fails its health checks, releases its addresses, and serves nobody. Other disturbances change nothing.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{
    Agent, ClusterBuilder, Signal, StoreKind, TestCluster, processes, sql, wait_until,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::partition::on_network;

const LEADER_CHECKS: [&str; 6] = [
    "/",
    "/primary",
    "/master",
    "/read-write",
    "/leader",
    "/read-only",
];

/// A session's own table, and a commit that waits for no standby.
const LOCAL_TABLE: &str =
    "SET synchronous_commit = local; SET statement_timeout = 0; CREATE TEMP TABLE jobs (id int)";
const LOCAL_COMMIT: &str = "INSERT INTO jobs VALUES (1)";

/// Returns a cluster whose leader may be replaced, and that leader.
async fn start(builder: ClusterBuilder) -> Result<(TestCluster, usize)> {
    let callback = "sh -c 'echo $2 >> {dir}/roles' callback";
    // The lease must outlast a doubt and its end.
    let ttl = match builder.store() {
        StoreKind::Embedded => 15,
        _ => 20,
    };
    let cluster = builder
        .dynamic("ttl", json!(ttl))
        .dynamic("loop_wait", json!(2))
        .dynamic("retry_timeout", json!(3))
        .postgresql("callbacks", json!({"on_role_change": callback}))
        .start()
        .await?;
    let leader = cluster.wait_fast_failover().await?;
    Ok((cluster, leader))
}

/// Returns the roles with which `on_role_change` was called.
fn roles(agent: &Agent) -> String {
    let text = std::fs::read_to_string(agent.data_dir().with_file_name("roles"));
    text.unwrap_or_default().trim().replace('\n', " ")
}

/// Stops all processes of the members, until the returned function is called.
pub(crate) fn freeze(cluster: &TestCluster, members: &[usize]) -> impl FnOnce() + use<> {
    let nodes = members.iter().map(|it| cluster.agents[*it].node());
    let pids: Vec<_> = nodes
        .flat_map(|it| it.agent.into_iter().chain(it.server))
        .collect();
    let send = move |signal| pids.iter().for_each(|pid| processes::signal(*pid, signal));
    send(Signal::SIGSTOP);
    move || send(Signal::SIGCONT)
}

/// Checks that the leader passes for twice `primary_silence_timeout`, and that no callback has run.
async fn keeps_passing(leader: &Agent, situation: &str) -> Result<()> {
    let until = Instant::now() + Duration::from_secs(2);
    while Instant::now() < until {
        ensure!(leader.check("/primary").await? == 200, "{situation}");
        sleep(Duration::from_millis(50)).await;
    }
    ensure!(roles(leader).is_empty(), "{situation}: {}", roles(leader));
    Ok(())
}

/// Waits for these callbacks, after which the checks of a leader must give `status` while its server has not been demoted.
async fn wait_roles(leader: &Agent, expected: &str, status: u16) -> Result<()> {
    wait_until(expected, Duration::from_secs(30), async || {
        ensure!(roles(leader) == expected, "{}", roles(leader));
        Ok(())
    })
    .await?;
    for path in LEADER_CHECKS {
        ensure!(leader.check(path).await? == status, "{path}");
    }
    let is_standby = leader.data_dir().join("standby.signal").exists();
    ensure!(!is_standby, "{} was demoted first", leader.name);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_members_and_store_fails_its_checks_as_root() -> Result<()> {
    // Promises from the first outage of the store would prevent the takeover.
    let builder = on_network(StoreKind::Embedded).dynamic("failsafe_mode", json!(false));
    let (cluster, old) = start(builder).await?;
    let (network, leader) = (cluster.network()?, &cluster.agents[old]);

    // The store needs one of the standbys. They were frozen, so they suspect no leader when they wake.
    let session = sql::connect(leader.postgres_port, "job").await?;
    session.batch_execute(LOCAL_TABLE).await?;
    let wake = freeze(&cluster, &cluster.others(old));
    let released = wait_roles(leader, "replica", 503).await;
    wake();
    released?;
    wait_roles(leader, "replica primary", 200).await?;
    let kept = session.batch_execute(LOCAL_COMMIT).await;
    kept.context("the doubt has cost a session")?;
    ensure!(cluster.wait_healthy().await? == old, "the lead moved");

    let writers = cluster.direct_writers();
    network.cut_off(old, None)?;
    wait_roles(leader, "replica primary replica", 503).await?;
    let late = session.batch_execute(LOCAL_COMMIT);
    let (late, new) = tokio::join!(late, cluster.wait_new_leader(old));
    ensure!(late.is_err(), "the deposed primary acknowledged a commit");
    ensure!(cluster.leader().await? == new?);
    network.heal()?;
    cluster.wait_healthy().await?;
    ensure!(roles(leader).matches("primary").count() == 1);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_agent_resumes_the_server_that_a_doubt_has_suspended_as_root() -> Result<()> {
    let builder = on_network(StoreKind::Embedded).dynamic("failsafe_mode", json!(false));
    let (mut cluster, old) = start(builder).await?;
    let session = sql::connect(cluster.agents[old].postgres_port, "job").await?;
    session.batch_execute(LOCAL_TABLE).await?;

    let wake = freeze(&cluster, &cluster.others(old));
    let released = wait_roles(&cluster.agents[old], "replica", 503).await;
    let killed = cluster.agents[old].sigkill().await;
    let started = cluster.start_agent(old);
    wake();
    released.and(killed).and(started)?;
    let kept = session.batch_execute(LOCAL_COMMIT).await;
    kept.context("the server was not resumed")?;
    cluster.wait_healthy().await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_host_that_wakes_passes_no_check_as_root() -> Result<()> {
    let (cluster, old) = start(on_network(StoreKind::Embedded)).await?;
    let wake = freeze(&cluster, &[old]);
    let new = cluster.wait_new_leader(old).await;
    // Pulses wait in its sockets, and nothing shows it the successor.
    cluster.network()?.cut_off(old, None)?;
    wake();
    new?;
    ensure!(cluster.agents[old].check("/primary").await? == 503);
    wait_roles(&cluster.agents[old], "replica", 503).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_either_standby_or_store_fails_no_check_as_root() -> Result<()> {
    let builder = on_network(StoreKind::Etcd3).members(2).store_apart();
    let builder = builder.dynamic("synchronous_mode_strict", json!(true));
    let (mut cluster, old) = start(builder).await?;
    let standby = cluster.synchronous_standby().await?;
    let cut_store = |cluster: &TestCluster| cluster.network()?.cut_off(cluster.agents.len(), None);

    // After `retry_timeout`, the standby knows no leader, and sends no pulses.
    cut_store(&cluster)?;
    for _ in 0..3 {
        keeps_passing(&cluster.agents[old], "no store").await?;
    }
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;

    let api = [
        cluster.agents[old].rest_port,
        cluster.agents[standby].rest_port,
    ];
    cluster.network()?.cut_off(standby, Some(&api))?;
    keeps_passing(&cluster.agents[old], "no pulses").await?;

    cut_store(&cluster)?;
    keeps_passing(&cluster.agents[old], "an idle replication connection").await?;
    let writer = cluster.writer().await?;
    keeps_passing(&cluster.agents[old], "only confirmations").await?;
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;

    let ledger = TestCluster::collect([writer]).await?;
    let wake = freeze(&cluster, &[standby]);
    let signals = cluster.agents[old].sigstop();
    sleep(Duration::from_millis(1500)).await;
    wake();
    signals.and(cluster.agents[old].sigcont())?;
    keeps_passing(&cluster.agents[old], "a pause of all members").await?;

    cluster.agents[old].sigkill().await?;
    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == old, "the lead moved");
    keeps_passing(&cluster.agents[old], "a new agent").await?;
    cluster.finish(ledger).await
}
