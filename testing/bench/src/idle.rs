//! Measures the resources that idle agents use.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::time::ClockId;
use primacy_testkit::store::Store;
use primacy_testkit::{Agent, Pid, TestCluster, sql};

/// Time without new WAL after which a server is idle, and the members have published their final positions.
const REST: Duration = Duration::from_secs(25);
/// Maximum time to wait for an idle server.
const REST_LIMIT: Duration = Duration::from_secs(180);

/// One agent's cost, the mean over the members, and the store's load by all of them.
#[derive(Debug)]
pub(crate) struct Idle {
    pub(crate) resident_mb: f64,
    /// The part of it that no file backs, and that the kernel cannot drop.
    pub(crate) anonymous_mb: f64,
    pub(crate) threads: f64,
    pub(crate) cpu_ms_per_second: f64,
    /// These two concern only the primary.
    pub(crate) host_cpu_ms_per_second: f64,
    pub(crate) logins_per_hour: f64,
    pub(crate) wakeups_per_second: f64,
    pub(crate) store_requests_per_minute: f64,
}

/// Counters of a process since its start.
#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    cpu_ms: f64,
    wakeups: f64,
}

/// Removes the executable from the page cache, as a reboot does. Recent kernels cache a file that was just written in pieces of up to
/// 2 MB, and count a whole piece as resident when a process touches it.
pub(crate) fn evict(executable: &Path) -> Result<()> {
    let file = fs::File::open(executable)
        .with_context(|| format!("cannot read {}", executable.display()))?;
    file.sync_all()?;
    Ok(posix_fadvise(
        &file,
        0,
        0,
        PosixFadviseAdvice::POSIX_FADV_DONTNEED,
    )?)
}

/// Measures a cluster without clients for `period`.
pub(crate) async fn watch(cluster: &TestCluster, period: Duration) -> Result<Idle> {
    let pids: Vec<Pid> = cluster
        .agents
        .iter()
        .filter_map(|agent| agent.pid())
        .collect();
    wait_rest(cluster).await?;
    let primary = &cluster.agents[cluster.leader().await?];
    let session = sql::connect(primary.postgres_port, "bench").await?;
    // PostgreSQL 13 does not count them.
    let logins = async || {
        let row = session.query_one("SELECT sum(sessions)::float8 FROM pg_stat_database", &[]);
        row.await.map_or(f64::NAN, |row| row.get::<_, f64>(0))
    };
    let (logins_before, host_before) = (logins().await, host_cpu_ms(primary));
    let before = counters(&pids)?;
    let store_requests_per_minute = store_load(&cluster.store, period).await?;
    let after = counters(&pids)?;

    let agents = pids.len() as f64;
    let seconds = period.as_secs_f64();
    let mean = |key: &str| -> Result<f64> {
        let values: Result<Vec<f64>> = pids.iter().map(|pid| status(*pid, key)).collect();
        Ok(values?.iter().sum::<f64>() / agents)
    };
    Ok(Idle {
        resident_mb: mean("VmRSS")? / 1024.0,
        anonymous_mb: mean("RssAnon")? / 1024.0,
        threads: mean("Threads")?,
        cpu_ms_per_second: (after.cpu_ms - before.cpu_ms) / agents / seconds,
        host_cpu_ms_per_second: (host_cpu_ms(primary) - host_before) / seconds,
        logins_per_hour: (logins().await - logins_before) / seconds * 3600.0,
        wakeups_per_second: (after.wakeups - before.wakeups) / agents / seconds,
        store_requests_per_minute,
    })
}

/// Returns the requests per minute that reach the store during `period`.
pub(crate) async fn store_load(store: &Store, period: Duration) -> Result<f64> {
    let before = store_requests(store).await?;
    tokio::time::sleep(period).await;
    let mut requests = 0.0;
    for (method, count) in store_requests(store).await? {
        let more = count - before.get(&method).copied().unwrap_or_default();
        requests += more;
        if more > 0.0 {
            eprintln!("  store requests: {more} {method}");
        }
    }
    Ok(requests / period.as_secs_f64() * 60.0)
}

/// Waits until the WAL of the cluster's creation has ended, so that it does not count as idle work.
pub(crate) async fn wait_rest(cluster: &TestCluster) -> Result<()> {
    let port = cluster.agents[cluster.leader().await?].postgres_port;
    let (mut position, mut since) = (String::new(), Instant::now());
    let limit = Instant::now() + REST_LIMIT;
    while since.elapsed() < REST && Instant::now() < limit {
        let now = sql::text(port, "select pg_current_wal_insert_lsn()::text").await?;
        if now != position {
            (position, since) = (now, Instant::now());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Returns the CPU time of all processes of a member, and of their children that have ended.
fn host_cpu_ms(member: &Agent) -> f64 {
    let node = member.node();
    let ticks = node.agent.union(&node.server).filter_map(|pid| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let times = stat.rsplit(')').next()?.split_whitespace().skip(11).take(4);
        times.map(|it| it.parse::<f64>().ok()).sum::<Option<f64>>()
    });
    ticks.sum::<f64>() * 10.0
}

/// Returns the CPU time of a process. Its clock is exact, whereas `/proc` counts in steps of 10 ms.
fn cpu_ms(pid: Pid) -> Result<f64> {
    let time = Duration::from(ClockId::pid_cpu_clock_id(pid)?.now()?);
    Ok(crate::milliseconds(time))
}

fn counters(pids: &[Pid]) -> Result<Counters> {
    let mut sum = Counters::default();
    for pid in pids {
        sum.cpu_ms += cpu_ms(*pid)?;
        for task in fs::read_dir(format!("/proc/{pid}/task"))? {
            let text = fs::read_to_string(task?.path().join("status"))?;
            sum.wakeups += number(&text, "voluntary_ctxt_switches")?;
        }
    }
    Ok(sum)
}

pub(crate) fn status(pid: Pid, key: &str) -> Result<f64> {
    number(&fs::read_to_string(format!("/proc/{pid}/status"))?, key)
}

fn number(status: &str, key: &str) -> Result<f64> {
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    let value = line.and_then(|line| line.split_whitespace().next());
    Ok(value.with_context(|| format!("no {key}"))?.parse()?)
}

/// All requests that reached etcd's members since their start, by method: the messages, so that many in one stream count
/// as many.
async fn store_requests(store: &Store) -> Result<BTreeMap<String, f64>> {
    let mut requests = BTreeMap::new();
    let Store::Etcd3(etcd) = store else {
        return Ok(requests);
    };
    for metrics in etcd.metrics().await? {
        let received = metrics
            .lines()
            .filter(|line| line.starts_with("grpc_server_msg_received_total"));
        // etcd's own health checks and the members' talk among each other are not the agents' requests.
        for line in received.filter(|line| line.contains("etcdserverpb.")) {
            let method = line
                .split_once("grpc_method=\"")
                .and_then(|(_, rest)| rest.split('"').next());
            let value = line.rsplit(' ').next().unwrap_or("0");
            *requests
                .entry(method.unwrap_or("?").to_owned())
                .or_default() += value.parse::<f64>()?;
        }
    }
    Ok(requests)
}
