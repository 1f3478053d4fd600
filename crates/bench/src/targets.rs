//! The distribution of the write outage after each fault. Every member has a host with a part of the store, and a client that tries
//! to write there all the time.

use std::fmt::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::{StreamExt, TryStreamExt, stream};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    HaProxy, Implementation, Signal, StoreKind, Target, TestCluster, Writer, processes, sql,
};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::{Options, median};

/// As short as both implementations allow with etcd.
const TTL: Duration = Duration::from_secs(20);

/// Duration of a fault of the store.
const STORE_FAULT: Duration = Duration::from_secs(40);

/// Time until a client tries a standby again.
const RETRY_DELAY: Duration = Duration::from_millis(15);

/// `RestartSec` of the packaged service.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// Clusters that exist at the same time. They mostly wait.
const CLUSTERS: usize = 4;

/// Held from a fault until the recovery, so that clusters do not compete for the cores meanwhile.
static TURN: Mutex<()> = Mutex::const_new(());

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// In turns, the primary's host is isolated, loses its power, and is frozen.
    HostLost,
    StandbyLost,
    /// The first commit after some seconds begins when the synchronous standby is lost.
    IdleStandbyLost,
    /// Each packet to and from the store takes 500 ms.
    StoreSlow,
    StoreDown,
    PostgresKilled,
    Switchover,
    AgentRestarted,
    Interruption,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Quorum,
    Embedded,
    /// The store runs on hosts of its own.
    StoreApart,
    /// Each request to the store takes 500 ms longer.
    DistantStore,
    /// No standby can take the place of the synchronous one.
    TwoMembers,
    /// The clients connect through HAProxy, with the sample configuration.
    Proxy,
}

type Case = (&'static str, Fault, &'static [Variant]);

#[rustfmt::skip]
const CASES: &[Case] = &[
    ("host lost, etcd elsewhere", Fault::HostLost, &[Variant::StoreApart]),
    ("host lost, etcd elsewhere, quorum mode", Fault::HostLost, &[Variant::StoreApart, Variant::Quorum]),
    ("host lost with a member of etcd", Fault::HostLost, &[]),
    ("host lost with a member of etcd, quorum mode", Fault::HostLost, &[Variant::Quorum]),
    ("host lost, embedded store", Fault::HostLost, &[Variant::Embedded]),
    ("host lost, store slower by 500 ms", Fault::HostLost, &[Variant::DistantStore]),
    ("synchronous standby lost, etcd elsewhere", Fault::StandbyLost, &[Variant::StoreApart]),
    ("only standby lost, etcd elsewhere", Fault::StandbyLost, &[Variant::StoreApart, Variant::TwoMembers]),
    ("only standby of an idle primary lost, etcd elsewhere", Fault::IdleStandbyLost, &[Variant::StoreApart, Variant::TwoMembers]),
    ("synchronous standby lost with a member of etcd", Fault::StandbyLost, &[]),
    ("PostgreSQL killed", Fault::PostgresKilled, &[]),
    ("switchover", Fault::Switchover, &[]),
    ("agent killed and restarted", Fault::AgentRestarted, &[]),
    ("agent killed and restarted, behind HAProxy", Fault::AgentRestarted, &[Variant::Proxy]),
    ("network interrupted for 0.7 s", Fault::Interruption, &[]),
    ("store delayed by 500 ms per packet", Fault::StoreSlow, &[]),
    ("store down for 40 s", Fault::StoreDown, &[]),
];

/// Returns a table.
pub(crate) async fn measure(options: &Options) -> Result<String> {
    let cases = || {
        CASES
            .iter()
            .filter(|(name, ..)| name.contains(&options.only))
    };
    let all = async |implementation| -> Result<Vec<Vec<f64>>> {
        // Outages of tenths of a second are work, which even idle clusters would prolong.
        let is_work = |case: &Case| matches!(case.1, Fault::PostgresKilled | Fault::Switchover);
        let mut results = Vec::new();
        for group in Vec::from_iter(cases()).chunk_by(|a, b| !is_work(a) && !is_work(b)) {
            let runs = stream::iter(group).map(|case| async move {
                let outages = outages(case, implementation, options).await;
                outages.with_context(|| format!("{}, {implementation:?}", case.0))
            });
            results.extend(runs.buffered(CLUSTERS).try_collect::<Vec<_>>().await?);
        }
        Ok(results)
    };
    let (primacy, patroni) = (
        all(Implementation::Primacy).await?,
        all(Implementation::Patroni).await?,
    );
    let mut table = "| write outage, s | runs | best | median | worst | Patroni, median |\n|---|---:|---:|---:|---:|---:|\n".to_owned();
    for (((name, ..), mut ours), theirs) in cases().zip(primacy).zip(patroni) {
        ours.sort_by(f64::total_cmp);
        let (runs, best, worst) = (ours.len(), ours[0], ours[ours.len() - 1]);
        let theirs = match theirs.is_empty() {
            true => String::new(),
            false => format!("{:.2}", median(theirs)),
        };
        writeln!(
            table,
            "| {name} | {runs} | {best:.2} | {:.2} | {worst:.2} | {theirs} |",
            median(ours)
        )?;
    }
    Ok(table)
}

/// Returns the outage of each run in seconds.
async fn outages(
    case: &Case,
    implementation: Implementation,
    options: &Options,
) -> Result<Vec<f64>> {
    let &(name, fault, variants) = case;
    let is_primacy = implementation == Implementation::Primacy;
    let is_long = matches!(fault, Fault::StoreSlow | Fault::StoreDown);
    let runs = match (is_primacy, is_long) {
        (true, false) => options.outages,
        (true, true) => options.faults.max(1),
        (false, _) if variants.contains(&Variant::Embedded) => 0,
        (false, _) => options.faults,
    };
    let mut outages = Vec::new();
    if runs == 0 {
        return Ok(outages);
    }
    let mut cluster = start(case, implementation, options).await?;
    let proxy = match variants.contains(&Variant::Proxy) {
        true => Some(HaProxy::start(&cluster).await?),
        false => None,
    };
    for run in 0..runs {
        if is_primacy && (fault == Fault::HostLost || run == 0) {
            // The standbys replace a leader only after it has led for `ttl`.
            sleep(TTL).await;
        }
        // Outages of many seconds are waits, which other clusters do not prolong.
        let waits = is_long
            || !is_primacy
                && matches!(
                    fault,
                    Fault::HostLost | Fault::StandbyLost | Fault::IdleStandbyLost
                );
        let _turn = Some(TURN.lock().await).filter(|_| !waits);
        let outage = match fault {
            Fault::IdleStandbyLost => first_commit(&cluster, run).await?,
            _ => longest_outage(&mut cluster, proxy.as_ref(), fault, run, implementation).await?,
        };
        // The next fault would hit a store that lacks a member already.
        if let Ok(servers) = cluster.store.servers() {
            servers.wait_healthy().await?;
        }
        let outage = outage.as_secs_f64();
        eprintln!("{implementation:?}, {name}: {outage:.2} s");
        outages.push(outage);
    }
    cluster.pass();
    Ok(outages)
}

/// Returns the longest time without a commit of clients that write before, during, and after the fault.
async fn longest_outage(
    cluster: &mut TestCluster,
    proxy: Option<&HaProxy>,
    fault: Fault,
    run: usize,
    implementation: Implementation,
) -> Result<Duration> {
    let leader = cluster.leader().await?;
    // Every client writes rows of its own.
    let numbers = i32::try_from(run * cluster.agents.len() + 1)?..;
    let members = cluster.agents.iter().zip(numbers);
    let writers: Vec<Writer> = members
        .map(|(agent, number)| {
            let target = proxy.map_or(Target::Server(agent.postgres_port), |proxy| {
                Target::Port(proxy.primary_port)
            });
            Writer::with_retry(number, target, RETRY_DELAY)
        })
        .collect();
    writers[leader]
        .wait_progress(cluster.timing.failover())
        .await?;
    inflict(cluster, fault, run, implementation, &writers).await?;
    cluster.network()?.heal()?;
    cluster.start_all()?;
    let primary = cluster.wait_healthy().await?;
    writers[primary]
        .wait_progress(cluster.timing.failover())
        .await?;
    let ledger = TestCluster::collect(writers).await?;
    ledger
        .verify_durable(cluster.agents[primary].postgres_port)
        .await?;
    Ok(ledger.longest_outage())
}

/// Cuts off the synchronous standby of an idle primary, and returns how long the next commit takes.
async fn first_commit(cluster: &TestCluster, run: usize) -> Result<Duration> {
    let leader = &cluster.agents[cluster.leader().await?];
    let client = sql::connect(leader.postgres_port, "idle").await?;
    // Each run begins at another point between two observations of the agent.
    sleep(Duration::from_millis(1000 + 100 * (run as u64 % 20))).await;
    let standby = cluster.synchronous_standby().await?;
    cluster.network()?.cut_off(standby, None)?;
    let began = Instant::now();
    let commit = format!("CREATE TABLE idle_{run} ()");
    timeout(cluster.timing.recovery(), client.batch_execute(&commit)).await??;
    let outage = began.elapsed();
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;
    Ok(outage)
}

async fn start(
    &(_, fault, variants): &Case,
    implementation: Implementation,
    options: &Options,
) -> Result<TestCluster> {
    let store = match variants.contains(&Variant::Embedded) {
        true => StoreKind::Embedded,
        false => StoreKind::Etcd3,
    };
    let mut builder = TestCluster::builder(store, &options.executable)
        .on_network()
        .dynamic("ttl", json!(TTL.as_secs()));
    let members: &[usize] = match variants.contains(&Variant::TwoMembers) {
        true => &[0, 1],
        false => &[0, 1, 2],
    };
    builder = builder.members(members.len());
    if implementation == Implementation::Patroni {
        builder = builder.patroni(members);
    }
    if variants.contains(&Variant::Quorum) {
        builder = builder.dynamic("synchronous_mode", json!("quorum"));
    }
    if fault == Fault::StoreSlow {
        builder = builder.dynamic("retry_timeout", json!(3));
    }
    if fault == Fault::StoreSlow
        || variants.contains(&Variant::StoreApart)
        || variants.contains(&Variant::DistantStore)
    {
        builder = builder.store_apart();
    }
    let _turn = TURN.lock().await;
    let cluster = builder.start().await?;
    if variants.contains(&Variant::DistantStore) {
        cluster.delay_store(Duration::from_millis(250))?;
    }
    Ok(cluster)
}

/// Returns when the fault is over, or clients write in spite of it.
async fn inflict(
    cluster: &mut TestCluster,
    fault: Fault,
    run: usize,
    implementation: Implementation,
    writers: &[Writer],
) -> Result<()> {
    let (leader, timeout) = (cluster.leader().await?, cluster.timing.recovery());
    match fault {
        Fault::HostLost => {
            let node = cluster.agents[leader].node();
            let send = |signal| {
                node.server
                    .iter()
                    .chain(&node.agent)
                    .for_each(|pid| processes::signal(*pid, signal))
            };
            cluster.network()?.cut_off(leader, None)?;
            match run % 3 {
                0 => {}
                1 => cluster.agents[leader].kill_node().await?,
                _ => send(Signal::SIGSTOP),
            }
            let new = cluster.wait_new_leader(leader).await?;
            writers[new].wait_progress(timeout).await?;
            send(Signal::SIGCONT);
        }
        Fault::StandbyLost | Fault::IdleStandbyLost => {
            let standby = cluster.synchronous_standby().await?;
            cluster.network()?.cut_off(standby, None)?;
            writers[leader].wait_progress(timeout).await?;
        }
        Fault::StoreSlow => {
            cluster.delay_store(Duration::from_millis(500))?;
            sleep(STORE_FAULT).await;
            cluster.network()?.end_delays()?;
        }
        Fault::StoreDown => {
            cluster.store.kill()?;
            sleep(STORE_FAULT).await;
            cluster.store.start_again().await?;
        }
        Fault::PostgresKilled => {
            cluster.agents[leader].sigkill_postmaster()?;
        }
        Fault::Switchover => {
            cluster
                .control_by(implementation, &["switchover", SCOPE, "--force"])
                .await?;
        }
        Fault::AgentRestarted => {
            cluster.agents[leader].sigkill().await?;
            sleep(RESTART_DELAY).await;
        }
        Fault::Interruption => {
            // Cutting takes as long as healing, so that time counts.
            let end = sleep(Duration::from_millis(700));
            cluster.network()?.cut_off(leader, None)?;
            end.await;
        }
    }
    Ok(())
}
