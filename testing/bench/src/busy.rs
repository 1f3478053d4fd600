//! A busy cluster: pgbench follows the primary, which has many dirty buffers and much WAL since its last checkpoint.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{TestCluster, programs, sql, wait_until};
use serde_json::{Value, json};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Maximum time for work that depends on the amount of WAL.
pub(crate) const WORK_TIMEOUT: Duration = Duration::from_secs(600);

/// Time between two checks whether a server has become a primary.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Changes a row in each page of the accounts. As under pgbench, each page becomes dirty and is written to the WAL in full.
const TOUCH_PAGES: &str = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid % 60 = 0";

/// Writes about 50 MB of WAL in small heap and index records, as pgbench does, without growing the database.
const FILL: &str = "TRUNCATE filler; INSERT INTO filler SELECT generate_series(1, 400000)";

/// Writes about 12 MB of WAL, which is more than a socket buffer holds.
const BURST: &str = "SET synchronous_commit = local; SELECT pg_logical_emit_message(true, 'burst', repeat('x', 12000000))";

const WAL_MEGABYTES: &str =
    "SELECT round((pg_current_wal_lsn() - redo_lsn) / 1e6)::text FROM pg_control_checkpoint()";

/// Returns the section `postgresql` of the dynamic configuration. No checkpoint starts by itself.
pub(crate) fn settings() -> Value {
    json!({"parameters": {"max_wal_size": "6GB", "checkpoint_timeout": "1h"}})
}

pub(crate) async fn initialize(cluster: &TestCluster, scale: u32) -> Result<()> {
    let leader = cluster.leader().await?;
    let mut pgbench = pgbench(cluster, leader)?;
    // The server generates the rows, and nothing is vacuumed.
    pgbench.args(["--initialize", "--init-steps=dtGp", "--scale"]);
    let status = pgbench.arg(scale.to_string()).status().await?;
    ensure!(status.success(), "pgbench --initialize ended with {status}");
    let table = "CREATE TABLE filler (id int PRIMARY KEY) WITH (autovacuum_enabled = off)";
    sql::execute(cluster.agents[leader].postgres_port, table).await
}

/// Makes a checkpoint, writes this much WAL, and waits until the standbys have replayed it.
pub(crate) async fn build_wal(cluster: &TestCluster, megabytes: u32) -> Result<()> {
    let leader = cluster.leader().await?;
    let port = cluster.agents[leader].postgres_port;
    let client = sql::connect(port, "filler").await?;
    let work = async {
        for statement in ["SET synchronous_commit = local", "CHECKPOINT", TOUCH_PAGES] {
            client.batch_execute(statement).await?;
        }
        while wal_megabytes(cluster).await? < f64::from(megabytes) {
            client.batch_execute(FILL).await?;
        }
        anyhow::Ok(())
    };
    timeout(WORK_TIMEOUT, work).await??;
    wait_replayed(cluster).await
}

pub(crate) async fn wait_replayed(cluster: &TestCluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let port = cluster.agents[leader].postgres_port;
    let end = sql::text(port, "SELECT pg_current_wal_lsn()::text").await?;
    let query = format!("SELECT (pg_last_wal_replay_lsn() >= '{end}')::text");
    for standby in cluster.others(leader) {
        let client = sql::connect(cluster.agents[standby].postgres_port, "replay").await?;
        wait_until("the standbys to replay the WAL", WORK_TIMEOUT, async || {
            let row = client.query_one(&query, &[]).await?;
            ensure!(row.try_get::<_, &str>(0)? == "true", "a standby is behind");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Returns the primary's WAL since its last checkpoint.
pub(crate) async fn wal_megabytes(cluster: &TestCluster) -> Result<f64> {
    let port = cluster.agents[cluster.leader().await?].postgres_port;
    Ok(sql::text(port, WAL_MEGABYTES).await?.parse()?)
}

/// Writes as much WAL at once as the full pages after a checkpoint would.
pub(crate) async fn burst(port: u16) -> Result<()> {
    sql::execute(port, BURST).await
}

/// Runs pgbench with 200 transactions per second on each server while it is a primary, until the result is dropped.
pub(crate) fn load(cluster: &TestCluster) -> Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for (member, agent) in cluster.agents.iter().enumerate() {
        let (mut pgbench, port) = (pgbench(cluster, member)?, agent.postgres_port);
        pgbench.args(["--no-vacuum", "--client=4", "--rate=200", "--time=3600"]);
        tasks.spawn(async move {
            loop {
                if wait_primary(port).await.is_ok() {
                    // pgbench ends when its server does.
                    let _ = pgbench.status().await;
                }
                sleep(POLL_INTERVAL).await;
            }
        });
    }
    Ok(tasks)
}

async fn wait_primary(port: u16) -> Result<()> {
    let client = sql::connect(port, "load").await?;
    let query = "SELECT pg_is_in_recovery()";
    while client.query_one(query, &[]).await?.try_get(0)? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

pub(crate) fn pgbench(cluster: &TestCluster, member: usize) -> Result<Command> {
    let agent = &cluster.agents[member];
    let program = programs::postgresql_bin_dir()?.join("pgbench");
    let mut command = Command::from(cluster.scratch().command(program));
    command
        .env("PGHOST", agent.address().to_string())
        .env("PGPORT", agent.postgres_port.to_string())
        .env("PGDATABASE", "postgres")
        .env("PGUSER", sql::SUPERUSER)
        .env("PGPASSWORD", sql::SUPERUSER_PASSWORD)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true);
    Ok(command)
}
