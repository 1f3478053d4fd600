//! A failover works with parameters, names, and paths that are legal and unusual. The seed decides which ones a cluster has.

use anyhow::{Context, Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, programs};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

/// Sets the first seed.
const SEED: &str = "PRIMACY_TEST_SEED";

const NAMES: [&str; 12] = [
    "PG-Upper",
    "pg 1",
    "pg%1",
    "pg,1",
    "pg'1",
    "pg\"1",
    "pg.1_a-b",
    "café",
    "1",
    "*",
    "pg-node-01.production.database.eu-central-1.compute.internal.example.com",
    "pg-node-02.production.database.eu-central-1.compute.internal.example.com",
];

const DIRECTORIES: [&str; 6] = [
    "with space",
    "quote's",
    "per%cent",
    "café",
    "#hash",
    "semi;colon",
];

/// Parameters that change what a session sees, may do, or prints. None makes a commit less durable or a client read-only.
fn parameters() -> Vec<(&'static str, Value)> {
    vec![
        ("default_transaction_isolation", json!("serializable")),
        ("default_transaction_isolation", json!("repeatable read")),
        ("default_transaction_deferrable", json!("on")),
        ("statement_timeout", json!("3s")),
        ("lock_timeout", json!("100ms")),
        ("idle_session_timeout", json!("1s")),
        ("idle_in_transaction_session_timeout", json!("1s")),
        ("search_path", json!("nowhere")),
        ("datestyle", json!("German, DMY")),
        ("intervalstyle", json!("sql_standard")),
        ("timezone", json!("Asia/Kathmandu")),
        ("bytea_output", json!("escape")),
        ("extra_float_digits", json!(-15)),
        ("standard_conforming_strings", json!("off")),
        ("quote_all_identifiers", json!("on")),
        ("transform_null_equals", json!("on")),
        ("exit_on_error", json!("on")),
        ("row_security", json!("off")),
        ("track_activities", json!("off")),
        ("update_process_title", json!("off")),
        ("synchronous_commit", json!("remote_apply")),
        ("max_standby_streaming_delay", json!(-1)),
        ("hot_standby_feedback", json!("on")),
        ("wal_retrieve_retry_interval", json!("10s")),
        ("wal_sender_timeout", json!(0)),
        ("log_statement", json!("all")),
        ("log_destination", json!("jsonlog")),
        ("jit_above_cost", json!(0)),
        ("enable_seqscan", json!("off")),
        ("enable_indexscan", json!("off")),
        ("ssl", json!("off")),
        ("max_locks_per_transaction", json!(32)),
        ("restart_after_crash", json!("off")),
        ("archive_mode", json!("always")),
        ("client_encoding", json!("latin1")),
        ("shared_preload_libraries", json!("pg_stat_statements")),
    ]
}

async fn failover_works(seed: u64) -> Result<()> {
    let mut dice = StdRng::seed_from_u64(seed);
    let mut drawn = Map::new();
    for (name, value) in parameters().into_iter().sample(&mut dice, 7) {
        drawn.insert(name.to_owned(), value);
    }
    if programs::major_version(&programs::postgresql_bin_dir()?)? >= 19 {
        drawn.remove("standard_conforming_strings");
    }
    let names: Vec<&str> = NAMES.sample(&mut dice, 2).copied().collect();
    let directories: Vec<&str> = DIRECTORIES.sample(&mut dice, 2).copied().collect();
    let mode = [json!(true), json!("quorum")];
    let mode = mode.choose(&mut dice).context("a mode")?;
    let use_unix_socket = dice.random_bool(0.5);
    println!(
        "seed {seed}: {names:?} in {directories:?}, mode {mode}, socket {use_unix_socket}, {drawn:?}"
    );

    let mut cluster = crate::cluster(StoreKind::Embedded)
        .names(&names)
        .directories(&directories)
        .witness()
        .dynamic("synchronous_mode", mode.clone())
        .postgresql("use_unix_socket", use_unix_socket.into())
        .merge_dynamic("postgresql", &json!({ "parameters": drawn }))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let old = cluster.leader().await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == new);
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

async fn draws(seeds: impl Iterator<Item = u64>) -> Result<()> {
    for seed in seeds {
        let result = failover_works(seed).await;
        result.with_context(|| format!("{SEED}={seed}"))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_works_with_unusual_settings() -> Result<()> {
    draws(1..=2).await
}

mod long {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_draws() -> anyhow::Result<()> {
        let seed = std::env::var(super::SEED)
            .ok()
            .and_then(|seed| seed.parse().ok());
        let first = seed.unwrap_or_else(|| rand::random_range(0..1 << 32));
        super::draws(first..first + 25).await
    }
}
