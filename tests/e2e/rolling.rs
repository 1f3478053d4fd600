//! `restart --rolling`.

use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Pid, Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::Command;

use crate::router::Application;
use crate::synchrony::configure;

/// Returns all that a command has printed, if it ended with this exit code.
pub(crate) fn printed(output: Output, code: i32) -> Result<String> {
    let text = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
    println!("{text}");
    ensure!(output.status.code() == Some(code), "{}", output.status);
    Ok(text)
}

/// Runs a command, and sends it a signal when its progress contains `text`.
pub(crate) async fn signal_at(command: &mut Command, text: &str, signal: Signal) -> Result<Output> {
    let mut child = command.spawn()?;
    let mut reader = BufReader::new(child.stderr.take().context("no pipe")?);
    let mut progress = String::new();
    while !progress.contains(text) {
        ensure!(
            reader.read_line(&mut progress).await? > 0,
            "no {text:?} in {progress}"
        );
    }
    processes::signal(
        Pid::from_raw(child.id().context("no process")?.try_into()?),
        signal,
    );
    reader.read_to_string(&mut progress).await?;
    Ok(Output {
        stderr: progress.into(),
        ..child.wait_with_output().await?
    })
}

fn rolling(cluster: &TestCluster, options: &[&str]) -> Command {
    let mut command = Command::from(cluster.scratch().command(&cluster.executable));
    command
        .args(["restart", SCOPE, "--rolling", "--force", "-c"])
        .arg(&cluster.agents[0].config)
        .args(options)
        .envs(cluster.store.environment())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

/// The periods in which each member's server was down, from its log.
struct Downtimes(Vec<Vec<(String, String)>>);

impl Downtimes {
    fn of(cluster: &TestCluster) -> Result<Self> {
        let mut all = Vec::new();
        for agent in &cluster.agents {
            let log = std::fs::read_to_string(agent.dir.join("log/postgresql.log"))?;
            let (mut periods, mut stopped) = (Vec::new(), None);
            for line in log.lines() {
                let time = line.chars().take(23).collect();
                if line.contains("shutdown request") {
                    stopped = Some(time);
                } else if line.contains("database system is ready") {
                    periods.extend(stopped.take().map(|from| (from, time)));
                }
            }
            all.push(periods);
        }
        Ok(Downtimes(all))
    }

    /// Checks that each member has been restarted once since, and never together with another.
    fn ensure_one_more_each(&self, cluster: &TestCluster) -> Result<()> {
        let mut added = Vec::new();
        for (before, now) in self.0.iter().zip(Self::of(cluster)?.0) {
            ensure!(now.len() == before.len() + 1, "{before:?}, then {now:?}");
            added.extend(now.last().cloned());
        }
        added.sort();
        ensure!(added.windows(2).all(|it| it[0].1 < it[1].0), "{added:?}");
        Ok(())
    }
}

/// Changes `max_connections`, and applies it by a rolling restart. Returns the command's output.
async fn change_max_connections(
    cluster: &TestCluster,
    value: u32,
    options: &[&str],
) -> Result<String> {
    let change = json!({"postgresql": {"parameters": {"max_connections": value}}});
    configure(cluster, 0, change).await?;
    wait_until("pending restarts", cluster.timing.recovery(), async || {
        for agent in &cluster.agents {
            ensure!(agent.get("/patroni").await?["pending_restart"] == true);
        }
        Ok(())
    })
    .await?;
    let before = Downtimes::of(cluster)?;
    let text = printed(
        rolling(cluster, options).arg("--pending").output().await?,
        0,
    )?;
    before.ensure_one_more_each(cluster)?;
    for agent in &cluster.agents {
        let shown = sql::text(agent.postgres_port, "show max_connections").await?;
        let status = agent.get("/patroni").await?;
        ensure!(
            shown == value.to_string() && status["pending_restart"].is_null(),
            "{shown}: {status}"
        );
    }
    ensure!(text.contains("Nothing is left to do"));
    Ok(text)
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn raised_and_lowered_settings_take_effect() -> Result<()> {
        let cluster = crate::cluster(StoreKind::Embedded).start().await?;
        let first = cluster.leader().await?;
        let writer = cluster.writer().await?;

        let postmasters = || Vec::from_iter(cluster.agents.iter().map(|it| it.postmaster_pid()));
        let before = postmasters();
        let plan = printed(rolling(&cluster, &["--dry-run"]).output().await?, 0)?;
        let synchronous = &cluster.agents[cluster.synchronous_standby().await?].name;
        ensure!(plan.contains(&format!("2. restart {synchronous}\n  3. switch over")));
        printed(
            cluster
                .control(&["restart", SCOPE, "--force", "--dry-run"])
                .await?,
            2,
        )?;
        printed(rolling(&cluster, &["pg2"]).output().await?, 2)?;
        let text = printed(rolling(&cluster, &["--pending"]).output().await?, 0)?;
        ensure!(text.contains("No member") && postmasters() == before);

        let application = Application::start(&cluster).await?;
        let text = change_max_connections(&cluster, 50, &[]).await?;
        let second = cluster.leader().await?;
        ensure!(second != first && text.matches("switched over").count() == 1);
        change_max_connections(&cluster, 30, &[]).await?;
        ensure!(cluster.leader().await? == second);
        application.finish().await?;
        writer.wait_progress(cluster.timing.failover()).await?;
        cluster.finish(TestCluster::collect([writer]).await?).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_continues_after_an_interruption_and_stops_at_a_failure() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Etcd3).start().await?;
    let writer = cluster.writer().await?;

    let before = Downtimes::of(&cluster)?;
    let second = format!(
        " restart {}",
        cluster.agents[cluster.synchronous_standby().await?].name
    );
    let text = printed(
        signal_at(&mut rolling(&cluster, &[]), &second, Signal::SIGINT).await?,
        1,
    )?;
    let mut words = text.split_whitespace().skip_while(|it| *it != "--since");
    let since = words.nth(1).context("no --since")?;
    printed(rolling(&cluster, &["--since", since]).output().await?, 0)?;
    before.ensure_one_more_each(&cluster)?;

    let leader = cluster.leader().await?;
    printed(rolling(&cluster, &["--return"]).output().await?, 0)?;
    let config = cluster.agents[0].get("/config").await?;
    ensure!(cluster.leader().await? == leader && config["synchronous_node_count"].is_null());

    cluster.control_ok(&["pause", "--wait"]).await?;
    let text = printed(rolling(&cluster, &[]).output().await?, 1)?;
    ensure!(text.contains("is paused. Run `primacy resume`. Nothing was changed"));
    cluster.control_ok(&["resume", "--wait"]).await?;

    // No test before the stop reads this file.
    let synchronous = cluster.synchronous_standby().await?;
    let victim = &cluster.agents[3 - leader - synchronous];
    let obstacle = victim.data_dir().join("backup_label");
    cluster.scratch().account().write(&obstacle, "damaged")?;
    let others = || [leader, synchronous].map(|it| cluster.agents[it].postmaster_pid());
    let before = others();
    let text = printed(rolling(&cluster, &["--timeout", "10"]).output().await?, 1)?;
    ensure!(
        text.contains(&format!("Failed: restart for member {}", victim.name)) && others() == before
    );
    std::fs::remove_file(obstacle)?;
    cluster.finish(TestCluster::collect([writer]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_replication_mode() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("synchronous_mode_strict", json!(true))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let rounds: [(Value, &[&str]); 3] = [
        (json!(true), &["--no-switchover"]),
        (json!("quorum"), &[]),
        (json!(false), &[]),
    ];
    for (value, (mode, options)) in (41..).zip(rounds) {
        configure(&cluster, 0, json!({"synchronous_mode": mode})).await?;
        let leader = cluster.leader().await?;
        change_max_connections(&cluster, value, options).await?;
        ensure!((cluster.leader().await? != leader) == options.is_empty());
    }
    cluster.synchronous = false;
    cluster.finish(TestCluster::collect([writer]).await?).await
}
