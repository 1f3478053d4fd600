//! A session moves only with its data: its own commits, its unlogged rows, and a replica that is current.

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Router, Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::{Value, json};

use super::operation::primacy;
use super::topology::wait_metric;
use super::wire::{Wire, change, expect};
use super::{RowWriter, SOON, crash, restart, signal, start_alone, wait_true};

const LOST: &str = "!its last commits may be missing";
const EMPTIED: &str = "!unlogged tables whose rows";
const KEEP_SESSIONS: [&str; 4] = ["switchover", SCOPE, "--force", "--keep-sessions"];

/// Starts three members and a router. Also returns the leader, and its port.
async fn start(mode: Value) -> Result<(TestCluster, Router, usize, u16)> {
    let cluster = crate::cluster(StoreKind::Etcd3)
        .dynamic("synchronous_mode", mode)
        .dynamic("drain_timeout", 2.into())
        .start()
        .await?;
    let leader = cluster.wait_healthy().await?;
    let direct = cluster.agents[leader].postgres_port;
    let schema = "CREATE TABLE t (); CREATE USER hasty SUPERUSER PASSWORD 'super secret';
        ALTER ROLE hasty SET synchronous_commit = local";
    sql::execute(direct, schema).await?;
    let router = Router::start(&cluster).await?;
    wait_metric(&router, "member_postgresql_up", 3.0).await?;
    Ok((cluster, router, leader, direct))
}

async fn writer(router: &Router) -> Result<Wire> {
    let mut session = Wire::connect(router.port).await?;
    session.check("INSERT INTO t SELECT", "").await?;
    Ok(session)
}

/// Waits until the router has read the primary's position, and both standbys have replayed that far.
async fn wait_replicated(direct: u16) -> Result<()> {
    for _ in 0..2 {
        let now = sql::text(direct, "SELECT now()::text").await?;
        wait_true(direct, &format!("true FROM pg_stat_activity WHERE application_name = 'primacy router' AND query LIKE '%insert_lsn%' AND query_start > '{now}'")).await?;
    }
    let replayed = "count(*) = 2 FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_lsn()";
    wait_true(direct, replayed).await
}

/// Keeps all further WAL from the standbys whose walsenders meet a condition. They cannot connect again either.
async fn withhold_wal(direct: u16, condition: &str) -> Result<()> {
    let senders = format!("backend_type = 'walsender' AND {condition}");
    signal(direct, &senders, Signal::SIGSTOP).await?;
    let lock_out = "SET synchronous_commit = local; ALTER ROLE replicator NOLOGIN";
    sql::execute(direct, lock_out).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_asynchronous_failover_closes_only_the_sessions_that_may_have_lost_commits() -> Result<()>
{
    let (mut cluster, router, leader, direct) = start(false.into()).await?;
    let (mut early, mut unused) = (writer(&router).await?, Wire::connect(router.port).await?);
    let mut chained = writer(&router).await?;
    wait_replicated(direct).await?;
    withhold_wal(direct, "true").await?;
    let mut late = writer(&router).await?;
    let chain = "BEGIN; INSERT INTO t SELECT; COMMIT AND CHAIN";
    chained.check(chain, "").await?;

    wait_metric(&router, "unmovable_sessions{reason=\"lost_commits\"", 2.0).await?;
    let (has_switched, text) = primacy(&cluster, &KEEP_SESSIONS).await?;
    ensure!(!has_switched && text.contains("lost_commits"), "{text}");

    cluster.agents[leader].kill_node().await?;
    cluster.wait_new_leader(leader).await?;
    late.check("SELECT count(*) FROM t", LOST).await?;
    early.check("SELECT count(*) FROM t", "2").await?;
    unused.check("SELECT count(*) FROM t", "2").await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

async fn only_commits_that_waited_survive(mode: Value) -> Result<()> {
    let (mut cluster, router, leader, direct) = start(mode).await?;
    let mut waiting = writer(&router).await?;
    let mut by_role = Wire::connect_as(router.port, "hasty", "postgres").await?;
    let (mut by_set, mut by_local) = (writer(&router).await?, writer(&router).await?);
    change(&router, &mut by_set, &["QSET synchronous_commit = off|"]).await?;
    wait_replicated(direct).await?;
    withhold_wal(direct, "true").await?;
    by_role.check("INSERT INTO t SELECT", "").await?;
    by_set.check("INSERT INTO t SELECT", "").await?;
    let brief = "BEGIN; SET LOCAL synchronous_commit = local; INSERT INTO t SELECT; COMMIT";
    by_local.check(brief, "").await?;
    // No WAL position covers this transaction, as with the last commits of any busy session.
    waiting.check("SELECT count(*) FROM t", "6").await?;

    cluster.agents[leader].kill_node().await?;
    cluster.wait_new_leader(leader).await?;
    for mut session in [by_role, by_set, by_local] {
        session.check("SELECT count(*) FROM t", LOST).await?;
    }
    waiting.check("SELECT count(*) FROM t", "3").await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_synchronous_failover_closes_the_sessions_that_did_not_wait() -> Result<()> {
    only_commits_that_waited_survive(true.into()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_failover_closes_the_sessions_that_did_not_wait() -> Result<()> {
    only_commits_that_waited_survive("quorum".into()).await
}

/// The candidate is one of the quorum, but the other standby has confirmed the commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forced_failover_closes_the_sessions_whose_commits_it_discards() -> Result<()> {
    let (mut cluster, router, leader, direct) = start("quorum".into()).await?;
    let [ahead, behind] = [0, 1].map(|index| cluster.others(leader)[index]);
    let candidate = cluster.agents[behind].name.clone();
    let mut early = writer(&router).await?;
    wait_replicated(direct).await?;
    withhold_wal(direct, &format!("application_name = '{candidate}'")).await?;
    let mut late = writer(&router).await?;

    cluster.agents[ahead].kill_node().await?;
    cluster.agents[leader].kill_node().await?;
    let forced = ["failover", SCOPE, "--candidate", &candidate, "--force"];
    let text = primacy(&cluster, &forced).await?.1;
    ensure!(cluster.wait_new_leader(leader).await? == behind, "{text}");
    late.check("SELECT count(*) FROM t", LOST).await?;
    early.check("SELECT count(*) FROM t", "1").await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

/// The primary that the router finds has recovered far beyond the position of the lost commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_router_that_has_missed_a_failover_closes_its_sessions() -> Result<()> {
    let (mut cluster, router, first, direct) = start(false.into()).await?;
    wait_replicated(direct).await?;
    withhold_wal(direct, "true").await?;
    let mut session = writer(&router).await?;
    wait_metric(&router, "unmovable_sessions{reason=\"lost_commits\"", 1.0).await?;

    router.signal(Signal::SIGSTOP);
    cluster.agents[first].kill_node().await?;
    let second = cluster.wait_new_leader(first).await?;
    let port = cluster.agents[second].postgres_port;
    sql::execute(port, "CREATE TABLE more AS SELECT generate_series(1, 9999)").await?;
    let replayed = "true FROM pg_stat_replication WHERE replay_lsn = pg_current_wal_lsn()";
    wait_true(port, replayed).await?;
    cluster.agents[second].kill_node().await?;
    cluster.wait_new_leader(second).await?;
    router.signal(Signal::SIGCONT);
    let ended = session.read(b'Z').await?;
    expect("the idle session", &ended, LOST)?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_closes_only_the_sessions_beside_unlogged_rows() -> Result<()> {
    let (cluster, router, leader, direct) = start(false.into()).await?;
    let mut jobs = Vec::new();
    for database in ["filled", "emptied"] {
        sql::execute(direct, &format!("CREATE DATABASE {database}")).await?;
        let mut job = Wire::connect_as(router.port, sql::SUPERUSER, database).await?;
        job.check("SELECT 1", "1").await?;
        // The router does not see this statement.
        let owner = sql::connect_to(direct, database, "owner").await?;
        owner
            .batch_execute("CREATE UNLOGGED TABLE staging (id serial)")
            .await?;
        job.check("INSERT INTO staging DEFAULT VALUES", "").await?;
        jobs.push(job);
    }
    jobs[1].check("TRUNCATE staging", "").await?;

    let text = primacy(&cluster, &["sessions"]).await?.1;
    ensure!(text.matches("public.staging").count() == 1, "{text}");
    let (has_switched, text) = primacy(&cluster, &KEEP_SESSIONS).await?;
    ensure!(!has_switched && text.contains("unlogged_table"), "{text}");

    // These sessions commit until the hold begins, and no standby confirms their commits.
    let mut writers = Vec::new();
    for name in ["a", "b", "c", "d"] {
        writers.push(RowWriter::start(router.port, name).await?);
    }
    let candidate = &cluster.agents[cluster.others(leader)[0]].name;
    let switchover = ["switchover", SCOPE, "--candidate", candidate, "--force"];
    cluster.control_ok(&switchover).await?;
    jobs[0]
        .check("SELECT count(*) FROM staging", EMPTIED)
        .await?;
    jobs[1].check("SELECT count(*) FROM staging", "0").await?;
    for writer in writers {
        let written = writer.finish().await?;
        written.verify_undisturbed(router.port).await?;
    }
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlogged_rows_survive_a_restart_and_a_crash_closes_their_session() -> Result<()> {
    let schema = "CREATE UNLOGGED TABLE t ()";
    let (cluster, router, direct) = start_alone(schema, json!({})).await?;
    let mut job = writer(&router).await?;
    restart(&cluster).await?;
    job.check("SELECT count(*) FROM t", "1").await?;

    // The router's last survey finds no rows.
    job.check("TRUNCATE t", "").await?;
    let text = primacy(&cluster, &["sessions"]).await?.1;
    ensure!(!text.contains("unlogged"), "{text}");
    job.check("INSERT INTO t SELECT", "").await?;
    let clients = "backend_type = 'client backend' AND application_name = ''";
    let recovery = crash(&router, direct, clients).await?;
    processes::signal(recovery, Signal::SIGCONT);
    job.check("SELECT count(*) FROM t", EMPTIED).await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_on_a_lagging_replica_is_closed_unless_it_has_one_snapshot() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).members(2).steady();
    let cluster = builder.start().await?;
    let replica = cluster.agents[1 - cluster.wait_healthy().await?].postgres_port;
    let router = Router::start_with(&cluster, json!({"max_lag": 2})).await?;
    sql::execute(router.port, "CREATE TABLE t ()").await?;
    wait_true(replica, "count(*) = 0 FROM t").await?;
    let on_replica = async |begin: &str| {
        wait_until("a session on the replica", SOON, async || {
            let mut session = Wire::connect(router.read_port).await?;
            let request = format!("{begin}; SELECT pg_is_in_recovery()");
            session.check(&request, "t").await.map(|()| session)
        })
        .await
    };
    // The dump is older, so the router has judged it when it closes the reader.
    let mut dump = on_replica("BEGIN ISOLATION LEVEL REPEATABLE READ").await?;
    let mut reader = on_replica("BEGIN").await?;

    // Outside a pause, the agent would resume the replay.
    cluster.control_ok(&["pause", "--wait"]).await?;
    sql::execute(replica, "SELECT pg_wal_replay_pause()").await?;
    sql::execute(router.port, "INSERT INTO t SELECT").await?;
    wait_metric(&router, "closed_sessions_total{reason=\"replica_lag\"", 1.0).await?;
    reader.check("TABLE t", "!router.max_lag").await?;
    dump.check("SELECT count(*) FROM t", "0").await?;
    dump.check("COMMIT", "").await?;
    dump.check("SELECT count(*) FROM t", "1").await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}
