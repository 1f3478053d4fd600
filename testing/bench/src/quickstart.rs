//! Measures the downtime that an application sees in the cluster of the quickstart: three members, TLS, a router, and an archive.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use primacy_testkit::Ledger;
use primacy_testkit::hosts::{Clients, Hosts, Layout, Node, poll};

use crate::Options;
use crate::hosts::{
    OBSERVATION_DELAY, WRITE_INTERVAL, await_promise, on_new_hosts, verify_commits,
};

enum Event {
    OnPrimary(&'static str),
    PrimaryLost,
    StandbyLost,
}

const ROWS: [(&str, Event); 4] = [
    ("switchover", Event::OnPrimary("primacy switchover --force")),
    ("PostgreSQL killed", Event::OnPrimary(KILL)),
    ("primary's host lost", Event::PrimaryLost),
    ("synchronous standby lost", Event::StandbyLost),
];

const KILL: &str = "pid=$(head -n 1 /var/lib/postgresql/shop/data/postmaster.pid); kill -KILL $pid $(< /proc/$pid/task/$pid/children)";

/// Prints the CPU time of the host's agent and server, and of their children that have ended, in ticks of 10 ms.
const CPU_TICKS: &str = r"cat /proc/[0-9]*/stat 2> /dev/null | awk '$2 ~ /^.(primacy|postgres)/ { sum += $14 + $15 + $16 + $17 } END { print sum }'";

/// Time after the creation of a cluster in which its first backup and checks end.
const SETTLE_DELAY: Duration = Duration::from_secs(45);

pub(crate) async fn measure(options: &Options) -> Result<()> {
    let period = Duration::from_secs(options.idle);
    let idle = on_new_hosts(&options.executable, async |hosts| {
        idle_cost(hosts, period).await
    });
    println!(
        "The idle leader needs {:.1} ms/s of CPU, with PostgreSQL.\n",
        idle.await?
    );
    println!("| event | write outage, s | failed transactions |\n|---|---|---|");
    for (name, event) in ROWS.iter().filter(|_| options.faults > 0) {
        let (mut outages, mut failures) = (Vec::new(), Vec::new());
        for _ in 0..options.faults {
            let ledger = on_new_hosts(&options.executable, async |hosts| {
                commits_around(hosts, event).await
            })
            .await
            .context(*name)?;
            outages.push(format!("{:.2}", ledger.longest_outage().as_secs_f64()));
            // The client numbers its attempts.
            let gaps = ledger
                .acknowledged
                .windows(2)
                .map(|it| it[1].entry.seq - it[0].entry.seq - 1);
            failures.push(gaps.sum::<i64>().to_string());
        }
        println!(
            "| {name} | {} | {} |",
            outages.join(", "),
            failures.join(", ")
        );
    }
    Ok(())
}

/// Returns the milliseconds of CPU time per second that the leader's host needs without a client.
async fn idle_cost(hosts: &mut Hosts, period: Duration) -> Result<f64> {
    let layout: Layout = "init member member member".parse()?;
    hosts.create_cluster(&layout).await?;
    let roles = poll("the roles", async || hosts.roles(&layout.nodes).await).await?;
    tokio::time::sleep(SETTLE_DELAY).await;
    let ticks = async || {
        let output = hosts.run(roles.leader.host, CPU_TICKS).await?.success()?;
        anyhow::Ok(output.trim().parse::<f64>()?)
    };
    let before = ticks().await?;
    tokio::time::sleep(period).await;
    Ok((ticks().await? - before) * 10.0 / period.as_secs_f64())
}

/// Returns the commits of the router's client, from just before the event until the cluster has settled.
async fn commits_around(hosts: &mut Hosts, event: &Event) -> Result<Ledger> {
    let layout: Layout = "init member member member".parse()?;
    hosts.create_cluster(&layout).await?;
    let clients = Clients::start(hosts, WRITE_INTERVAL)?;
    let roles = poll("the roles", async || hosts.roles(&layout.nodes).await).await?;
    let standby = roles.synchronous.context("no standby is synchronous")?;
    await_promise(hosts, standby).await?;
    let start = Instant::now();
    verify_commits(&clients, roles.leader.host).await?;

    let lost = match event {
        Event::OnPrimary(script) => {
            hosts.run(roles.leader.host, script).await?.success()?;
            None
        }
        Event::PrimaryLost => Some(roles.leader),
        Event::StandbyLost => Some(standby),
    };
    if let Some(node) = lost {
        hosts.cut_power(&[node.host]).await?;
    }
    tokio::time::sleep(OBSERVATION_DELAY).await;
    let others = Node::without(&layout.nodes, lost.as_slice());
    let roles = poll("a leader", async || hosts.roles(&others).await).await?;
    verify_commits(&clients, roles.leader.host).await?;
    Ok(Ledger {
        acknowledged: clients.routed_since(start),
        ..Ledger::default()
    })
}
