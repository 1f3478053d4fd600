//! Outages with the sessions and the files of a large application. Each run has a new cluster.

use std::fs;

use anyhow::Result;
use futures_util::future::try_join_all;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use primacy_testkit::disk::LARGE_MEGABYTES;
use primacy_testkit::pool::{Habit, Pool};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    HaProxy, Router, Sample, Signal, StoreKind, TestCluster, processes, sql, wait_until, why,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::disturbance::{DIRECT_DELAY, Group, RECOVERY_TIMEOUT};
use super::is_wanted;
use crate::Options;

const CREATE: &str = "CREATE TABLE written ()";
/// The name, the sessions, their habit, and the number of routers. Without one, they use HAProxy with the sample's checks.
type Row = (&'static str, usize, Habit, usize);
const ROWS: [Row; 6] = [
    ("switchover, 50 sessions", 50, Habit::IDLE, 1),
    ("switchover, 500 sessions", 500, Habit::IDLE, 1),
    ("switchover, 500 sessions, HAProxy", 500, Habit::IDLE, 0),
    ("switchover, 200 busy sessions", 200, Habit::BUSY, 1),
    (
        "switchover, 2,000 sessions, four routers",
        2000,
        Habit::IDLE,
        4,
    ),
    ("host lost, 1,000 sessions", 1000, Habit::IDLE, 1),
];

pub(crate) async fn measure(options: &Options) -> Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    println!(
        "| each run, s | outage | direct outage | a new login after that | slowest query | failed queries | forecast | `why` |"
    );
    println!("|---|---:|---:|---:|---:|---:|---:|---:|");
    for _ in 0..options.faults {
        for row in ROWS.into_iter().filter(|row| is_wanted(options, row.0)) {
            with_sessions(options, row).await?;
        }
        for (files, method) in [(1000, "fsync"), (500_000, "fsync"), (500_000, "syncfs")] {
            let name = format!("crash, {files} files, {method}");
            if is_wanted(options, &name) {
                let outage = with_files(options, files, method).await?;
                println!("| {name} | | {outage:.2} | | | | | |");
            }
        }
    }
    Ok(())
}

async fn with_sessions(options: &Options, (name, sessions, habit, routers): Row) -> Result<()> {
    let parameters = json!({"parameters": {"max_connections": sessions + 100}});
    let builder = TestCluster::builder(StoreKind::Embedded, &options.executable);
    let cluster = builder
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let members = Vec::from_iter(cluster.agents.iter().map(|it| it.postgres_port));
    let routers = try_join_all((0..routers).map(|_| Router::start(&cluster))).await?;
    let mut ports = Vec::from_iter(routers.iter().map(|it| it.port));
    let haproxy;
    if ports.is_empty() {
        let unlimited = |sample: Sample| sample.with("maxconn 100 check", "check");
        haproxy = HaProxy::start_adapted(&cluster, &members, unlimited).await?;
        ports.push(haproxy.primary_port);
    }
    let log_in_and_run =
        async |text| wait_until(text, RECOVERY_TIMEOUT, || sql::execute(ports[0], text)).await;
    log_in_and_run(CREATE).await?;
    let pool = Pool::start(&ports, sessions, habit).await?;
    let [writer, direct] = [&ports[..1], &members].map(|it| Group::start(it, DIRECT_DELAY));
    // Each session sends a query in this time.
    let every_session = || sleep(Habit::IDLE.interval.mul_f64(1.5));
    every_session().await;
    cluster.wait_fast_failover().await?;
    let leader = &cluster.agents[cluster.leader().await?];
    let is_planned = name.starts_with("switchover");
    let report = match is_planned {
        true => cluster.control(&["switchover", SCOPE, "--dry-run"]).await?,
        false => cluster.control(&["check", SCOPE]).await?,
    };
    let report = String::from_utf8_lossy(&report.stdout);
    let forecast = report
        .split_whitespace()
        .skip_while(|it| *it != "about")
        .nth(1)
        .unwrap_or("?");
    let node = leader.node();
    let signal = |signal| {
        node.agent
            .iter()
            .chain(&node.server)
            .for_each(|pid| processes::signal(*pid, signal))
    };
    drop((pool.take(), writer.take(), direct.take()));

    match is_planned {
        true => drop(
            cluster
                .control_ok(&["switchover", SCOPE, "--force"])
                .await?,
        ),
        false => signal(Signal::SIGSTOP),
    }
    direct.wait_progress(1).await?;
    let writable = Instant::now();
    log_in_and_run("INSERT INTO written DEFAULT VALUES").await?;
    let login = writable.elapsed();
    writer.wait_progress(1).await?;
    every_session().await;

    let ((failed, slowest), written) = (pool.take(), writer.take());
    let failed = failed + u64::from(written.failed);
    let times = [written.outage, direct.take().outage, login, slowest]
        .map(|it| format!("{:.2}", it.as_secs_f64()))
        .join(" | ");
    if !is_planned {
        signal(Signal::SIGKILL);
    }
    let explanation = cluster.control_ok(&["why"]).await;
    let reported = explanation
        .and_then(|it| why::seconds(&it))
        .ok()
        .flatten()
        .unwrap_or(f64::NAN);
    println!("| {name} | {times} | {failed} | {forecast} | {reported:.1} |");
    routers.into_iter().try_for_each(Router::pass)?;
    cluster.pass();
    Ok(())
}

/// Returns the seconds without writes after a crash of the only member. `method` is its `recovery_init_sync_method`.
async fn with_files(options: &Options, files: usize, method: &str) -> Result<f64> {
    let parameters = json!({"parameters": {"fsync": "on", "recovery_init_sync_method": method}});
    let cluster = TestCluster::builder(StoreKind::Embedded, &options.executable)
        .members(1)
        .ext4_disks(LARGE_MEGABYTES)
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let member = &cluster.agents[0];
    sql::execute(member.postgres_port, CREATE).await?;
    // A new cluster has about 1,000 files. The others stand for empty tables.
    let directory = member.data_dir().join("base/1");
    for number in 1000..files {
        let path = directory.join((1_000_000 + number).to_string());
        cluster.scratch().account().write(&path, "")?;
    }
    nix::unistd::syncfs(fs::File::open(directory)?)?;
    let writer = Group::start(&[member.postgres_port], DIRECT_DELAY);
    writer.wait_progress(1).await?;
    for pid in member.node().server {
        processes::signal(pid, Signal::SIGKILL);
    }
    wait_until("the recovery", 10 * RECOVERY_TIMEOUT, || {
        writer.wait_progress(1)
    })
    .await?;
    cluster.pass();
    Ok(writer.take().outage.as_secs_f64())
}
