//! What busy and idle connections see of a switchover, a restart, and a lost host: directly, through HAProxy, and through the router.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use primacy_testkit::{
    HaProxy, Router, Signal, StoreKind, TestCluster, processes, sql, wait_until,
};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{is_wanted, peers};
use crate::Options;

const CONNECTIONS: usize = 20;
/// Time between two transactions of a connection, so that 20 of them commit up to 200 per second.
const THINKING_DELAY: Duration = Duration::from_millis(100);
/// Time between the attempts of a direct client, which stands for the cluster's own outage.
pub(super) const DIRECT_DELAY: Duration = Duration::from_millis(10);
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
const FAULTS: [&str; 3] = ["switchover", "restart", "host lost"];

#[derive(Default)]
pub(super) struct Tally {
    pub(super) failed: u32,
    reconnects: u32,
    /// The longest time that one connection needed for a row, including its failed attempts.
    longest_wait: Duration,
    /// The longest time without a commit on any connection.
    pub(super) outage: Duration,
    /// The time at which each connection sent its last acknowledged row.
    sent: Vec<Option<Instant>>,
    last_commit: Option<Instant>,
}

/// Busy connections that use the same way to the primary.
pub(super) struct Group {
    tally: Arc<Mutex<Tally>>,
    _tasks: JoinSet<()>,
}

impl Group {
    pub(super) fn start(ports: &[u16], delay: Duration) -> Self {
        let tally = Arc::new(Mutex::new(Tally {
            sent: vec![None; ports.len()],
            ..Tally::default()
        }));
        let mut tasks = JoinSet::new();
        for (index, port) in ports.iter().enumerate() {
            let start = delay.mul_f64(index as f64 / ports.len() as f64);
            tasks.spawn(write(*port, index, start, delay, tally.clone()));
        }
        Self {
            tally,
            _tasks: tasks,
        }
    }

    /// Waits until `count` connections have committed a row that they sent after this call.
    pub(super) async fn wait_progress(&self, count: usize) -> Result<()> {
        let since = Some(Instant::now());
        wait_until("commits", RECOVERY_TIMEOUT, async || {
            ensure!(
                self.tally
                    .lock()
                    .sent
                    .iter()
                    .filter(|sent| **sent > since)
                    .count()
                    >= count
            );
            Ok(())
        })
        .await
    }

    pub(super) fn take(&self) -> Tally {
        let mut tally = self.tally.lock();
        let next = Tally {
            sent: tally.sent.clone(),
            last_commit: tally.last_commit,
            ..Tally::default()
        };
        std::mem::replace(&mut tally, next)
    }
}

async fn write(
    port: u16,
    index: usize,
    start: Duration,
    delay: Duration,
    tally: Arc<Mutex<Tally>>,
) {
    sleep(start).await;
    let mut since = Instant::now();
    loop {
        let Ok(client) = sql::connect(port, "busy").await else {
            sleep(delay).await;
            continue;
        };
        tally.lock().reconnects += 1;
        while !client.is_closed() {
            let sent = Instant::now();
            let is_committed = client
                .batch_execute("INSERT INTO written DEFAULT VALUES")
                .await
                .is_ok();
            let now = Instant::now();
            {
                let mut tally = tally.lock();
                if is_committed {
                    tally.longest_wait = tally.longest_wait.max(now - since);
                    tally.outage = tally.outage.max(now - tally.last_commit.unwrap_or(now));
                    (tally.last_commit, tally.sent[index], since) =
                        (Some(now), Some(sent), now + delay);
                } else {
                    tally.failed += 1;
                }
            }
            sleep(delay).await;
        }
    }
}

pub(super) async fn measure(options: &Options) -> Result<()> {
    let faults: Vec<_> = FAULTS
        .into_iter()
        .filter(|fault| is_wanted(options, fault))
        .collect();
    if faults.is_empty() {
        return Ok(());
    }
    println!(
        "| each run | through | failed | reconnects | longest wait, s | outage, s | direct outage, s | idle broken |"
    );
    println!("|---|---|---:|---:|---:|---:|---:|---:|");
    for _ in 0..options.faults {
        run(options, &faults, &[]).await?;
    }
    for _ in 0..options.patroni_runs() {
        run(options, &faults, &[0, 1, 2]).await?;
    }
    Ok(())
}

async fn run(options: &Options, faults: &[&str], patroni: &[usize]) -> Result<()> {
    let parameters = json!({"parameters": {"max_connections": 250}});
    let builder = TestCluster::builder(StoreKind::Etcd3, &options.executable).patroni(patroni);
    let mut cluster = builder
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let haproxy = peers::haproxy(&cluster).await?;
    let router = match patroni {
        [] => Some((
            Router::start(&cluster).await?,
            HaProxy::start(&cluster).await?,
        )),
        _ => None,
    };
    sql::execute(
        cluster.agents[cluster.leader().await?].postgres_port,
        "CREATE TABLE written (at timestamptz DEFAULT now())",
    )
    .await?;
    let members: Vec<u16> = cluster
        .agents
        .iter()
        .map(|agent| agent.postgres_port)
        .collect();
    let direct = Group::start(&members, DIRECT_DELAY);
    let ways = match &router {
        Some((router, sample)) => vec![
            ("Primacy, router", router.port),
            ("Primacy, HAProxy with the sample", sample.primary_port),
            ("Primacy, HAProxy", haproxy.port),
        ],
        None => vec![("Patroni, HAProxy", haproxy.port)],
    };
    let groups = Vec::from_iter(
        ways.iter()
            .map(|&(_, port)| Group::start(&[port; CONNECTIONS], THINKING_DELAY)),
    );
    let all_write =
        async || try_join_all(groups.iter().map(|group| group.wait_progress(CONNECTIONS))).await;
    for fault in faults {
        let leader = cluster.wait_healthy().await?;
        // Release 0.7.0 fails over fast only after the leader's first `ttl`. HAProxy needs time to mark a demoted member as down.
        let settled = Instant::now()
            + if *fault == "host lost" {
                cluster.timing.ttl + Duration::from_secs(1)
            } else {
                Duration::from_secs(3)
            };
        all_write().await?;
        let mut idle = Vec::new();
        for &(_, port) in &ways {
            idle.push(try_join_all((0..CONNECTIONS).map(|_| sql::connect(port, "idle"))).await?);
        }
        sleep_until(settled).await;
        groups
            .iter()
            .chain([&direct])
            .for_each(|group| drop(group.take()));
        let agent = &cluster.agents[leader];
        match *fault {
            "switchover" => drop(
                agent
                    .send("POST", "/switchover", &json!({"leader": agent.name}))
                    .await?,
            ),
            "restart" => drop(agent.send("POST", "/restart", &json!({})).await?),
            _ => {
                let node = agent.node();
                node.agent
                    .iter()
                    .chain(&node.server)
                    .for_each(|pid| processes::signal(*pid, Signal::SIGSTOP));
            }
        }
        direct.wait_progress(1).await?;
        all_write().await?;
        let own = direct.take().outage.as_secs_f64();
        for (((name, _), group), idle) in ways.iter().zip(&groups).zip(idle) {
            let Tally {
                failed,
                reconnects,
                longest_wait,
                outage,
                ..
            } = group.take();
            let mut broken = 0;
            for client in idle {
                broken += usize::from(!matches!(
                    timeout(RECOVERY_TIMEOUT, client.batch_execute("SELECT 1")).await,
                    Ok(Ok(()))
                ));
            }
            let (wait, outage) = (longest_wait.as_secs_f64(), outage.as_secs_f64());
            println!(
                "| {fault} | {name} | {failed} | {reconnects} | {wait:.2} | {outage:.2} | {own:.2} | {broken} |"
            );
        }
        if *fault == "host lost" {
            cluster.agents[leader].kill_node().await?;
        }
    }
    cluster.pass();
    Ok(())
}
