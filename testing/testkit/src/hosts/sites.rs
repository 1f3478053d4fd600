//! The standby cluster `west` of standby-cluster.md, and the network between two sites.

use anyhow::{Context, Result, bail};
use serde_json::Value;

use super::{Host, Hosts, Node, Origin};

impl Hosts {
    /// Creates `west` on new hosts, with an invitation of a member of `shop`.
    pub async fn link_standby_cluster(&mut self, inviter: Host, west: &[Node]) -> Result<()> {
        let (first, others) = west.split_first().context("west has no member")?;
        self.install(first.host).await?;
        self.invite(inviter, first.host, " --standby-cluster west", "")
            .await?;
        for node in others {
            self.join(first.host, *node, Origin::Init).await?;
        }
        Ok(())
    }

    /// Makes the members among `nodes` drop all packets from `others`.
    pub async fn block(&self, nodes: &[Node], others: &[Node]) -> Result<()> {
        let others = Vec::from_iter(others.iter().map(|it| it.host.address())).join(", ");
        // In the hook `output`, the sender would get an error.
        let script = format!(
            "nft 'table ip sites {{ chain cut {{ type filter hook input priority 0; ip saddr {{ {others} }} drop; }}; }}'"
        );
        for node in Node::members(nodes) {
            self.run(node.host, &script).await?.success()?;
        }
        Ok(())
    }

    /// Ends [`Hosts::block`]. A host that has lost its power has lost its rules too.
    pub async fn unblock(&self, running: &[Node]) -> Result<()> {
        for node in Node::members(running) {
            self.run(node.host, "nft 'add table ip sites; delete table ip sites'")
                .await?
                .success()?;
        }
        Ok(())
    }

    /// Returns the leader of a standby cluster. Fails unless `primacy list` shows that all its members stream.
    pub async fn standby_leader(&self, site: &[Node]) -> Result<Node> {
        let host = Node::members(site).next().context("no member runs")?.host;
        let list = self.run(host, "primacy list -f json").await?.success()?;
        let rows: Vec<Value> = serde_json::from_str(&list)?;
        let mut leader = None;
        for member in Node::members(site) {
            let row = rows.iter().find(|it| it["Host"] == member.host.address());
            match row.and_then(|it| it["Role"].as_str().zip(it["State"].as_str())) {
                Some(("Standby Leader", "streaming")) => leader = Some(member),
                Some((_, "streaming")) => {}
                _ => bail!("{} does not stream in {list}", member.host),
            }
        }
        leader.with_context(|| format!("no member leads in {list}"))
    }
}

/// Returns the workstation's command for a switchover between linked sites, of which these hosts are members.
pub fn switch_command(from: Host, to: Host) -> String {
    format!(
        "ssh {to} primacy invite --switchover | ssh {from} primacy switchover-site --to - --force"
    )
}
