//! Gives a member a history of its own, whose timeline number and WAL positions may equal the cluster's. The member must then rejoin
//! without the row that only this history has.
//!
//! The member's server runs by hand on a private socket meanwhile, so no client commits there, and the checks of the ledger stay strict.
//! With `archive_mode`, each clean stop begins a new WAL file. Both histories then end at the same position.

use std::cell::Cell;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Agent, Signal, TestCluster, processes, programs, sql, wait_until};
use serde_json::json;

use crate::check::HEALING_TIMEOUT;
use crate::contents::passes_health_check;
use crate::{clock, log};

/// No other server writes to this table, so no page from the leader can remove the row.
pub(crate) const CREATE_TABLE: &str = "CREATE TABLE discarded (note text)";
/// Time from a snapshot until the member stops. The leader publishes later WAL positions meanwhile.
const SNAPSHOT_AGE: Duration = Duration::from_secs(6);
/// Time that the operator gives the agent for its own repair, before following the advice to run `reinit`.
const REINIT_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Twin {
    /// The member is promoted by hand. A former leader and its successor then begin a timeline of the same number at the same position.
    Promotion,
    /// The member's data returns to a snapshot, and is started by hand. A former leader then continues its old timeline a second time.
    RevertedDisk,
}

impl Twin {
    /// Returns when the member streams again. Describes the first health check that it has passed with its own row.
    pub(crate) async fn run(
        self,
        cluster: &mut TestCluster,
        member: usize,
    ) -> Result<Option<String>> {
        if self == Twin::RevertedDisk {
            take_snapshot(&cluster.agents[member]).await?;
            tokio::time::sleep(SNAPSHOT_AGE).await;
        }
        let was_leader = cluster.wait_healthy().await? == member;
        cluster.agents[member].sigterm(HEALING_TIMEOUT).await?;
        let leader = cluster.wait_new_leader(member).await?;
        let agent = &cluster.agents[member];
        match self {
            Twin::RevertedDisk => revert(agent).await?,
            Twin::Promotion => {
                let signal = agent.data_dir().join("standby.signal");
                cluster.scratch().account().write(&signal, "")?;
            }
        }
        write_by_hand(cluster, agent).await?;
        if self == Twin::Promotion && was_leader {
            restart(&cluster.agents[leader]).await?;
        }
        log(&format!("{}: the agent starts", agent.name));
        cluster.start_agent(member)?;
        rejoin(cluster, &cluster.agents[member]).await
    }
}

fn snapshot(agent: &Agent) -> PathBuf {
    agent.dir.with_extension("snapshot")
}

/// Copies the data directory while the server is frozen, as a snapshot of its volume does.
async fn take_snapshot(agent: &Agent) -> Result<()> {
    // The agent still runs, so one of its temporary files may vanish during the copy.
    wait_until("a snapshot", HEALING_TIMEOUT, async || {
        let _ = std::fs::remove_dir_all(snapshot(agent));
        let send = |signal| {
            let server = agent.node().server;
            server.iter().for_each(|it| processes::signal(*it, signal));
        };
        // The second signal reaches a process that has just been forked.
        send(Signal::SIGSTOP);
        send(Signal::SIGSTOP);
        let copied = copy(agent.data_dir(), snapshot(agent)).await;
        send(Signal::SIGCONT);
        copied
    })
    .await
}

async fn revert(agent: &Agent) -> Result<()> {
    std::fs::remove_dir_all(agent.data_dir())?;
    copy(snapshot(agent), agent.data_dir()).await?;
    Ok(std::fs::remove_dir_all(snapshot(agent))?)
}

async fn copy(from: PathBuf, to: PathBuf) -> Result<()> {
    run(Command::new("cp"), |it| it.arg("-a").arg(from).arg(to)).await
}

/// Starts the server, promotes it if it is a standby, commits a row, and stops it cleanly.
async fn write_by_hand(cluster: &TestCluster, agent: &Agent) -> Result<()> {
    let (scratch, programs) = (cluster.scratch(), programs::postgresql_bin_dir()?);
    let pg_ctl = async |arguments: &[&str]| {
        run(scratch.command(programs.join("pg_ctl")), |it| {
            it.arg("-D").arg(agent.data_dir());
            it.arg("-l").arg(agent.dir.join("log/by-hand.log"));
            it.args(arguments)
        })
        .await
    };
    // The socket's directory is one that no agent uses.
    let options = format!(
        "-c listen_addresses= -c port={} -c unix_socket_directories={} -c primary_conninfo= -c synchronous_standby_names=",
        agent.postgres_port,
        agent.dir.display()
    );
    let is_standby = agent.data_dir().join("standby.signal").exists();
    pg_ctl(&["start", "-o", &options]).await?;
    if is_standby {
        pg_ctl(&["promote"]).await?;
    }
    run(scratch.command(programs.join("psql")), |it| {
        it.env("PGPASSWORD", sql::SUPERUSER_PASSWORD);
        it.args(["-X", "-U", sql::SUPERUSER, "-h"]).arg(&agent.dir);
        it.args(["-p", &agent.postgres_port.to_string()]);
        it.args(["-c", "INSERT INTO discarded VALUES ('written by hand')"])
    })
    .await?;
    pg_ctl(&["stop"]).await
}

async fn run(
    mut command: Command,
    prepare: impl FnOnce(&mut Command) -> &mut Command,
) -> Result<()> {
    prepare(&mut command).stdin(Stdio::null());
    let program = command.get_program().display().to_string();
    let output = tokio::process::Command::from(command).output().await?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} has failed: {error}");
    Ok(())
}

/// Gives the leader's history a clean stop too.
async fn restart(leader: &Agent) -> Result<()> {
    log(&format!("{}: PostgreSQL restarts", leader.name));
    wait_until("a restart of the leader", HEALING_TIMEOUT, async || {
        let response = leader.send("POST", "/restart", &json!({})).await?;
        ensure!(response.status == 200, "{}", response.body);
        Ok(())
    })
    .await
}

/// Waits until the member streams, and runs `reinit` if its problems advise that for long.
async fn rejoin(cluster: &TestCluster, agent: &Agent) -> Result<Option<String>> {
    let (name, port) = (&agent.name, agent.postgres_port);
    let (served_at, reinit_at) = (Cell::new(None), Cell::new(Instant::now() + REINIT_DELAY));
    wait_until(&format!("{name} to stream"), HEALING_TIMEOUT, async || {
        let count = || sql::text(port, "SELECT count(*)::text FROM discarded");
        if passes_health_check(agent).await
            && count().await? != "0"
            && passes_health_check(agent).await
        {
            served_at.set(served_at.get().or(Some(Instant::now())));
        }
        let status = agent.get("/patroni").await?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        if Instant::now() > reinit_at.get()
            && problems.any(|it| it["member"] == **name && it.to_string().contains("reinit"))
        {
            log(&format!("{name}: the operator runs reinit, as advised"));
            let reinit = ["reinit", SCOPE, name, "--force"];
            cluster.control_ok(&reinit).await?;
            reinit_at.set(Instant::now() + HEALING_TIMEOUT);
        }
        ensure!(status["replication_state"] == "streaming", "{status}");
        Ok(())
    })
    .await?;
    let served = |at| format!("{name} passed a health check at {}", clock(at));
    Ok(served_at.get().map(served))
}
