//! How a router follows the members: lost hosts, deposed primaries, outages of the store, and Patroni.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::router::NETWORK_RULES;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    ClusterBuilder, Implementation, Pid, Router, Signal, StoreKind, ports, processes, sql,
    wait_until,
};
use serde_json::json;
use tokio::time::{Instant, timeout};
use tokio_postgres::{Client, Config, NoTls};

use super::{RowWriter, SOON};

const CONTROL_BACKENDS: &str = "FROM pg_stat_activity WHERE application_name = 'primacy router'";

/// Returns the port of the server on which a session runs.
pub(super) async fn server_port(client: &Client) -> Result<u16> {
    let row = timeout(SOON, client.query_one("SELECT inet_server_port()", &[])).await??;
    Ok(row.get::<_, i32>(0).try_into()?)
}

pub(super) async fn wait_metric(router: &Router, prefix: &str, expected: f64) -> Result<()> {
    wait_until(prefix, SOON, async || {
        let value = router.metric(&format!("primacy_router_{prefix}")).await?;
        ensure!(value == expected, "{value}, not {expected}");
        Ok(())
    })
    .await
}

/// Opens a session that changes no setting, so it survives the loss of its server at any time.
async fn idle_session(router: &Router) -> Result<Client> {
    let mut config = Config::new();
    config
        .host("127.0.0.1")
        .port(router.port)
        .application_name("idle");
    config
        .user(sql::SUPERUSER)
        .password(sql::SUPERUSER_PASSWORD);
    let (client, connection) = timeout(SOON, config.connect(NoTls)).await??;
    tokio::spawn(connection);
    timeout(SOON, client.batch_execute("SELECT 1")).await??;
    Ok(client)
}

pub(super) fn on_network() -> ClusterBuilder {
    crate::cluster(StoreKind::Embedded)
        .on_network()
        .postgresql("pg_hba", json!(NETWORK_RULES))
}

pub(super) async fn wait_log(router: &Router, text: &str) -> Result<()> {
    wait_until(text, SOON, async || {
        ensure!(router.log().contains(text), "not logged");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_control_connection_and_the_stop() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .start()
        .await?;
    let direct = cluster.agents[0].postgres_port;

    // A router logs each unreachable member once.
    let nobody = format!("127.0.0.1:{}", ports::free()?);
    let lost = json!({"router": {"members": [nobody], "hold_timeout": 1.5}});
    let lost = Router::start_minimal(&cluster, lost).await?;
    let refusal = format!("{:#}", sql::connect(lost.port, "test").await.unwrap_err());
    ensure!(refusal.contains(&nobody), "{refusal}");
    ensure!(lost.log().matches("Connection refused").count() == 1);
    let foreign = Router::start_minimal(&cluster, json!({"scope": "other"})).await?;
    wait_log(&foreign, &format!("belongs to the cluster \"{SCOPE}\"")).await?;
    drop((lost, foreign));

    sql::execute(
        direct,
        "CREATE ROLE watcher LOGIN SUPERUSER PASSWORD 'first'; CREATE ROLE weak; ALTER ROLE watcher SET role = weak;
         ALTER ROLE watcher SET statement_timeout = 1; ALTER ROLE watcher SET client_encoding = 'LATIN1';
         ALTER ROLE watcher SET search_path = public, pg_catalog;
         CREATE FUNCTION public.pg_is_in_recovery() RETURNS bool LANGUAGE sql AS 'SELECT true'",
    )
    .await?;
    let role = json!({"router": {"username": "watcher", "password": "first"}});
    let router =
        Router::start_minimal(&cluster, json!({"postgresql": {"authentication": role}})).await?;
    router.wait_primary().await?;

    // This session cannot move, so it would end if the router took the server for gone.
    let session = sql::connect(router.port, "test").await?;
    session.batch_execute("LISTEN news").await?;
    let terminate = format!("SELECT pg_terminate_backend(pid) {CONTROL_BACKENDS}");
    let control =
        async || sql::text(direct, &format!("SELECT min(pid)::text {CONTROL_BACKENDS}")).await;
    let first = control().await?;
    sql::execute(direct, &terminate).await?;
    let pid = wait_until("another control connection", SOON, async || {
        let pid = control().await?;
        ensure!(pid != first);
        Ok(Pid::from_raw(pid.parse()?))
    })
    .await?;
    router.wait_primary().await?;
    server_port(&session).await?;

    // Only the control connection's backend is stuck.
    processes::signal(pid, Signal::SIGSTOP);
    let continued = async {
        wait_metric(&router, "servers{port=\"primary\"", 0.0).await?;
        server_port(&session).await
    }
    .await;
    processes::signal(pid, Signal::SIGCONT);
    continued?;

    sql::execute(direct, "ALTER ROLE watcher PASSWORD 'second'").await?;
    sql::execute(direct, &terminate).await?;
    wait_log(&router, "password authentication failed").await?;
    wait_metric(&router, "member_postgresql_up", 0.0).await?;
    server_port(&session).await?;
    sql::execute(direct, "ALTER ROLE watcher PASSWORD 'first'").await?;
    router.wait_primary().await?;
    ensure!(!router.log().contains("is gone"));

    // A crash of one backend restarts all, so it is a loss of the server.
    let (idle, victim) = (idle_session(&router).await?, idle_session(&router).await?);
    let pid = victim
        .query_one("SELECT pg_backend_pid()", &[])
        .await?
        .get(0);
    // The driver closes its statement in the background, and a request in flight would end the session.
    victim.check_connection().await?;
    processes::signal(Pid::from_raw(pid), Signal::SIGKILL);
    // The control connection may miss a short recovery.
    wait_log(&router, "it listens for notifications").await?;
    server_port(&idle).await?;
    server_port(&victim).await?;
    ensure!(server_port(&session).await.is_err());

    let session = idle_session(&router).await?;
    router.signal(Signal::SIGHUP);
    wait_log(&router, "has read its certificates again").await?;
    session.batch_execute("BEGIN; CREATE TABLE last ()").await?;
    router.signal(Signal::SIGTERM);
    wait_log(&router, "the router is stopping").await?;
    ensure!(router.get("/health").await?.status == 503);
    ensure!(sql::connect(router.port, "test").await.is_err());
    session.batch_execute("COMMIT").await?;
    ensure!(router.wait_exit().await?.success());
    ensure!(!router.log().contains("still in use"));
    sql::execute(direct, "TABLE last").await?;
    cluster.pass();
    Ok(())
}

/// The host closes no connection, as after a power failure.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_is_lost_as_root() -> Result<()> {
    let mut cluster = on_network().start().await?;
    let old = cluster.leader().await?;
    let router = Router::start(&cluster).await?;
    let writer = RowWriter::start(router.port, "writer").await?;
    let busy = sql::connect(router.port, "busy").await?;
    let idle = idle_session(&router).await?;
    let in_flight = tokio::spawn(async move { busy.batch_execute("SELECT pg_sleep(600)").await });
    wait_until("the long request", SOON, async || {
        let query = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        ensure!(
            sql::rows(cluster.agents[old].postgres_port, query)
                .await?
                .len()
                == 1
        );
        Ok(())
    })
    .await?;

    // A cut does not affect the router, so the processes must also stand still.
    let node = cluster.agents[old].node();
    cluster.network()?.cut_off(old, None)?;
    for pid in node.agent.iter().chain(&node.server) {
        processes::signal(*pid, Signal::SIGSTOP);
    }
    wait_metric(&router, "servers{port=\"primary\"", 0.0).await?;
    let (held, new) = tokio::join!(server_port(&idle), async {
        server_port(&sql::connect(router.port, "new").await?).await
    });
    let port = cluster.agents[cluster.wait_new_leader(old).await?].postgres_port;
    ensure!((held?, new?) == (port, port));
    let error = timeout(SOON, in_flight).await??.unwrap_err();
    ensure!(
        error.code().map(|it| it.code()) == Some("08007"),
        "{error:?}"
    );
    let written = writer.finish().await?;
    eprintln!(
        "longest wait: {:?}, errors: {:?}",
        written.longest_wait, written.errors
    );
    ensure!(written.errors.len() <= 1, "{:?}", written.errors);
    written.verify(port).await?;
    cluster.agents[old].kill_node().await?;
    cluster.pass();
    Ok(())
}

/// The old primary is cut off from the other members, and the router still reaches it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_primary_gets_no_request_as_root() -> Result<()> {
    // The long lease keeps the old primary running.
    let builder = on_network();
    let cluster = builder.dynamic("ttl", 30.into()).start().await?;
    let old = cluster.leader().await?;
    let router = Router::start(&cluster).await?;
    let writer = RowWriter::start(router.port, "writer").await?;
    let idle = idle_session(&router).await?;

    cluster.network()?.cut_off(old, None)?;
    let new = &cluster.agents[cluster.wait_new_leader(old).await?];
    let metric = format!("member_primary{{member=\"{}\"", new.name);
    wait_metric(&router, &metric, 1.0).await?;
    ensure!(server_port(&idle).await? == new.postgres_port);
    let late = RowWriter::start(router.port, "late").await?;
    late.finish()
        .await?
        .verify_undisturbed(new.postgres_port)
        .await?;
    let written = writer.finish().await?;
    written.verify(new.postgres_port).await?;

    // Its agent has suspended it, so it cannot list its sessions.
    let postmaster = cluster.agents[old].postmaster_pid();
    ensure!(
        postmaster.is_some_and(primacy_testkit::processes::alive),
        "the old primary has stopped too early"
    );
    ensure!(written.errors.len() <= 1, "{:?}", written.errors);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_the_store_nor_the_agent_is_needed() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3);
    let mut cluster = builder
        .dynamic("failsafe_mode", true.into())
        .start()
        .await?;
    let leader = cluster.leader().await?;
    let router = Router::start(&cluster).await?;
    let writer = RowWriter::start(router.port, "writer").await?;

    cluster.take_quorum_away(leader).await?;
    let end = Instant::now() + Duration::from_secs(30);
    while Instant::now() < end {
        writer.wait_progress().await?;
    }
    router.wait_primary().await?;
    let file = std::fs::read_to_string(&cluster.agents[leader].config)?;
    Router::spawn(&cluster, &file, json!({}))
        .await?
        .wait_primary()
        .await?;
    cluster.give_quorum_back().await?;
    cluster.wait_list_true().await?;

    cluster.agents[leader].sigkill().await?;
    wait_metric(&router, "member_agent_up", 2.0).await?;
    router.wait_primary().await?;
    cluster.start_agent(leader)?;
    ensure!(cluster.wait_healthy().await? == leader);
    wait_metric(&router, "member_agent_up", 3.0).await?;
    writer
        .finish()
        .await?
        .verify_undisturbed(router.port)
        .await?;
    ensure!(router.metric("primacy_router_moves_total").await? == 0.0);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_sessions_survive_a_switchover_of_patroni() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).members(2);
    let cluster = builder.patroni(&[0, 1]).start().await?;
    let old = cluster.leader().await?;
    let router = Router::start(&cluster).await?;
    let writer = RowWriter::start(router.port, "writer").await?;
    let idle = idle_session(&router).await?;

    let arguments = ["switchover", SCOPE, "--force"];
    cluster
        .control_by(Implementation::Patroni, &arguments)
        .await?;
    let port = cluster.agents[cluster.wait_new_leader(old).await?].postgres_port;
    ensure!(server_port(&idle).await? == port);
    writer.finish().await?.verify(port).await?;
    wait_until("the old primary on the read port", SOON, async || {
        let reader = sql::connect(router.read_port, "reader").await?;
        ensure!(server_port(&reader).await? == cluster.agents[old].postgres_port);
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}
