//! Primacy and Patroni side by side: the same measurements, on clusters of the same settings, in one run on one
//! machine, printed as ratios. Numbers of different runs or machines say little; ratios of one run do.

mod busy;
mod hosts;
mod idle;
mod isolation;
mod outage;
mod planned;
mod quickstart;
mod report;
mod requests;
mod router;
mod second_site;
mod slow;
mod start;
mod stores;
mod targets;
mod tenants;
mod zones;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{ClusterBuilder, Implementation, StoreKind, Target, TestCluster, Writer};
use serde_json::json;

use report::{Better, Report};

/// The measured requests: the health check of load balancers, and two that monitoring uses.
const ENDPOINTS: [(&str, &str); 3] = [
    ("OPTIONS", "/primary"),
    ("GET", "/patroni"),
    ("GET", "/metrics"),
];

/// The number of the client that keeps a cluster busy; those that time outages count from 0.
const BUSY_WRITER: i32 = 1000;

/// Measure Primacy and Patroni side by side
#[derive(Debug, Parser)]
struct Options {
    /// The executable to measure
    #[arg(long, default_value = "target/release/primacy")]
    executable: PathBuf,
    /// How long idle agents are watched, in seconds
    #[arg(long, default_value_t = 60)]
    idle: u64,
    /// How long each REST endpoint is asked, in seconds
    #[arg(long, default_value_t = 5)]
    load: u64,
    /// How often each fault is inflicted; the median counts
    #[arg(long, default_value_t = 3)]
    faults: usize,
    /// The value of primary_silence_timeout in the default table; 0 shows the cost without the fast failover
    #[arg(long, default_value_t = 1.0)]
    silence_timeout: f64,
    /// Measure only write outages, this many for each fault; --faults for faults of the store. Needs root
    #[arg(long, default_value_t = 0)]
    outages: usize,
    /// With --slow: only every Nth cell, beginning with the Kth
    #[arg(long, default_value = "1/1", value_name = "K/N")]
    part: String,
    /// With --outages, --planned, or --slow: only the rows whose names contain this text; may be repeated
    #[arg(long)]
    only: Vec<String>,
    /// With --outages or --router: the runs of each row for Patroni, or 0 [default: --faults]. With --slow: 1 runs Patroni in each cell, and 0 in none
    #[arg(long)]
    patroni: Option<usize>,
    /// With --outages: how many clusters may exist at the same time, for rows that mostly wait
    #[arg(long, default_value_t = 4)]
    parallel: usize,
    /// With --outages: the WAL since the last checkpoint of a busy primary, in MB
    #[arg(long, default_value_t = 1500)]
    wal: u32,
    /// With --outages: the runs of each row that wait for the rewind of a busy primary; later runs get a new cluster [default: all]
    #[arg(long)]
    recoveries: Option<usize>,
    /// With --outages: pgbench's scale for a busy primary
    #[arg(long, default_value_t = 30)]
    scale: u32,
    /// With --outages: the number of pauses in a series
    #[arg(long, default_value_t = 10)]
    pauses: usize,
    /// Measure the cluster of the quickstart instead, --faults times for each event. Needs root
    #[arg(long)]
    quickstart: bool,
    /// Measure site switchovers and major upgrades instead, --faults times each. Needs root
    #[arg(long)]
    planned: bool,
    /// Measure the loss of a zone beside that of a host instead, --faults times each, in a cluster of `init`. Needs root
    #[arg(long)]
    zones: bool,
    /// Run the table of incidents instead. Takes --only, --part, --patroni, and --parallel. Needs root
    #[arg(long)]
    slow: bool,
    /// Measure how soon a second site gets WAL after a failover instead, --faults times. Needs root
    #[arg(long)]
    second_site: bool,
    /// Measure what idle agents cost each store, and what many clusters cost one etcd, instead
    #[arg(long)]
    stores: bool,
    /// Measure what this many clusters cost one etcd, instead; 1000 with --stores
    #[arg(long, default_value_if("stores", "true", "1000"))]
    clusters: Option<usize>,
    /// Measure the router beside HAProxy and PgBouncer instead: --faults runs, of --load seconds for each load
    #[arg(long)]
    router: bool,
    /// Measure outages with many sessions and many files instead, --faults times each. Takes --only. Needs root
    #[arg(long)]
    sizes: bool,
}

impl Options {
    fn patroni_runs(&self) -> usize {
        self.patroni.unwrap_or(self.faults)
    }
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<()> {
    let options = Options::parse();
    idle::evict(&options.executable)?;
    if let Some(clusters) = options.clusters {
        let period = Duration::from_secs(options.idle);
        if options.stores {
            println!("{}", stores::measure(&options.executable, period).await?);
        }
        print!("{}", tenants::measure(clusters, period).await?);
        return Ok(());
    }
    if options.quickstart {
        return quickstart::measure(&options).await;
    }
    if options.slow {
        return slow::measure(&options).await;
    }
    if options.second_site {
        return second_site::measure(&options).await;
    }
    if options.zones {
        return zones::measure(&options).await;
    }
    if options.planned {
        return planned::measure(&options).await;
    }
    if options.outages > 0 {
        return targets::measure(&options).await;
    }
    if options.sizes {
        return router::sizes::measure(&options).await;
    }
    if options.router {
        return router::measure(&options).await;
    }
    let mut report = Report::default();
    for implementation in [Implementation::Primacy, Implementation::Patroni] {
        eprintln!("measuring {implementation:?}");
        measure(implementation, &options, &mut report).await?;
        measure_asynchronous(implementation, &options, &mut report).await?;
    }
    print!("{report}");
    Ok(())
}

async fn measure(
    implementation: Implementation,
    options: &Options,
    report: &mut Report,
) -> Result<()> {
    let mut cluster = builder(implementation, options)
        // Equal and as short as both allow; a crashed primary hands over instead of recovering.
        .dynamic("primary_start_timeout", json!(0))
        .dynamic("primary_silence_timeout", json!(options.silence_timeout))
        .start()
        .await?;
    let mut add = |name: &str, unit, better, value| {
        report.add(implementation, name, unit, better, value);
    };

    let idle = idle::watch(&cluster, Duration::from_secs(options.idle)).await?;
    add(
        "idle agent: resident memory",
        "MB",
        Better::Less,
        idle.resident_mb,
    );
    add(
        "idle agent: anonymous memory",
        "MB",
        Better::Less,
        idle.anonymous_mb,
    );
    add("idle agent: threads", "", Better::Less, idle.threads);
    add(
        "idle agent: CPU",
        "ms/s",
        Better::Less,
        idle.cpu_ms_per_second,
    );
    add(
        "idle primary: CPU with PostgreSQL",
        "ms/s",
        Better::Less,
        idle.host_cpu_ms_per_second,
    );
    add(
        "idle primary: logins",
        "/h",
        Better::Less,
        idle.logins_per_hour,
    );
    add(
        "idle agent: wake-ups",
        "/s",
        Better::Less,
        idle.wakeups_per_second,
    );
    add(
        "idle cluster: store requests",
        "/min",
        Better::Less,
        idle.store_requests_per_minute,
    );

    let members = cluster.agents.iter();
    let members = members.map(|agent| (agent.rest_port, agent.postgres_port));
    let writer = Writer::start(BUSY_WRITER, Target::Primary(members.collect()));
    writer.wait_progress(cluster.timing.failover()).await?;
    add(
        "busy cluster: store requests",
        "/min",
        Better::Less,
        idle::store_load(&cluster.store, Duration::from_secs(options.idle)).await?,
    );
    TestCluster::collect([writer]).await?;

    let leader = cluster.leader().await?;
    let replica = cluster.others(leader)[0];
    add(
        "start to first REST answer",
        "ms",
        Better::Less,
        start::first_answer(&mut cluster, replica).await?,
    );
    cluster.wait_healthy().await?;

    let port = cluster.agents[leader].rest_port;
    for (method, path) in ENDPOINTS {
        let load = requests::load(port, method, path, Duration::from_secs(options.load)).await?;
        let name = |what: &str| format!("{method} {path}: {what}");
        add(&name("answers"), "/s", Better::More, load.per_second);
        add(&name("p50"), "ms", Better::Less, load.median_ms);
        add(&name("p99"), "ms", Better::Less, load.p99_ms);
    }
    add(
        "list",
        "ms",
        Better::Less,
        time_of_list(&cluster, implementation).await?,
    );

    for fault in outage::FAULTS.into_iter().filter(|_| options.faults > 0) {
        let outage = outage::median_of(&mut cluster, implementation, fault, options.faults).await?;
        add(
            &format!("write outage: {fault}"),
            "ms",
            Better::Less,
            outage,
        );
    }
    cluster.pass();
    Ok(())
}

fn builder(implementation: Implementation, options: &Options) -> ClusterBuilder {
    let members: &[usize] = match implementation {
        Implementation::Primacy => &[],
        Implementation::Patroni => &[0, 1, 2],
    };
    TestCluster::builder(StoreKind::Etcd3, &options.executable).patroni(members)
}

/// Measures an idle cluster with Patroni's defaults, which has no fast failover to pay for.
async fn measure_asynchronous(
    implementation: Implementation,
    options: &Options,
    report: &mut Report,
) -> Result<()> {
    let cluster = builder(implementation, options)
        .dynamic("synchronous_mode", json!(false))
        .dynamic("ttl", json!(30))
        .dynamic("loop_wait", json!(10))
        .dynamic("retry_timeout", json!(10))
        .start()
        .await?;
    let idle = idle::watch(&cluster, Duration::from_secs(options.idle)).await?;
    for (name, value) in [
        ("idle asynchronous agent: CPU", idle.cpu_ms_per_second),
        (
            "idle asynchronous primary: CPU with PostgreSQL",
            idle.host_cpu_ms_per_second,
        ),
    ] {
        report.add(implementation, name, "ms/s", Better::Less, value);
    }
    cluster.pass();
    Ok(())
}

/// The median of five.
async fn time_of_list(cluster: &TestCluster, implementation: Implementation) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..5 {
        let begin = Instant::now();
        cluster.control_by(implementation, &["list", SCOPE]).await?;
        times.push(milliseconds(begin.elapsed()));
    }
    Ok(median(times))
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
