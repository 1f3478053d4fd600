//! Compares the loss of the leader's zone with the loss of its host, in a cluster of `init` with the zones of the manual.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::Ledger;
use primacy_testkit::hosts::{Clients, Hosts, Layout, Node, poll};

use crate::hosts::{
    OBSERVATION_DELAY, WRITE_INTERVAL, await_promise, on_new_hosts, verify_commits,
};
use crate::{Options, median};

const LAYOUT: &str = "init member:a member:a member:b member:b witness:c";

struct Row {
    name: &'static str,
    loses_zone: bool,
    successor_votes: bool,
}

/// The first row is the base of the ratios.
const ROWS: [Row; 3] = [
    Row {
        name: "host lost",
        loses_zone: false,
        successor_votes: true,
    },
    Row {
        name: "zone lost, a voter takes over",
        loses_zone: true,
        successor_votes: true,
    },
    Row {
        name: "zone lost, a member without a vote takes over",
        loses_zone: true,
        successor_votes: false,
    },
];

pub(crate) async fn measure(options: &Options) -> Result<()> {
    ensure!(options.faults > 0, "--zones needs --faults 1 or more");
    let mut outages = ROWS.map(|_| Vec::new());
    // The rows take turns, so that a change of the machine's load affects all of them.
    for _ in 0..options.faults {
        for (row, outages) in ROWS.iter().zip(&mut outages) {
            let outage = on_new_hosts(&options.executable, async |hosts| outage(hosts, row).await)
                .await
                .context(row.name)?
                .as_secs_f64();
            eprintln!("  {}: {outage:.2} s", row.name);
            outages.push(outage);
        }
    }
    println!(
        "| write outage, s | each run | median | times the loss of a host |\n|---|---|---:|---:|"
    );
    let base = median(outages[0].clone());
    for (row, outages) in ROWS.iter().zip(outages) {
        let each = Vec::from_iter(outages.iter().map(|it| format!("{it:.2}"))).join(", ");
        let median = median(outages);
        println!(
            "| {} | {each} | {median:.2} | {:.1} |",
            row.name,
            median / base
        );
    }
    Ok(())
}

/// In a new cluster, the leader's host also leads the store, and is first in each list of addresses. That is the worst case.
async fn outage(hosts: &mut Hosts, row: &Row) -> Result<Duration> {
    let layout: Layout = LAYOUT.parse()?;
    let (nodes, leader) = (&layout.nodes, layout.nodes[0]);
    hosts.create_cluster(&layout).await?;
    let mut clients = Clients::start(hosts, WRITE_INTERVAL)?;
    Node::members(nodes).for_each(|it| clients.add(it.host));
    let voters = hosts.voters(leader.host, nodes).await?;
    let successor = Node::members(nodes)
        .find(|it| it.zone != leader.zone && voters.contains(it) == row.successor_votes);
    let successor = successor.context("the other zone has no such member")?;
    prefer(hosts, successor).await?;

    let is_lost = |it: &Node| *it == leader || row.loses_zone && it.zone == leader.zone;
    let (lost, others): (Vec<_>, Vec<_>) = nodes.iter().copied().partition(is_lost);
    let before = clients
        .ledger()
        .acknowledged
        .len()
        .checked_sub(1)
        .context("no client has committed")?;
    hosts.cut_power(&Node::hosts(&lost)).await?;
    tokio::time::sleep(OBSERVATION_DELAY).await;
    let roles = poll("a new leader", async || hosts.roles(&others).await).await?;
    ensure!(
        roles.leader == successor,
        "{} leads instead of {}",
        roles.leader.host,
        successor.host
    );
    verify_commits(&clients, successor.host).await?;
    let acknowledged = clients.ledger().acknowledged.split_off(before);
    Ok(Ledger {
        acknowledged,
        ..Ledger::default()
    }
    .longest_outage())
}

/// Makes `successor` the synchronous standby, and waits until `check` promises a fast failover to it.
async fn prefer(hosts: &Hosts, successor: Node) -> Result<()> {
    let script =
        "echo 'tags: {sync_priority: 2}' >> /etc/primacy/primacy.yml; systemctl reload primacy";
    hosts.run(successor.host, script).await?.success()?;
    await_promise(hosts, successor).await
}
