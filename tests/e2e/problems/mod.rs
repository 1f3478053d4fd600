//! Mistakes that leave a cluster looking healthy. Each test makes some of them, and finds them in every output for operators.

mod archive;
mod check;
mod commands;
mod disks;
mod drift;
mod incidents;
mod jobs;
mod lost_commits;
mod older_data;
mod replay;
mod replicas;
mod server;
mod silent;
mod start;
mod store;
mod subscriptions;
mod writes;

use anyhow::{Context, Result, ensure};
use primacy_model::{Problem, ProblemKind};
use primacy_testkit::{ClusterBuilder, StoreKind, TestCluster, http, sql, wait_until};
use serde_json::{Value, json};

/// Members whose agents publish a change within a second.
fn members(count: usize) -> ClusterBuilder {
    crate::cluster(StoreKind::Embedded)
        .members(count)
        .dynamic("loop_wait", json!(1))
}

fn alone() -> ClusterBuilder {
    members(1).dynamic("synchronous_mode", json!(false))
}

/// Runs a command, whose words contain no spaces. Returns its exit status and both of its outputs.
async fn run(cluster: &TestCluster, line: &str) -> Result<(i32, String)> {
    let output = cluster
        .control(&line.split(' ').collect::<Vec<_>>())
        .await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(!text.contains("secret"), "a password in {text}");
    Ok((output.status.code().context("killed")?, text))
}

fn contains(text: &str, part: &str) -> Result<()> {
    ensure!(text.contains(part), "{part:?} is not in:\n{text}");
    Ok(())
}

async fn wait(
    cluster: &TestCluster,
    what: &str,
    condition: impl AsyncFn() -> Result<()>,
) -> Result<()> {
    wait_until(what, cluster.timing.recovery(), || condition()).await
}

async fn wait_logged(cluster: &TestCluster, member: usize, text: &str) -> Result<()> {
    wait(cluster, text, async || {
        ensure!(
            cluster.agents[member].log().contains(text),
            "not in the log"
        );
        Ok(())
    })
    .await
}

async fn wait_printed(cluster: &TestCluster, line: &str, text: &str) -> Result<()> {
    wait(cluster, line, async || {
        contains(&run(cluster, line).await?.1, text)
    })
    .await
}

async fn wait_metric(
    cluster: &TestCluster,
    member: usize,
    name: &str,
    is_right: fn(f64) -> bool,
) -> Result<()> {
    wait(cluster, name, async || {
        let port = cluster.agents[member].rest_port;
        let request = "GET /metrics HTTP/1.0\r\n\r\n";
        let page = http::parse(&http::exchange(port, request, cluster.timing.ttl).await?)?.body;
        let line = page
            .lines()
            .find(|line| !line.starts_with('#') && line.contains(name));
        let (_, value) = line
            .and_then(|it| it.rsplit_once(' '))
            .context("no such metric")?;
        ensure!(is_right(value.parse()?), "{value}");
        Ok(())
    })
    .await
}

fn has(document: &Value, kind: ProblemKind, text: &str) -> Result<()> {
    let problems = Problem::list_from_json(&document["problems"]);
    ensure!(
        problems
            .iter()
            .any(|it| it.is(kind) && it.text.contains(text) && it.since.is_some()),
        "{}",
        document["problems"]
    );
    Ok(())
}

/// Waits until the outputs that need no store show the problem.
async fn wait_reported(
    cluster: &TestCluster,
    member: usize,
    kind: ProblemKind,
    text: &str,
) -> Result<()> {
    let (agent, id) = (&cluster.agents[member], kind.id());
    wait(cluster, text, async || {
        has(&agent.get("/patroni").await?, kind, text)
    })
    .await?;
    let labels = format!("id=\"{id}\",severity=\"{}\"", kind.severity());
    wait_metric(cluster, member, &labels, |value| value == 1.0).await?;
    wait_logged(cluster, member, &format!("[{id}]")).await
}

/// Waits until all outputs show the problem.
async fn wait_shown(
    cluster: &TestCluster,
    member: usize,
    kind: ProblemKind,
    text: &str,
) -> Result<()> {
    wait_printed(cluster, "check", text).await?;
    wait_reported(cluster, member, kind, text).await?;
    wait(cluster, text, async || {
        has(&cluster.agents[member].get("/cluster").await?, kind, text)
    })
    .await?;
    wait_printed(cluster, "list", text).await?;
    wait_printed(cluster, "why --limit 1000", &format!("[{}]", kind.id())).await
}

/// Waits until all outputs show the end of the problem.
async fn wait_ended(cluster: &TestCluster, member: usize, kind: ProblemKind) -> Result<()> {
    for command in ["check", "list"] {
        wait(cluster, "the end of a problem", async || {
            let (_, text) = run(cluster, command).await?;
            ensure!(!text.contains(kind.id()), "{text}");
            Ok(())
        })
        .await?;
    }
    let ended = format!("problem ended [{}]", kind.id());
    wait_logged(cluster, member, &ended).await?;
    wait_printed(cluster, "why --limit 1000", &ended).await
}

/// Waits until `check` finds no problem, and returns the member that would take over.
pub(crate) async fn wait_predicted(cluster: &TestCluster) -> Result<usize> {
    wait_until("`check` to pass", cluster.timing.recovery(), async || {
        let (status, text) = run(cluster, "check --json").await?;
        ensure!(status == 0, "{text}");
        let report: Value = serde_json::from_str(&text)?;
        let candidate = cluster
            .agents
            .iter()
            .position(|it| report["failover"]["candidate"] == *it.name);
        candidate.context(text)
    })
    .await
}

/// Runs each statement in a transaction of its own.
async fn execute(cluster: &TestCluster, member: usize, statements: &[&str]) -> Result<()> {
    let client = sql::connect(cluster.agents[member].postgres_port, "test").await?;
    for statement in statements {
        tokio::time::timeout(cluster.timing.recovery(), client.batch_execute(statement)).await??;
    }
    Ok(())
}

const NEXT_SEGMENT: &str = "SELECT pg_switch_wal() FROM pg_create_restore_point('next')";

/// Changes a member's file, and reloads its agent if that runs.
fn edit(cluster: &TestCluster, member: usize, from: &str, to: &str) -> Result<()> {
    let agent = &cluster.agents[member];
    let text = std::fs::read_to_string(&agent.config)?;
    contains(&text, from)?;
    cluster
        .scratch()
        .account()
        .write(&agent.config, &text.replace(from, to))?;
    agent.pid().map_or(Ok(()), |_| agent.sighup())
}

async fn stop(cluster: &mut TestCluster, member: usize) -> Result<()> {
    let within = cluster.timing.recovery();
    cluster.agents[member].sigterm(within).await.map(drop)
}
