//! What an idle agent costs each store. All packets between agents and store are counted, so the figures of different
//! protocols can be compared.

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{StoreKind, TestCluster};
use serde_json::{Value, json};

use crate::isolation::isolate;
use crate::{idle, start};

const STORES: [(&str, StoreKind); 7] = [
    ("etcd, version 3 of its API", StoreKind::Etcd3),
    ("etcd, version 2 of its API", StoreKind::Etcd),
    ("Consul", StoreKind::Consul),
    ("ZooKeeper", StoreKind::Zookeeper),
    ("Kubernetes, Endpoints", StoreKind::Endpoints),
    ("Kubernetes, ConfigMaps", StoreKind::ConfigMaps),
    ("embedded", StoreKind::Embedded),
];

/// What was sent to and from the store since the counters exist.
#[derive(Clone, Copy, Debug, Default)]
struct Traffic {
    /// Packets to the store that end a message.
    requests: f64,
    /// Both directions, with the headers of IP and TCP.
    bytes: f64,
}

/// Returns a table with a row for each store.
pub(crate) async fn measure(executable: &Path, period: Duration) -> Result<String> {
    isolate()?;
    let mut table = String::from(
        "| store | requests per minute | kB per minute | largest resident memory, MB | start to first REST answer, ms |\n\
         |---|---:|---:|---:|---:|\n",
    );
    for (name, kind) in STORES {
        eprintln!("measuring {name}");
        let row = measure_store(kind, executable, period).await?;
        eprintln!("  {row}");
        writeln!(table, "| {name} | {row} |")?;
    }
    Ok(table)
}

async fn measure_store(kind: StoreKind, executable: &Path, period: Duration) -> Result<String> {
    // Patroni's defaults.
    let mut cluster = TestCluster::builder(kind, executable)
        .dynamic("ttl", json!(30))
        .dynamic("loop_wait", json!(10))
        .dynamic("retry_timeout", json!(10))
        .start()
        .await?;
    idle::wait_rest(&cluster).await?;
    count(&cluster.store.hosts())?;
    let with_agents = traffic_within(period).await?;
    let agents = cluster.agents.len() as f64;
    let mut resident_mb = 0.0_f64;
    for pid in cluster.agents.iter().filter_map(|agent| agent.pid()) {
        resident_mb = resident_mb.max(idle::status(pid, "VmRSS")? / 1024.0);
    }
    let replica = cluster.others(cluster.leader().await?)[0];
    let start = start::first_answer(&mut cluster, replica).await?;
    let mut without = Traffic::default();
    // An API server also sends requests to itself.
    if matches!(kind, StoreKind::Endpoints | StoreKind::ConfigMaps) {
        for agent in &mut cluster.agents {
            agent.sigkill().await?;
        }
        without = traffic_within(period).await?;
    }
    cluster.pass();
    let per_minute =
        |with: f64, without: f64| (with - without).max(0.0) / agents / period.as_secs_f64() * 60.0;
    let requests = per_minute(with_agents.requests, without.requests);
    let kilobytes = per_minute(with_agents.bytes, without.bytes) / 1000.0;
    Ok(format!(
        "{requests:.0} | {kilobytes:.1} | {resident_mb:.1} | {start:.0}"
    ))
}

/// Counts the packets to and from these addresses from now on.
fn count(hosts: &[String]) -> Result<()> {
    let ports: Vec<&str> = hosts
        .iter()
        .filter_map(|host| host.rsplit(':').next())
        .collect();
    let ports = ports.join(", ");
    let rules = format!(
        "table ip traffic\n\
         delete table ip traffic\n\
         table ip traffic {{\n\
             counter requests {{}}\n\
             counter volume {{}}\n\
             chain output {{\n\
                 type filter hook output priority 0;\n\
                 tcp dport {{ {ports} }} tcp flags & psh == psh counter name requests\n\
                 tcp dport {{ {ports} }} counter name volume\n\
                 tcp sport {{ {ports} }} counter name volume\n\
             }}\n\
         }}\n"
    );
    nft(&["-f", "-"], &rules).map(drop)
}

async fn traffic_within(period: Duration) -> Result<Traffic> {
    let before = traffic()?;
    tokio::time::sleep(period).await;
    let after = traffic()?;
    Ok(Traffic {
        requests: after.requests - before.requests,
        bytes: after.bytes - before.bytes,
    })
}

fn traffic() -> Result<Traffic> {
    let answer: Value = serde_json::from_str(&nft(&["-j", "list", "counters"], "")?)?;
    let objects = answer["nftables"].as_array().into_iter().flatten();
    let counters: Vec<&Value> = objects.filter_map(|it| it.get("counter")).collect();
    let value = |name: &str, field: &str| {
        let counter = counters.iter().find(|it| it["name"] == name);
        let value = counter.and_then(|counter| counter[field].as_f64());
        value.with_context(|| format!("nft has no counter {name}"))
    };
    Ok(Traffic {
        requests: value("requests", "packets")?,
        bytes: value("volume", "bytes")?,
    })
}

fn nft(arguments: &[&str], input: &str) -> Result<String> {
    let mut nft = Command::new("nft")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot run nft: install nftables (make setup)")?;
    let mut stdin = nft.stdin.take().context("nft has no input")?;
    stdin.write_all(input.as_bytes())?;
    drop(stdin);
    let output = nft.wait_with_output()?;
    ensure!(output.status.success(), "nft failed, see above");
    Ok(String::from_utf8(output.stdout)?)
}
