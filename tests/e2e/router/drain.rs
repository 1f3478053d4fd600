//! The agent's side of routing: the drain before a planned stop, the routers' role, and their reports.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    Agent, Pid, Router, Signal, StoreKind, TestCluster, processes, sql, wait_until,
};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_postgres::NoTls;
use tokio_postgres::error::SqlState;

use super::{RowWriter, SOON, restart, start_alone, switch_over};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_serve_routers_and_report_them() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).prepare().await?;
    let role = json!({"username": "the \"router\"", "password": "router secret"});
    for agent in &cluster.agents {
        let line = format!("    router: {role}\n    rewind:");
        edit(agent, "    rewind:", &line)?;
    }
    cluster.start_all()?;
    let leader = &cluster.agents[cluster.wait_healthy().await?];
    let file = json!({"postgresql": {"authentication": {"router": role, "superuser": null}}});
    let router = Router::start_minimal(&cluster, file).await?;
    router.wait_primary().await?;

    // The leader restores what a hardening script takes from the router's role.
    let revoke = r#"DROP OWNED BY "the ""router""""#;
    sql::execute(leader.postgres_port, revoke).await?;
    wait_until("the router's privileges", SOON, async || {
        let query =
            r#"SELECT has_table_privilege('the "router"', 'pg_hba_file_rules', 'SELECT')::text"#;
        ensure!(sql::text(leader.postgres_port, query).await? == "true");
        Ok(())
    })
    .await?;

    let listener = sql::connect(router.port, "listener").await?;
    listener.batch_execute("LISTEN news").await?;
    let port = router.port;
    let line = format!("Router 127.0.0.1:{port}: 1 session; a switchover would close 1 (");
    wait_checked(&cluster, &line).await?;

    let plain = "  - local all all";
    let quoted = "  - host \"all\" all 192.0.2.0/24 trust\n  - local all all";
    for (from, to, is_ok) in [(plain, quoted, false), (quoted, plain, true)] {
        edit(leader, from, to)?;
        leader.sighup()?;
        wait_until("hba_ok to change", SOON, async || {
            let response = poll(leader, json!({})).await?;
            ensure!(response["hba_ok"] == is_ok, "{response}");
            Ok(())
        })
        .await?;
        if !is_ok {
            let problem = format!("router at 127.0.0.1:{port} cannot use {}", leader.name);
            wait_checked(&cluster, &problem).await?;
        }
    }
    router.wait_primary().await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_transactions() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let router = Router::start(&cluster).await?;
    let writer = RowWriter::start(router.port, "other").await?;
    let first = sql::connect(router.port, "first").await?;
    let second = sql::connect(router.port, "second").await?;

    // A long statement delays the switchover, and no other client.
    let old = &cluster.agents[cluster.leader().await?];
    let statement = async {
        first.batch_execute("SELECT pg_sleep(6)").await?;
        Ok(Instant::now())
    };
    let switchover = async {
        wait_active(old, "first", "1.5 s").await?;
        switch_over(&cluster).await
    };
    let others = async {
        wait_stopping(old).await?;
        for _ in 0..5 {
            writer.wait_progress().await?;
        }
        Ok(Instant::now())
    };
    let (ended, leader, progressed) = tokio::try_join!(statement, switchover, others)?;
    ensure!(progressed < ended, "the writer waited for the statement");

    // The hold ends for a transaction that needs a second connection.
    let client = async {
        loop {
            first.batch_execute("BEGIN; SELECT pg_sleep(0.2)").await?;
            let sent = Instant::now();
            second.batch_execute("SELECT 1").await?;
            let was_held = sent.elapsed() > Duration::from_millis(500);
            first.batch_execute("COMMIT").await?;
            if was_held || cluster.leader().await.ok() != Some(leader) {
                return Ok(());
            }
        }
    };
    let ((), leader) = tokio::try_join!(client, switch_over(&cluster))?;

    // A transaction that stays open ends at the deadline.
    let open = "BEGIN; INSERT INTO numbered VALUES ('open', 1)";
    first.batch_execute(open).await?;
    switch_over(&cluster).await?;
    let (seconds, line) = last_drain(&cluster.agents[leader])?;
    ensure!(seconds >= 10.0 && line.ends_with("busy: 1)"), "{line}");
    ensure!(first.batch_execute("COMMIT").await.is_err());
    let count = "SELECT count(*) FROM numbered WHERE writer = 'open'";
    ensure!(second.query_one(count, &[]).await?.get::<_, i64>(0) == 0);
    let journal = cluster.agents[leader].get("/journal").await?;
    ensure!(journal.to_string().contains(&line), "{journal}");

    let written = writer.finish().await?;
    written.verify_undisturbed(router.port).await?;

    // Without a drain, an idle session still moves.
    let old = &cluster.agents[cluster.leader().await?];
    let off = json!({"drain_timeout": 0});
    ensure!(old.send("PATCH", "/config", &off).await?.status == 200);
    wait_until("the new setting", SOON, async || {
        ensure!(poll(old, json!({})).await?["drain_timeout_ms"] == 0);
        Ok(())
    })
    .await?;
    let before = last_drain(old).ok();
    switch_over(&cluster).await?;
    ensure!(last_drain(old).ok() == before, "it has drained");
    second.batch_execute("SELECT 1").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_can_be_cancelled_during_the_drain() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded).dynamic("drain_timeout", json!(120));
    let cluster = builder.start().await?;
    let router = Router::start(&cluster).await?;
    let leader = cluster.leader().await?;
    let (agent, session) = (
        &cluster.agents[leader],
        sql::connect(router.port, "long").await?,
    );
    let postmaster = agent.postmaster_pid();
    session.batch_execute("BEGIN; CREATE TABLE kept ()").await?;

    let command = cluster
        .control_command(&["switchover", SCOPE, "--force"])
        .spawn()?;
    wait_stopping(agent).await?;
    let pid = command.id().context("the command has ended")?;
    processes::signal(Pid::from_raw(pid.try_into()?), Signal::SIGINT);
    let output = timeout(SOON, command.wait_with_output()).await??;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(errors.contains("The switchover was cancelled"), "{errors}");

    session.batch_execute("COMMIT").await?;
    ensure!(cluster.wait_healthy().await? == leader && agent.postmaster_pid() == postmaster);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_and_frozen_routers_are_forgotten() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let (killed, frozen, router) = (
        Router::start(&cluster).await?,
        Router::start(&cluster).await?,
        Router::start(&cluster).await?,
    );
    let writer = RowWriter::start(router.port, "third").await?;
    let moved = sql::connect(router.port, "moved").await?;

    // Their open transactions keep the drain waiting until both routers fail.
    let mut sessions = Vec::new();
    for failing in [&killed, &frozen] {
        let session = sql::connect(failing.port, "failing").await?;
        session.batch_execute("BEGIN; SELECT pg_sleep(1)").await?;
        sessions.push(session);
    }
    let old = &cluster.agents[cluster.leader().await?];
    let fail = async {
        wait_stopping(old).await?;
        writer.wait_progress().await?;
        frozen.signal(Signal::SIGSTOP);
        killed.kill()
    };
    let (leader, ()) = tokio::try_join!(switch_over(&cluster), fail)?;
    let (seconds, line) = last_drain(old)?;
    println!("{line}");
    ensure!(seconds < 10.0 && line.contains("routers: 1,"), "{line}");

    frozen.signal(Signal::SIGCONT);
    frozen.wait_primary().await?;
    let cancel = async {
        wait_active(&cluster.agents[leader], "moved", "0 s").await?;
        let stream = TcpStream::connect(("127.0.0.1", frozen.port)).await?;
        anyhow::Ok(moved.cancel_token().cancel_query_raw(stream, NoTls).await?)
    };
    let (result, sent) = tokio::join!(moved.batch_execute("SELECT pg_sleep(30)"), cancel);
    sent?;
    let error = result.err().context("the cancel had no effect")?;
    ensure!(error.code() == Some(&SqlState::QUERY_CANCELED), "{error:?}");

    let written = writer.finish().await?;
    written.verify_undisturbed(router.port).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_agent_is_killed_in_each_phase() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let router = Router::start(&cluster).await?;
    let writer = RowWriter::start(router.port, "writer").await?;
    for phase in ["wait", "hold", "stop"] {
        let leader = cluster.wait_healthy().await?;
        let agent = &cluster.agents[leader];
        let body = json!({"leader": agent.name});
        let kill = async {
            keep_in_phase(agent, phase).await?;
            agent.signal(Signal::SIGKILL)
        };
        let (_no_response, killed) = tokio::join!(agent.send("POST", "/switchover", &body), kill);
        killed?;
        cluster.agents[leader].wait_exit(SOON).await?;
        if phase != "stop" {
            writer.wait_progress().await?;
        }
        let known = cluster.agents[leader].log().len();
        cluster.start_agent(leader)?;
        // The new agent completes the switchover. A stopped server is promoted first, and `/sync` may then be empty for a moment.
        let refusal = "clearing the failover request (there is no candidate";
        wait_until(
            "the switchover's end",
            cluster.timing.failover(),
            async || {
                let is_refused = cluster.agents[leader].log()[known..].contains(refusal);
                ensure!(cluster.leader().await? != leader || phase == "stop" && is_refused);
                Ok(())
            },
        )
        .await?;
        writer.wait_progress().await?;
        let errors = writer.so_far().errors;
        ensure!(errors.is_empty(), "killed in {phase}: {errors:?}");
    }
    let written = writer.finish().await?;
    written.verify_undisturbed(router.port).await?;
    cluster.pass();
    Ok(())
}

/// SIGTERM cancels the restart, and with it the hold. The shutdown then drains again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_interrupts_the_drain_of_a_restart() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let router = Router::start(&cluster).await?;
    let writer = RowWriter::start(router.port, "writer").await?;
    let leader = cluster.leader().await?;
    let (agent, body) = (&cluster.agents[leader], json!({}));
    let interrupt = async {
        keep_in_phase(agent, "hold").await?;
        agent.signal(Signal::SIGTERM)
    };
    let (_refusal, sent) = tokio::join!(agent.send("POST", "/restart", &body), interrupt);
    sent?;
    ensure!(cluster.agents[leader].wait_exit(SOON).await?.success());
    cluster.wait_new_leader(leader).await?;
    let written = writer.finish().await?;
    written.verify_undisturbed(router.port).await?;
    cluster.pass();
    Ok(())
}

/// Sends a router's request with these fields.
async fn poll(agent: &Agent, mut request: Value) -> Result<Value> {
    request["router"] = "test".into();
    agent.send("POST", "/routing", &request).await?.json()
}

/// Acts as a router that lets a drain advance to `phase` and no further. Returns when the real routers also know that phase.
async fn keep_in_phase(agent: &Agent, phase: &str) -> Result<()> {
    let polls = async {
        let (mut last, mut responses) = (Value::Null, 0);
        // The stop cannot be delayed.
        while responses < if phase == "stop" { 1 } else { 4 } {
            let is_drained = phase == "stop" && last["drain"]["phase"] == "hold";
            let request = json!({
                "seen": last["seq"],
                "oldest_ms": if phase == "wait" { 60_000 } else { 0 },
                "drained": last["drain"]["round"].as_u64().filter(|_| is_drained),
            });
            last = poll(agent, request).await?;
            responses += usize::from(last["drain"]["phase"] == phase);
        }
        Ok(())
    };
    let reached = timeout(SOON, polls).await;
    reached.with_context(|| format!("no phase {phase}"))?
}

/// Returns the seconds and the text of the last drain in the agent's log.
fn last_drain(agent: &Agent) -> Result<(f64, String)> {
    let log = agent.log();
    let start = log.rfind("the drain took").context("no drain is logged")?;
    let line = log[start..].lines().next().unwrap_or_default();
    let seconds = line.split(' ').nth(3).unwrap_or_default().parse()?;
    Ok((seconds, line.to_owned()))
}

async fn wait_stopping(agent: &Agent) -> Result<()> {
    wait_until("the stop to begin", SOON, async || {
        ensure!(agent.get("/patroni").await?["state"] == "stopping");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_router_does_not_log_in_to_a_stopping_server() -> Result<()> {
    const RESTARTS: usize = 5;
    let (cluster, router, direct) = start_alone("SELECT", json!({})).await?;
    let writer = RowWriter::start(router.port, "restarts").await?;
    for _ in 0..RESTARTS {
        restart(&cluster).await?;
        writer.wait_progress().await?;
    }
    writer.finish().await?.verify_undisturbed(direct).await?;
    let log = std::fs::read_to_string(cluster.agents[0].dir.join("log/postgresql.log"))?;
    let refused = log.matches("the database system is shutting down").count();
    println!("refused logins: {refused}");
    // The signal can overtake the agent's notice.
    ensure!(refused < RESTARTS, "{log}");
    router.pass()?;
    cluster.pass();
    Ok(())
}

/// Waits until a `pg_sleep` of the application has run for this interval.
async fn wait_active(agent: &Agent, application: &str, age: &str) -> Result<()> {
    let query = format!(
        "SELECT 'yes' FROM pg_stat_activity \
         WHERE application_name = '{application}' AND wait_event = 'PgSleep' AND query_start < now() - interval '{age}'"
    );
    let is_active = || sql::text(agent.postgres_port, &query);
    wait_until("the statement", SOON, is_active).await.map(drop)
}

pub(super) async fn wait_checked(cluster: &TestCluster, text: &str) -> Result<()> {
    wait_until(text, SOON, async || {
        let output = cluster.control(&["check", SCOPE]).await?;
        let report = String::from_utf8_lossy(&output.stdout);
        ensure!(report.contains(text), "{report}");
        Ok(())
    })
    .await
}

fn edit(agent: &Agent, from: &str, to: &str) -> Result<()> {
    let text = std::fs::read_to_string(&agent.config)?;
    ensure!(text.contains(from), "no {from:?} in {text}");
    Ok(std::fs::write(&agent.config, text.replace(from, to))?)
}
