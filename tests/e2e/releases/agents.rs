//! Upgrades a cluster of a released commit as `docs/operate/upgrade.md` says, and compares what both releases answer.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::cluster::Timing;
use primacy_testkit::programs::{self, CommandLine};
use primacy_testkit::{Agent, ClusterBuilder, StoreKind, TestCluster, wait_until};
use serde_json::{Value, json};

use super::answers::Answers;
use crate::EXECUTABLE;

const VERSION: &str = env!("CARGO_PKG_VERSION");

const DEFAULT_TIMING: Timing = Timing {
    ttl: Duration::from_secs(30),
    loop_wait: Duration::from_secs(10),
    retry_timeout: Duration::from_secs(10),
};

/// Maximum time for a command or for an agent's shutdown, on a busy machine.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// The release that cannot rejoin an embedded store after its upgrade.
const WITHOUT_STORE_FEATURES: &str = "7f16206";

/// The releases whose agents would ignore the record of a major upgrade.
const WITHOUT_MAJOR_UPGRADES: [&str; 2] = ["7f16206", "9160533d"];

/// Answers of a release that were wrong: its commit, and the beginning of the answer.
pub(super) const CORRECTED: &[(&str, &str)] = &[
    // Kubernetes takes precedence over the embedded store, and was not supported.
    (
        "7f16206",
        "--validate-config with kubernetes: exit status: 1",
    ),
    // The route and the metric describe `failsafe_mode: true` only.
    ("9160533d", "GET /failsafe "),
    ("9160533d", "metric patroni_failsafe_member{name,scope} = 1"),
    // A leftover section of another store is no error.
    ("9160533d", "--validate-config with zookeeper"),
    ("9160533d", "--validate-config with kubernetes"),
];

pub(super) async fn on_etcd3(commit: &str) -> Result<()> {
    let builder = TestCluster::builder(StoreKind::Etcd3, EXECUTABLE);
    upgrade(commit, builder.dynamic("synchronous_mode", json!(false))).await
}

pub(super) async fn on_embedded(commit: &str) -> Result<()> {
    let builder = TestCluster::builder(StoreKind::Embedded, EXECUTABLE);
    upgrade(commit, builder.members(2).witness()).await
}

async fn upgrade(commit: &str, builder: ClusterBuilder) -> Result<()> {
    let mut cluster = builder
        .dynamic("ttl", json!(DEFAULT_TIMING.ttl.as_secs()))
        .dynamic("loop_wait", json!(DEFAULT_TIMING.loop_wait.as_secs()))
        .dynamic(
            "retry_timeout",
            json!(DEFAULT_TIMING.retry_timeout.as_secs()),
        )
        .prepare()
        .await?;
    cluster.timing = DEFAULT_TIMING;
    let old = unpack(&cluster, commit)?;
    let new = cluster.executable.clone();

    // `--validate-config` refuses ports that are in use, so it runs first.
    let old_validation = Answers::of_validation(&cluster, &old).await?;
    let mut lost = old_validation.lost_in(&Answers::of_validation(&cluster, &new).await?, commit);

    let first = start(&mut cluster, &old).await?;
    let mut writers = cluster.direct_writers();
    let writer = cluster.writer().await?;
    // Both releases are then compared in a cluster that has a history.
    let primary = switch_over(&cluster, &old, first).await?;
    let old_answers = Answers::of_cluster(&cluster).await?;
    let old_commands = Answers::of_commands(&cluster, &old).await?;
    let old_losses = Answers::of_losses(&mut cluster, &old).await?;

    for (number, replica) in cluster.others(primary).into_iter().enumerate() {
        upgrade_member(&mut cluster, replica, number == 0).await?;
        ensure!(cluster.wait_healthy().await? == primary, "the leader moved");
        writer.wait_progress(cluster.timing.failover()).await?;
    }
    if WITHOUT_MAJOR_UPGRADES.contains(&commit) {
        let refusal = control(&cluster, &new, "upgrade --to 18 --force").await?;
        let text = String::from_utf8_lossy(&refusal.stderr);
        ensure!(
            refusal.status.code() == Some(3) && text.contains("another release"),
            "{refusal:?}"
        );
    }
    switch_over(&cluster, &old, primary).await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    upgrade_member(&mut cluster, primary, false).await?;
    if cluster.witness.is_some() {
        upgrade_witness(&mut cluster).await?;
    }
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    // Members publish some values a pass later.
    let what = format!("the answers of {commit}");
    let same = wait_until(&what, 3 * cluster.timing.loop_wait, async || {
        let lost = old_answers.lost_in(&Answers::of_cluster(&cluster).await?, commit);
        ensure!(lost.is_empty(), "\n{}", lost.join("\n"));
        Ok(())
    });
    lost.extend(same.await.err().map(|error| format!("{error:#}")));
    for (program, label) in [(&new, "new"), (&old, "old")] {
        let commands = Answers::of_commands(&cluster, program).await?;
        let of_program = old_commands.lost_in(&commands, commit).into_iter();
        lost.extend(of_program.map(|answer| format!("{label} executable: {answer}")));
    }

    lost.extend(old_losses.lost_in(&Answers::of_losses(&mut cluster, &new).await?, commit));

    if cluster.witness.is_some() && commit == WITHOUT_STORE_FEATURES {
        return_old_witness(&mut cluster, &old).await?;
    }

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await?;
    ensure!(
        lost.is_empty(),
        "answers of {commit} that have changed:\n{}",
        lost.join("\n")
    );
    Ok(())
}

/// Copies the executable of a released commit to where the members can run it. Returns its path.
pub(super) fn unpack(cluster: &TestCluster, commit: &str) -> Result<PathBuf> {
    let executable = cluster.scratch().path().join("primacy");
    std::fs::copy(programs::installed_by("release.sh", commit)?, &executable)?;
    Ok(executable)
}

/// Starts a prepared cluster with the executable `old`, and returns its leader.
pub(super) async fn start(cluster: &mut TestCluster, old: &Path) -> Result<usize> {
    for agent in &mut cluster.agents {
        agent.run_by(&CommandLine::new(&install(agent, old)?, &["agent"]));
    }
    if let Some(witness) = &mut cluster.witness {
        witness.run_by(&CommandLine::new(&install(witness, old)?, &["witness"]));
    }
    cluster.start_all()?;
    let first = cluster.wait_healthy().await?;
    cluster.create_ledger(first).await?;
    Ok(first)
}

/// Replaces the executable of a host as a package does, while the old one may run. Returns its path.
pub(super) fn install(host: &Agent, executable: &Path) -> Result<PathBuf> {
    let (unpacked, installed) = (host.dir.join("primacy.new"), host.dir.join("primacy"));
    std::fs::hard_link(executable, &unpacked)?;
    std::fs::rename(unpacked, &installed)?;
    Ok(installed)
}

/// Restarts the agent with the new executable. If `keeps_server`, kills the old agent, and the new one takes over the running server.
pub(super) async fn upgrade_member(
    cluster: &mut TestCluster,
    member: usize,
    keeps_server: bool,
) -> Result<()> {
    let agent = &mut cluster.agents[member];
    let postmaster = agent.postmaster_pid();
    install(agent, &cluster.executable)?;
    if keeps_server {
        agent.sigkill().await?;
    } else {
        let status = agent.sigterm(TEST_TIMEOUT).await?;
        ensure!(status.success(), "{} ended with {status}", agent.name);
    }
    cluster.start_agent(member)?;
    let agent = &cluster.agents[member];
    let what = format!("{} to stream with the new release", agent.name);
    wait_until(&what, cluster.timing.recovery(), async || {
        let row = row(cluster, &["list", "-e", "-f", "json"], &agent.name).await?;
        ensure!(
            row["Release"] == VERSION && row["State"] == "streaming",
            "{row}"
        );
        Ok(())
    })
    .await?;
    ensure!(
        !keeps_server || agent.postmaster_pid() == postmaster,
        "PostgreSQL on {} was restarted",
        agent.name
    );
    Ok(())
}

async fn upgrade_witness(cluster: &mut TestCluster) -> Result<()> {
    let address = cluster.store.hosts().pop().context("no witness")?;
    let status = ["store", "status", "-f", "json"];
    let before = row(cluster, &status, &address).await?;
    ensure!(before["Release"].is_string() && before["Release"] != VERSION);
    let new = cluster.executable.clone();
    install(cluster.witness()?, &new)?;
    cluster.witness()?.sigterm(TEST_TIMEOUT).await?;
    cluster.start_witness()?;
    wait_until("the new witness to vote", TEST_TIMEOUT, async || {
        let row = row(cluster, &status, &address).await?;
        let votes = row["State"] == "follower" || row["State"] == "leader";
        ensure!(row["Release"] == VERSION && votes, "{row}");
        Ok(())
    })
    .await
}

/// Goes back on one host, and moves its file away as the old release advises. The others must name the remedy.
async fn return_old_witness(cluster: &mut TestCluster, old: &Path) -> Result<()> {
    let witness = cluster.witness()?;
    install(witness, old)?;
    witness.sigterm(TEST_TIMEOUT).await?;
    std::fs::remove_dir_all(witness.dir.join("raft"))?;
    cluster.start_witness()?;
    wait_until("the advice to upgrade", TEST_TIMEOUT, async || {
        for command in [&["list"][..], &["store", "status"]] {
            let output = cluster.control(command).await?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(
                text.contains("runs an older release than the store needs"),
                "{text}"
            );
        }
        Ok(())
    })
    .await
}

/// Returns a member's row in the JSON output of a command of the new release.
async fn row(cluster: &TestCluster, arguments: &[&str], member: &str) -> Result<Value> {
    let rows: Vec<Value> = serde_json::from_str(&cluster.control_ok(arguments).await?)?;
    let row = rows.into_iter().find(|row| row["Member"] == member);
    row.with_context(|| format!("`{}` lacks {member}", arguments.join(" ")))
}

/// Moves the primary with the command of `program`, and returns the new one.
pub(super) async fn switch_over(
    cluster: &TestCluster,
    program: &Path,
    primary: usize,
) -> Result<usize> {
    let output = control(cluster, program, "switchover --force").await?;
    let moved = cluster.wait_new_leader(primary).await;
    moved.with_context(|| format!("{output:?}"))?;
    cluster.wait_healthy().await
}

/// Runs an operator's command with the configuration of the first member.
pub(super) async fn control(cluster: &TestCluster, program: &Path, line: &str) -> Result<Output> {
    let mut command = cluster.scratch().command(program);
    command.arg("-c").arg(&cluster.agents[0].config);
    command.args(line.split(' '));
    // The changelog gives this step for scripts that depend on the former exit codes.
    command.env("PATRONI_CTL_STRICT_EXIT_CODES", "false");
    output(command).await
}

pub(super) async fn output(command: Command) -> Result<Output> {
    let what = format!("{:?} did not end", command.get_args());
    let mut command = tokio::process::Command::from(command);
    let running = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let ended = tokio::time::timeout(TEST_TIMEOUT, running).await;
    Ok(ended.context(what)??)
}
