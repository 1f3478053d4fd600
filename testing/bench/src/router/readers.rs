//! What the loss and the lag of replicas cost readers and writers: through HAProxy with the sample, and through the router.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::{join_all, try_join_all};
use primacy_testkit::{
    HaProxy, Router, Signal, StoreKind, TestCluster, processes, sql, wait_until,
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Client;

use super::disturbance::RECOVERY_TIMEOUT;
use super::is_wanted;
use crate::Options;

const LOST_HOST: &str = "a replica's host is lost";
const LAG: &str = "all replicas lag";
const NO_REPLICA: &str = "all replicas are lost";
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which the readers are observed. It includes one of the router's regular comparisons of a database's routines.
const READ_DURATION: Duration = Duration::from_secs(12);
/// Time after a fault of all replicas in which readers could fill the primary. It outlasts the default of `max_lag`.
const FALLBACK_DELAY: Duration = Duration::from_secs(10);

pub(super) async fn measure(options: &Options) -> Result<()> {
    let mut faults = vec![LOST_HOST, LAG, NO_REPLICA];
    faults.retain(|fault| is_wanted(options, fault));
    if !faults.is_empty() {
        println!("| each run | through | result |\n|---|---|---|");
    }
    for fault in faults {
        for uses_router in [true, false].repeat(options.faults) {
            run(options, fault, uses_router).await?;
        }
    }
    Ok(())
}

async fn run(options: &Options, fault: &str, uses_router: bool) -> Result<()> {
    let parameters = json!({"parameters": {"max_connections": 100}});
    let mut cluster = TestCluster::builder(StoreKind::Etcd3, &options.executable)
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let (router, haproxy);
    let (name, write_port, read_port) = if uses_router {
        router = Router::start(&cluster).await?;
        ("router", router.port, router.read_port)
    } else {
        haproxy = HaProxy::start(&cluster).await?;
        (
            "HAProxy with the sample",
            haproxy.primary_port,
            haproxy.replica_port,
        )
    };
    let replicas = cluster.others(cluster.leader().await?);
    let ports = [0, 1].map(|it| cluster.agents[replicas[it]].postgres_port);
    let count = if fault == LOST_HOST { 6 } else { 84 };
    let readers = wait_until("readers on both replicas", RECOVERY_TIMEOUT, async || {
        let mut readers = Vec::new();
        for _ in 0..count {
            let client = sql::connect(read_port, "reader").await?;
            let port = server_port(&client).await?;
            ensure!(ports.contains(&port), "one is on the primary");
            readers.push((port, client));
        }
        ensure!(readers.iter().any(|(port, _)| *port != readers[0].0));
        Ok(readers)
    })
    .await?;
    let result = match fault {
        LOST_HOST => lose_host(&mut cluster, replicas[0], read_port, readers).await?,
        _ => refuse_writers(&mut cluster, &replicas, write_port, fault).await?,
    };
    println!("| {fault} | {name} | {result} |");
    cluster.pass();
    Ok(())
}

async fn server_port(client: &Client) -> Result<u16> {
    let row = client
        .query_typed_one("SELECT inet_server_port()", &[])
        .await?;
    Ok(row.get::<_, i32>(0).try_into()?)
}

/// Freezes a replica while its readers are idle, and describes the longest waits. Each reader comes with the port of its server.
async fn lose_host(
    cluster: &mut TestCluster,
    replica: usize,
    read_port: u16,
    mut readers: Vec<(u16, Client)>,
) -> Result<String> {
    let lost = cluster.agents[replica].postgres_port;
    let mut observe = async || -> Result<[f64; 2]> {
        let reads = readers
            .iter_mut()
            .map(async |(port, client)| (*port == lost, longest_wait(read_port, client).await));
        let waits = timeout(RECOVERY_TIMEOUT, join_all(reads)).await?;
        Ok([true, false].map(|is_lost| {
            let own = waits.iter().filter(|it| it.0 == is_lost).map(|it| it.1);
            own.max().unwrap_or_default().as_secs_f64()
        }))
    };
    let [_, usual] = observe().await?;
    let node = cluster.agents[replica].node();
    for pid in node.agent.iter().chain(&node.server) {
        processes::signal(*pid, Signal::SIGSTOP);
    }
    sleep(READ_INTERVAL).await;
    let [own, others] = observe().await?;
    cluster.agents[replica].kill_node().await?;
    Ok(format!(
        "its readers wait {own:.2} s, the others {others:.3} s ({usual:.3} s without the fault)"
    ))
}

/// Returns the longest time until an answer, including failed attempts and new logins.
async fn longest_wait(port: u16, client: &mut Client) -> Duration {
    let (end, mut longest) = (Instant::now() + READ_DURATION, Duration::ZERO);
    while Instant::now() < end {
        let sent = Instant::now();
        while server_port(client).await.is_err() {
            match sql::connect(port, "reader").await {
                Ok(new) => *client = new,
                Err(_) => sleep(READ_INTERVAL).await,
            }
        }
        longest = longest.max(sent.elapsed());
        sleep(READ_INTERVAL).await;
    }
    longest
}

/// Makes the replicas useless while the readers are idle, and describes how many new writers are then refused.
async fn refuse_writers(
    cluster: &mut TestCluster,
    replicas: &[usize],
    write_port: u16,
    fault: &str,
) -> Result<String> {
    let connect = || (0..10).map(|_| sql::connect(write_port, "writer"));
    let _writers = wait_until("writers", RECOVERY_TIMEOUT, async || {
        try_join_all(connect()).await
    })
    .await?;
    if fault == LAG {
        // Outside maintenance mode, the agents would resume the replay.
        cluster.control_ok(&["pause", "--wait"]).await?;
        for replica in replicas {
            let port = cluster.agents[*replica].postgres_port;
            sql::execute(port, "SELECT pg_wal_replay_pause()").await?;
        }
        // The sample's health check allows a lag of 16 MB.
        sql::execute(
            write_port,
            "CREATE TABLE bulk AS SELECT generate_series(1, 500000)",
        )
        .await?;
    } else {
        for replica in replicas {
            cluster.agents[*replica].kill_node().await?;
        }
    }
    sleep(FALLBACK_DELAY).await;
    let logins = join_all(connect()).await;
    let refused = logins.iter().filter(|it| it.is_err()).count();
    Ok(format!("{refused} of {} writers are refused", logins.len()))
}
