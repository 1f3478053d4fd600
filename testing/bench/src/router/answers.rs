//! What busy clients with explicit transactions learn when the primary's host is lost. Each answer is compared with the rows.

use std::time::{Duration, Instant};

use anyhow::Result;
use primacy_testkit::transactions::{Audit, Transactions};
use primacy_testkit::{Failover, Router, Signal, StoreKind, TestCluster, processes};
use serde_json::{Value, json};

use super::is_wanted;
use crate::{Options, median};

const CLIENTS: usize = 20;
/// Time within each transaction while the cluster recovers from the previous run.
const RESTING_DELAY: Duration = Duration::from_millis(500);
/// The transactions of each client at full speed before the fault.
const RUN_UP: usize = 10;

pub(super) async fn measure(options: &Options) -> Result<()> {
    let rows = [
        ("answers: the defaults", json!({}), json!(true)),
        (
            "answers: lost_transaction",
            json!({"lost_transaction": "error"}),
            json!(true),
        ),
        (
            "answers: commit_outcome, one standby",
            json!({"commit_outcome": true}),
            json!(true),
        ),
        (
            "answers: commit_outcome, quorum",
            json!({"commit_outcome": true}),
            json!("quorum"),
        ),
    ];
    for (index, (name, section, mode)) in rows
        .into_iter()
        .filter(|row| is_wanted(options, row.0))
        .enumerate()
    {
        if index == 0 {
            println!(
                "| host lost, {} times | 40001 | closed before the commit | commits in flight: unknown | committed | rolled back | all write again, s |\n|---|{}",
                options.faults,
                "---:|".repeat(6)
            );
        }
        println!("| {name} | {} |", run(options, section, mode).await?);
    }
    Ok(())
}

async fn run(options: &Options, section: Value, mode: Value) -> Result<String> {
    let mut cluster = TestCluster::builder(StoreKind::Etcd3, &options.executable)
        .with_short_waits()
        .failover(Failover::Fast)
        .dynamic("synchronous_mode", mode)
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": {"max_connections": 100}}),
        )
        .postgresql("remove_data_directory_on_rewind_failure", true.into())
        .start()
        .await?;
    let router = Router::start_with(&cluster, section).await?;
    let mut clients = Transactions::start(router.port, CLIENTS, RESTING_DELAY).await?;
    let mut waits = Vec::new();
    for _ in 0..options.faults {
        let leader = cluster.wait_fast_failover().await?;
        let node = cluster.agents[leader].node();
        clients.set_pause(Duration::ZERO);
        clients.wait_progress(RUN_UP).await?;
        node.agent
            .iter()
            .chain(&node.server)
            .for_each(|pid| processes::signal(*pid, Signal::SIGSTOP));
        let lost = Instant::now();
        clients.wait_progress(2).await?;
        waits.push(lost.elapsed().as_secs_f64());
        clients.set_pause(RESTING_DELAY);
        cluster.agents[leader].kill_node().await?;
        cluster.start_agent(leader)?;
    }
    let Audit {
        retried,
        closed,
        unknown,
        ..
    } = clients.audit().await?;
    let [committed, rolled_back] = ["committed", "rolled_back"]
        .map(|outcome| router.log().matches(&format!(" is {outcome}: ")).count());
    router.pass()?;
    cluster.pass();
    Ok(format!(
        "{retried} | {closed} | {unknown} | {committed} | {rolled_back} | {:.2}",
        median(waits)
    ))
}
