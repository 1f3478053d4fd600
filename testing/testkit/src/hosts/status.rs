//! Reads the state of a cluster from the output of its commands.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use super::{Host, Hosts, Node};

/// Time between two probes. Each starts processes and makes TLS connections.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for a cluster to settle. It allows for the 90 s that a member may wait for absent ones.
const SETTLING_TIMEOUT: Duration = Duration::from_secs(130);

/// Like [`crate::wait_until`], for probes that run commands. It interrupts none of them.
pub async fn poll<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match probe().await {
            Err(_) if start.elapsed() < SETTLING_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            result => {
                return result.with_context(|| format!("waited {SETTLING_TIMEOUT:?} for {what}"));
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles {
    pub leader: Node,
    /// `None` if the leader is the only member.
    pub synchronous: Option<Node>,
}

impl Hosts {
    async fn json(&self, host: Host, command: &str) -> Result<Value> {
        let output = self.run(host, command).await?;
        serde_json::from_str(&output.stdout).context(output.transcript)
    }

    /// Returns the report of `primacy check`.
    pub async fn check(&self, host: Host) -> Result<Value> {
        self.json(host, "primacy check --json").await
    }

    /// Fails unless `primacy list` shows exactly the members among `nodes`: a leader, and standbys that stream on its timeline.
    pub async fn roles(&self, nodes: &[Node]) -> Result<Roles> {
        let members: Vec<_> = Node::members(nodes).collect();
        let list = self
            .json(
                members.last().context("no member runs")?.host,
                "primacy list -f json",
            )
            .await?;
        let rows = list.as_array().context("`list` prints no array")?;
        ensure!(
            rows.len() == members.len(),
            "{} members run, but `list` shows {list}",
            members.len()
        );
        let (mut leader, mut synchronous) = (None, None);
        for member in members {
            let row = rows.iter().find(|it| it["Host"] == member.host.address());
            let row = row.with_context(|| format!("{} is missing in {list}", member.host))?;
            ensure!(row["TL"] == rows[0]["TL"], "the timelines differ in {list}");
            match row["Role"].as_str().zip(row["State"].as_str()) {
                Some(("Leader", "running")) => leader = Some(member),
                Some(("Sync Standby", "streaming")) => synchronous = Some(member),
                Some(("Replica", "streaming")) => {}
                _ => bail!("{} neither leads nor streams in {list}", member.host),
            }
        }
        ensure!(
            synchronous.is_some() || rows.len() == 1,
            "no standby is synchronous in {list}"
        );
        let leader = leader.with_context(|| format!("no member leads in {list}"))?;
        Ok(Roles {
            leader,
            synchronous,
        })
    }

    /// Returns those of `nodes` that have a vote, according to `primacy store status` on `host`.
    pub async fn voters(&self, host: Host, nodes: &[Node]) -> Result<Vec<Node>> {
        let status = self
            .run(host, "primacy store status -f json")
            .await?
            .success()?;
        let has_vote = |it: &Node| status.contains(&format!("\"{}:2380\"", it.host.address()));
        Ok(nodes.iter().copied().filter(has_vote).collect())
    }
}
