//! What many clusters cost one etcd. The clients keep their leases and keys with the agent's own code; there are no servers.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use primacy_agent::store_keys::StoreKeys;
use primacy_dcs::{ClusterStore, Etcd3, EtcdConfig};
use primacy_ha::{Event, RenewalResult};
use primacy_leases::KeyWrite;
use primacy_model::{Lsn, MemberData, Status};
use primacy_testkit::StoreKind;
use primacy_testkit::etcd::EtcdCluster;
use primacy_testkit::store::Store;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::{idle, median, milliseconds};

// Patroni's defaults.
const TTL: Duration = Duration::from_secs(30);
const LOOP_WAIT: Duration = Duration::from_secs(10);
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

const MEMBERS: usize = 3;

/// WAL that a cluster with few writes adds in a loop.
const WAL_BYTES: u64 = 4096;

/// Time for a client to connect and to publish its member before the next one starts.
const START_INTERVAL: Duration = Duration::from_millis(10);

/// The duration of each write.
type Writes = Arc<Mutex<Vec<f64>>>;

/// Returns a table.
pub(crate) async fn measure(clusters: usize, period: Duration) -> Result<String> {
    // Each client has a connection for requests and one for its watch.
    let (_, limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, limit, limit)?;
    let store = Store::start(StoreKind::Etcd3, MEMBERS, None).await?;
    let Store::Etcd3(etcd) = &store else {
        unreachable!("it was started as such");
    };
    eprintln!("starting the clients of {clusters} clusters");
    let writes = Writes::default();
    let mut clients = JoinSet::new();
    for cluster in 0..clusters {
        for member in 0..MEMBERS {
            let client = Client::new(etcd, cluster, member, &writes)?;
            clients.spawn(client.run());
            tokio::time::sleep(START_INTERVAL).await;
        }
    }
    tokio::time::sleep(2 * LOOP_WAIT).await;
    taken(&writes);
    let before = processes(etcd).await?;
    let requests = idle::store_load(&store, period).await? / 60.0;
    let after = processes(etcd).await?;
    let writes = taken(&writes);
    if let Some(ended) = clients.try_join_next() {
        ended?.context("a client failed")?;
    }
    ensure!(!writes.is_empty(), "no leader has written");

    let cpu: f64 = after.iter().map(|it| it.cpu_seconds).sum::<f64>()
        - before.iter().map(|it| it.cpu_seconds).sum::<f64>();
    let cpu = cpu / after.len() as f64 / period.as_secs_f64() * 100.0;
    let resident = after.iter().map(|it| it.resident_mb).fold(0.0, f64::max);
    let mut sorted = writes.clone();
    sorted.sort_by(f64::total_cmp);
    let p99 = sorted[(sorted.len() - 1) * 99 / 100];
    Ok(format!(
        "| {clusters} clusters on one etcd | |\n\
         |---|---:|\n\
         | requests per second | {requests:.0} |\n\
         | CPU of each etcd server, % of a core | {cpu:.0} |\n\
         | resident memory of the largest etcd server, MB | {resident:.0} |\n\
         | write of a leader, p50, ms | {:.1} |\n\
         | write of a leader, p99, ms | {p99:.1} |\n",
        median(writes),
    ))
}

struct Client {
    cluster: ClusterStore,
    member: usize,
    writes: Writes,
}

impl Client {
    fn new(etcd: &EtcdCluster, cluster: usize, member: usize, writes: &Writes) -> Result<Self> {
        let config = EtcdConfig {
            endpoints: etcd.endpoints(),
            ..EtcdConfig::default()
        };
        let store = Arc::new(Etcd3::new(config)?);
        Ok(Client {
            cluster: ClusterStore::new(store, "service", &format!("cluster{cluster}")),
            member,
            writes: Arc::clone(writes),
        })
    }

    /// Does what an agent does in each loop. The first member leads, and its WAL position changes.
    async fn run(self) -> Result<()> {
        let leads = self.member == 0;
        let name = format!("pg{}", self.member + 1);
        let mut watch = self.cluster.watch();
        let leases = StoreKeys::leases(self.cluster, name.as_str().into());
        let by = || Instant::now() + RETRY_TIMEOUT;
        if leads {
            ensure!(
                leases.acquire(KeyWrite::CreateLeader, TTL, by()).await?,
                "{name} cannot lead"
            );
        }
        let mut data = MemberData {
            conn_url: Some(format!("postgres://{name}.example.com:5432/postgres")),
            api_url: Some(format!("http://{name}.example.com:8008/patroni")),
            xlog_location: Some(Lsn(WAL_BYTES)),
            ..MemberData::default()
        };
        leases.publish(data.clone(), None, leads, TTL, by()).await?;
        let mut passes = interval_at(Instant::now() + LOOP_WAIT, LOOP_WAIT);
        passes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                event = watch.recv() => {
                    leases.keys().watched(event.context("the watch has ended")?);
                    continue;
                }
                _ = passes.tick() => {}
            }
            if leads {
                let renewal = leases.renew(false, TTL, by()).await;
                ensure!(renewal == RenewalResult::Renewed, "{name} no longer leads");
            }
            let view = leases.view(Some(LOOP_WAIT), by()).await;
            ensure!(!matches!(view, Event::ClusterRead(Err(_))), "{view:?}");
            if !leads {
                leases.publish(data.clone(), None, false, TTL, by()).await?;
                continue;
            }
            let position = Lsn(data.xlog_location.map_or(0, |it| it.0) + WAL_BYTES);
            data.xlog_location = Some(position);
            let status = Status {
                optime: position,
                ..Status::default()
            };
            let sent = Instant::now();
            leases
                .publish(data.clone(), Some(status), true, TTL, by())
                .await?;
            let mut writes = self.writes.lock();
            writes.push(milliseconds(sent.elapsed()));
        }
    }
}

fn taken(writes: &Writes) -> Vec<f64> {
    std::mem::take(&mut *writes.lock())
}

/// What an etcd server reports of its own process.
struct Process {
    cpu_seconds: f64,
    resident_mb: f64,
}

async fn processes(etcd: &EtcdCluster) -> Result<Vec<Process>> {
    let metrics = etcd.metrics().await?;
    let process = |metrics: &String| {
        let value = |name: &str| -> Result<f64> {
            let mut lines = metrics.lines();
            let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            Ok(value
                .with_context(|| format!("etcd has no {name}"))?
                .parse()?)
        };
        Ok(Process {
            cpu_seconds: value("process_cpu_seconds_total")?,
            resident_mb: value("process_resident_memory_bytes")? / 1e6,
        })
    };
    metrics.iter().map(process).collect()
}
