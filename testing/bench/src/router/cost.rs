//! The CPU time that each proxy needs for a request, and the router's memory for an idle session.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use primacy_testkit::certificates::Certificates;
use primacy_testkit::client::output;
use primacy_testkit::sql::{self, SUPERUSER, SUPERUSER_PASSWORD};
use primacy_testkit::{Client, Pid, Router, StoreKind, TestCluster, programs, wait_until};
use serde_json::json;

use super::{is_wanted, peers};
use crate::{Options, idle, median};

const IDLE_SESSIONS: usize = 5000;
const COPY_MEGABYTES: usize = 200;
/// Maximum time for 500 logins, or for a copy.
const WORK_TIMEOUT: Duration = Duration::from_secs(120);

/// The name of each load, its statement, and the arguments of pgbench. The copy has none: psql runs it.
const LOADS: [(&str, &str, &str); 8] = [
    ("1 client", "SELECT 1", "-c1"),
    ("20 clients", "SELECT 1", "-c20"),
    ("20 clients, extended", "SELECT 1", "-c20 -Mextended"),
    ("20 clients, prepared", "SELECT 1", "-c20 -Mprepared"),
    ("500 clients", "SELECT 1", "-c500"),
    (
        "5,000 rows",
        "SELECT n, repeat('x', 100) FROM generate_series(1, 5000) n",
        "-c2",
    ),
    ("a login each", "SELECT 1", "-c2 -C"),
    ("1 MB of COPY", "", ""),
];
const COLUMNS: [&str; 5] = [
    "direct",
    "HAProxy",
    "PgBouncer, session",
    "PgBouncer, transaction",
    "router",
];

pub(super) async fn measure(options: &Options) -> Result<()> {
    let name =
        |load: &str, has_tls| format!("cost: {load}, {}", if has_tls { "TLS" } else { "plain" });
    let rows = [false, true]
        .into_iter()
        .flat_map(|has_tls| LOADS.map(|load| (name(load.0, has_tls), load, has_tls)));
    let rows: Vec<_> = rows.filter(|(name, ..)| is_wanted(options, name)).collect();
    if !rows.is_empty() {
        let cluster = start(options, 1100).await?;
        let files = Certificates::issue(cluster.scratch())?;
        let (direct, certificate, key) = (
            cluster.agents[0].postgres_port,
            files.file("member.pem"),
            files.file("member-key.pem"),
        );
        for setting in [
            format!("ssl_cert_file = '{certificate}'"),
            format!("ssl_key_file = '{key}'"),
            "ssl = on".into(),
        ] {
            sql::execute(direct, &format!("ALTER SYSTEM SET {setting}")).await?;
        }
        sql::execute(
            direct,
            "CREATE UNLOGGED TABLE copied (x text); SELECT pg_reload_conf()",
        )
        .await?;
        // The router starts a thread for each core that it may use. Like its peers, it gets one.
        let own = std::process::id().to_string();
        let cores = taskset(&["-pc", &own])?;
        taskset(&["-pc", "0", &own])?;
        let router =
            Router::start_with(&cluster, json!({"certfile": certificate, "keyfile": key})).await?;
        taskset(&["-pc", &cores, &own])?;
        let haproxy = peers::haproxy(&cluster).await?;
        println!(
            "| CPU per request, µs (requests per second) | {} |\n|---|{}",
            COLUMNS.join(" | "),
            "---:|".repeat(COLUMNS.len())
        );
        for (name, load, has_tls) in rows {
            let tls = has_tls.then_some(&files);
            let poolers = [
                peers::pgbouncer(&cluster, "session", tls).await?,
                peers::pgbouncer(&cluster, "transaction", tls).await?,
            ];
            let mut ways = vec![(direct, None)];
            ways.extend(
                [&haproxy, &poolers[0], &poolers[1]]
                    .map(|peer| (peer.port, Some(peer.process.pid()))),
            );
            ways.push((router.port, router.pid()));
            println!(
                "| {name} | {} |",
                compare(options, &cluster, &ways, load, has_tls)
                    .await?
                    .join(" | ")
            );
        }
        cluster.pass();
    }
    if is_wanted(options, "idle sessions") {
        println!(
            "\nmemory of the router for each of {IDLE_SESSIONS} idle sessions: {:.1} kB\n",
            idle_memory(options).await?
        );
    }
    Ok(())
}

async fn start(options: &Options, connections: usize) -> Result<TestCluster> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let parameters = json!({"parameters": {"max_connections": connections}});
    let builder = TestCluster::builder(StoreKind::Etcd3, &options.executable).members(1);
    builder
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await
}

/// Runs a load on all ways in turn, and returns the medians as cells.
async fn compare(
    options: &Options,
    cluster: &TestCluster,
    ways: &[(u16, Option<Pid>)],
    load: (&str, &str, &str),
    has_tls: bool,
) -> Result<Vec<String>> {
    for pid in ways.iter().filter_map(|(_, pid)| *pid) {
        taskset(&["-apc", "0", &pid.to_string()])?;
    }
    let mut runs = vec![Vec::new(); ways.len()];
    for _ in 0..options.faults {
        for ((column, (port, pid)), runs) in COLUMNS.iter().zip(ways).zip(&mut runs) {
            let mode = if has_tls { "require" } else { "disable" };
            let target = format!(
                "host=127.0.0.1 port={port} user={SUPERUSER} dbname=postgres sslmode={mode}"
            );
            match load {
                // This pooler shares the names of statements between clients.
                (_, _, arguments)
                    if arguments.contains("prepared") && column.contains("transaction") => {}
                (_, "", _) => runs.push(copy(cluster, &target, *pid).await?),
                (_, statement, arguments) => runs.push(
                    pgbench(cluster, &target, *pid, statement, arguments, options.load).await?,
                ),
            }
        }
    }
    let cell = |runs: &Vec<(f64, f64)>| {
        let (cpu, rates) = runs.iter().copied().unzip();
        match runs.is_empty() {
            true => String::new(),
            false => format!("{:.1} ({:.0})", median(cpu), median(rates)),
        }
    };
    Ok(runs.iter().map(cell).collect())
}

/// Reads or sets the cores that a process may use, and returns them.
fn taskset(arguments: &[&str]) -> Result<String> {
    let output = Command::new("taskset").args(arguments).output()?;
    ensure!(output.status.success(), "taskset: {output:?}");
    let text = String::from_utf8(output.stdout)?;
    Ok(text.split_whitespace().last().unwrap_or_default().into())
}

fn program(cluster: &TestCluster, name: &str) -> Result<Command> {
    let mut command = cluster
        .scratch()
        .command(programs::postgresql_bin_dir()?.join(name));
    command.env("PGPASSWORD", SUPERUSER_PASSWORD);
    Ok(command)
}

/// Returns the CPU time per request in microseconds, and the requests per second. The first second of work does not count.
async fn pgbench(
    cluster: &TestCluster,
    target: &str,
    proxy: Option<Pid>,
    statement: &str,
    arguments: &str,
    seconds: u64,
) -> Result<(f64, f64)> {
    let script = cluster.scratch().path().join("load.sql");
    cluster.scratch().account().write(&script, statement)?;
    let mut command = program(cluster, "pgbench")?;
    command
        .args(["-n", "-T600", "-P1", "-f"])
        .arg(script)
        .args(arguments.split(' '))
        .arg(target);
    let pgbench = Client::start(cluster.scratch(), "pgbench", command)?;
    let deadline = Instant::now() + WORK_TIMEOUT;
    let mut samples = Vec::new();
    for lines in [1, 1 + seconds as usize] {
        let rates = loop {
            let log = pgbench.log();
            let rates = log
                .lines()
                .filter_map(|line| line.split_once(" tps")?.0.rsplit(' ').next()?.parse().ok());
            let rates: Vec<f64> = rates.filter(|rate| *rate > 0.0).collect();
            if rates.len() >= lines {
                break rates;
            }
            ensure!(
                Instant::now() < deadline && !log.contains("error"),
                "pgbench: {log}"
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        samples.push((cpu_microseconds(proxy)?, Instant::now(), rates));
    }
    let [(cpu_before, began, first), (cpu, ended, all)] = &samples[..] else {
        unreachable!("two samples were taken")
    };
    let rates = &all[first.len()..];
    let rate = rates.iter().sum::<f64>() / rates.len() as f64;
    Ok((
        (cpu - cpu_before) / (rate * (*ended - *began).as_secs_f64()),
        rate,
    ))
}

async fn copy(cluster: &TestCluster, target: &str, proxy: Option<Pid>) -> Result<(f64, f64)> {
    let rows = format!(
        "yes {} | head -n {}",
        "x".repeat(999),
        COPY_MEGABYTES * 1000
    );
    let mut command = program(cluster, "psql")?;
    command.args([
        target,
        "-Xc",
        &format!("\\copy copied FROM PROGRAM '{rows}' WHERE x = ''"),
    ]);
    let (cpu, began) = (cpu_microseconds(proxy)?, Instant::now());
    let result = output(command, WORK_TIMEOUT).await?;
    ensure!(result.status.success(), "psql: {result:?}");
    let megabytes = COPY_MEGABYTES as f64;
    Ok((
        (cpu_microseconds(proxy)? - cpu) / megabytes,
        megabytes / began.elapsed().as_secs_f64(),
    ))
}

fn cpu_microseconds(process: Option<Pid>) -> Result<f64> {
    let Some(pid) = process else { return Ok(0.0) };
    let mut nanoseconds = 0.0;
    for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let times = std::fs::read_to_string(task?.path().join("schedstat")).unwrap_or_default();
        nanoseconds += times
            .split(' ')
            .next()
            .and_then(|time| time.parse().ok())
            .unwrap_or(0.0);
    }
    Ok(nanoseconds / 1000.0)
}

/// Each session has changed settings, and has been probed.
async fn idle_memory(options: &Options) -> Result<f64> {
    let cluster = start(options, IDLE_SESSIONS + 50).await?;
    let router = Router::start(&cluster).await?;
    let resident = || idle::status(router.pid().context("the router has exited")?, "RssAnon");
    let before = resident()?;
    let mut sessions = Vec::new();
    for _ in 0..IDLE_SESSIONS {
        sessions.push(sql::connect(router.port, "idle").await?);
    }
    wait_until("the probes", WORK_TIMEOUT, async || {
        ensure!(router.metric("primacy_router_probes_total").await? >= IDLE_SESSIONS as f64);
        Ok(())
    })
    .await?;
    let each = (resident()? - before) / IDLE_SESSIONS as f64;
    cluster.pass();
    Ok(each)
}
