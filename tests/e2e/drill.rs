//! `primacy drill` on real clusters.

use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use jiff::{ToSpan, ZonedDateTime};
use primacy_testkit::sql::{self, SUPERUSER_PASSWORD};
use primacy_testkit::{StoreKind, TestCluster};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

mod quick {
    use super::*;

    /// With three members in synchronous mode, the drill needs both temporary settings.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn killed_primary_leads_again() -> Result<()> {
        let cluster = crate::cluster(StoreKind::Embedded).start().await?;
        let writer = cluster.writer().await?;
        let directory = cluster.agents[0].dir.join("reports");
        let report = round_trip(
            &cluster,
            &["--kill", "--report", &directory.to_string_lossy()],
        )
        .await?;
        ensure!(report["steps"][0]["kind"] == "kill", "{report:#}");

        let file = std::fs::read_dir(directory)?
            .next()
            .context("no report")??
            .path();
        let read = |extension| std::fs::read_to_string(file.with_extension(extension));
        ensure!(serde_json::from_str::<Value>(&read("json")?)? == report);
        ensure!(read("md")?.starts_with("# Failover drill of e2e: passed"));
        let ledger = TestCluster::collect([writer]).await?;
        cluster.finish(ledger).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn through_a_router() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let application = crate::router::Application::start(&cluster).await?;
    round_trip(
        &cluster,
        &["--via", &format!("127.0.0.1:{}", application.router.port)],
    )
    .await?;
    application.finish().await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsafe_drills_are_refused_and_an_interrupted_one_reports() -> Result<()> {
    let cluster = asynchronous_pair().await?;
    let leader = &cluster.agents[cluster.leader().await?];
    let postmaster = leader.postmaster_pid();

    ensure!(
        cluster.control(&["drill"]).await?.status.code() == Some(1),
        "no question"
    );
    let window = ZonedDateTime::now()
        .checked_add(3.days())?
        .strftime("%a 02:00-04:00")
        .to_string();
    refused(&cluster, &["--window", &window], "is closed").await?;
    refused(&cluster, &["--kill"], "--allow-data-loss").await?;
    refused(&cluster, &["--candidate", &leader.name], "is not a standby").await?;
    refused(&cluster, &["-U", "unknown"], "cannot connect").await?;
    sql::execute(leader.postgres_port, "CREATE TABLE primacy_drill ()").await?;
    refused(&cluster, &[], "another drill runs").await?;
    sql::execute(leader.postgres_port, "DROP TABLE primacy_drill").await?;
    for (body, status) in [
        (json!({"leader": leader.name}), 412),
        (json!({"leader": "other", "allow_data_loss": true}), 412),
        (json!({"leader": leader.name, "allow_data_loss": true}), 409),
    ] {
        let response = leader.send("POST", "/kill", &body).await?;
        ensure!(response.status == status, "{body}: {response:?}");
    }
    ensure!(
        leader.postmaster_pid() == postmaster,
        "a refusal stopped the primary"
    );

    let drill = start_until(&cluster, &[], "switching over").await?;
    let pid = drill.id().context("the drill has ended")?;
    Command::new("sh")
        .args(["-c", &format!("kill -INT {pid}")])
        .status()
        .await?;
    let report = report(&drill.wait_with_output().await?, 1)?;
    let successor = &cluster.agents[cluster.leader().await?];
    ensure!(
        report["result"] == "interrupted" && report["commits"]["lost"] == 0,
        "{report:#}"
    );
    for text in [
        format!("{} is the primary.", successor.name),
        format!("--candidate {}", leader.name),
    ] {
        ensure!(
            report.to_string().contains(&text),
            "no {text:?} in {report:#}"
        );
    }
    ensure_no_table(successor.postgres_port).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_commit_and_long_outage_fail_the_drill() -> Result<()> {
    let cluster = asynchronous_pair().await?;
    let drill = start_until(&cluster, &["--max-outage", "0.001"], "is the primary").await?;
    let port = cluster.agents[cluster.leader().await?].postgres_port;
    sql::execute(port, "DELETE FROM primacy_drill WHERE number = 1").await?;
    let report = report(&drill.wait_with_output().await?, 1)?;
    ensure!(
        report["result"] == "failed" && report["commits"]["lost"] == 1,
        "{report:#}"
    );
    ensure!(
        report["errors"].to_string().contains("--max-outage"),
        "{report:#}"
    );

    cluster.control_ok(&["pause"]).await?;
    refused(&cluster, &[], "paused").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_switches_over_but_cannot_be_killed() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Etcd3)
        .patroni(&[0, 1, 2])
        .start()
        .await?;
    round_trip(&cluster, &[]).await?;
    cluster.wait_healthy().await?;
    refused(&cluster, &["--kill"], "does not support --kill").await?;
    cluster.pass();
    Ok(())
}

async fn asynchronous_pair() -> Result<TestCluster> {
    let builder = crate::cluster(StoreKind::Etcd3).members(2);
    let cluster = builder
        .dynamic("synchronous_mode", json!(false))
        .start()
        .await?;
    cluster.wait_list_true().await?;
    Ok(cluster)
}

/// Runs a drill that must pass and leave the cluster as it was.
async fn round_trip(cluster: &TestCluster, options: &[&str]) -> Result<Value> {
    cluster.wait_list_true().await?;
    let leader = cluster.leader().await?;
    let config = cluster.control_ok(&["show-config"]).await?;
    let report = report(&command(cluster, options).output().await?, 0)?;
    ensure!(
        report["commits"]["lost"] == 0 && report["commits"]["acknowledged"] != 0,
        "{report:#}"
    );
    ensure!(
        report["steps"][0]["outage_ms"].as_u64() > Some(0),
        "{report:#}"
    );
    ensure!(
        report["steps"][1]["to"] == *cluster.agents[leader].name,
        "{report:#}"
    );
    ensure!(
        cluster.leader().await? == leader,
        "the leader did not return"
    );
    ensure!(cluster.control_ok(&["show-config"]).await? == config);
    ensure_no_table(cluster.agents[leader].postgres_port).await?;
    Ok(report)
}

async fn refused(cluster: &TestCluster, options: &[&str], reason: &str) -> Result<()> {
    let report = report(&command(cluster, options).output().await?, 3)?;
    ensure!(report["errors"].to_string().contains(reason), "{report:#}");
    Ok(())
}

/// Starts a drill, and waits for a line of its progress.
async fn start_until(cluster: &TestCluster, options: &[&str], text: &str) -> Result<Child> {
    let mut drill = command(cluster, options).spawn()?;
    let mut lines = BufReader::new(drill.stderr.as_mut().context("no stderr")?).lines();
    while let Some(line) = lines.next_line().await? {
        if line.contains(text) {
            return Ok(drill);
        }
    }
    anyhow::bail!("no {text:?} before {:?}", drill.wait_with_output().await?)
}

fn command(cluster: &TestCluster, options: &[&str]) -> Command {
    let mut command = Command::from(cluster.scratch().command(&cluster.executable));
    command
        .args(["drill", "--force", "--json", "--timeout", "90", "-c"])
        .arg(&cluster.agents[0].config)
        .args(options)
        .envs(cluster.store.environment())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

fn report(output: &Output, exit_code: i32) -> Result<Value> {
    let printed = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.code() == Some(exit_code),
        "{}: {printed}",
        output.status
    );
    ensure!(!printed.contains(SUPERUSER_PASSWORD), "{printed}");
    Ok(serde_json::from_slice(&output.stdout)?)
}

async fn ensure_no_table(port: u16) -> Result<()> {
    let tables = sql::rows(port, "SELECT FROM pg_class WHERE relname = 'primacy_drill'").await?;
    ensure!(tables.is_empty(), "the drill left its table");
    Ok(())
}
