//! The standby cluster `west` of standby-cluster.md, and the loss of the link or of a site.
//!
//! The router and the archive belong to `shop`, so each step ends with `shop` as the primary site.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use primacy_testkit::hosts::{Node, Origin, poll};
use tokio::time::sleep;

use super::forecast::{Promise, findings};
use super::operator::commands;
use super::{Calm, Life};
use crate::verdicts::GRACE;

/// Maximum time until `west` receives WAL again after a failover in either site.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a site commits without its link before it is lost, so that it has rows to save.
const ISOLATION_DELAY: Duration = Duration::from_secs(2);

impl Life {
    /// standby-cluster.md, "Create a standby cluster". With three members, one is outside `/sync` when `west` has been the primary site.
    pub(super) async fn link(&mut self, inviter: Node) -> Result<()> {
        self.expect(Some(Promise::PLANNED));
        let west = [(); 3].map(|()| self.new_west_member());
        self.hosts.link_standby_cluster(inviter.host, &west).await?;
        for member in &self.west {
            self.clients.add(member.host);
        }
        Ok(())
    }

    fn new_west_member(&mut self) -> Node {
        self.newest_host.0 += 1;
        let node = Node::member(self.newest_host, None);
        self.west.push(node);
        node
    }

    pub(super) async fn cut_link(&mut self, calm: &Calm) -> Result<()> {
        self.expect(Some(Promise::PLANNED));
        self.block_link().await?;
        for node in [calm.roles.leader, self.west[0]] {
            self.await_finding(node, "site.disconnected").await?;
        }
        self.hosts
            .unblock(&[&self.nodes[..], &self.west].concat())
            .await
    }

    /// Returns the lost member, which is still off.
    pub(super) async fn lose_west_leader(&mut self, calm: &Calm) -> Result<Node> {
        self.expect(Some(Promise::PLANNED));
        let lost = self.standby_leader(&self.west).await?;
        let failover = &calm.west_report["failover"];
        let seconds = failover["seconds"].as_u64();
        let seconds =
            seconds.with_context(|| format!("`check` promises no failover in west: {failover}"))?;
        self.hosts.cut_power(&[lost.host]).await?;
        self.verify_west_follows(&[lost], Duration::from_secs(seconds))
            .await?;
        Ok(lost)
    }

    pub(super) async fn replace_west_leader(&mut self, calm: &Calm) -> Result<()> {
        let lost = self.lose_west_leader(calm).await?;
        self.west.retain(|it| *it != lost);
        let (inviter, new) = (self.west[0].host, self.new_west_member());
        self.hosts.join(inviter, new, Origin::Init).await?;
        self.clients.add(new.host);
        let command = format!("primacy forget {} --force", lost.name);
        self.hosts.run(inviter, &command).await?.success()?;
        self.hosts.discard(lost.host).await
    }

    /// Both sites lose their power, and `shop` must start without an answer of `west`.
    pub(super) async fn start_alone(&mut self) -> Result<()> {
        let (shop, west) = (Node::hosts(&self.nodes), Node::hosts(&self.west));
        self.hosts.cut_power(&[&shop[..], &west].concat()).await?;
        self.hosts.boot(&shop).await?;
        self.verify_without(&self.west.clone()).await?;
        self.hosts.boot(&west).await
    }

    /// standby-cluster.md, "Fail over to the standby cluster" and "Rejoin the former primary cluster". The hosts boot before the operator acts.
    pub(super) async fn lose_site(&mut self, calm: &Calm) -> Result<()> {
        let (shop, former) = (Node::hosts(&self.nodes), calm.roles.leader);
        self.block_link().await?;
        sleep(ISOLATION_DELAY).await;
        self.hosts.cut_power(&shop).await?;
        self.oracle.allow_loss_before(Instant::now());
        self.hosts.unblock(&self.west).await?;
        let script = "primacy promote-cluster --force\nprimacy edit-config --force -s slots.site_shop.type=physical";
        self.hosts.run(self.west[0].host, script).await?.success()?;
        let excused = self.oracle.excused_rows;
        self.verify_west_leads().await?;

        self.hosts.boot(&shop).await?;
        self.await_finding(former, "site.superseded").await?;
        let output = self
            .hosts
            .run(former.host, "primacy demote-cluster --force")
            .await?;
        let copy = commands(&output.transcript)
            .filter(|it| it.starts_with("primacy reinit "))
            .last();
        if let Some(command) = copy.filter(|_| !output.succeeded) {
            self.complain(format!("shop has stayed read-only, but needs `{command}`"));
            self.hosts
                .run(former.host, &format!("{command} --force"))
                .await?
                .success()?;
        } else {
            output.success()?;
        }
        if self.oracle.excused_rows > excused {
            self.await_finding(former, "member.lost-commits").await?;
        }
        self.switch_back().await
    }

    pub(super) async fn block_link(&self) -> Result<()> {
        self.hosts.block(&self.west, &self.nodes).await?;
        self.hosts.block(&self.nodes, &self.west).await
    }

    pub(super) async fn await_finding(&self, node: Node, id: &str) -> Result<()> {
        let found = poll(
            &format!("`check` on {} to report {id}", node.host),
            async || {
                if self.verify_single_writer().is_ok() {
                    let report = self.hosts.check(node.host).await?;
                    ensure!(findings(&report).any(|it| it["id"] == id), "{report}");
                }
                Ok(())
            },
        )
        .await;
        self.verify_single_writer().and(found)
    }

    /// Waits until all members of a standby cluster stream, and returns its leader.
    pub(super) async fn standby_leader(&self, site: &[Node]) -> Result<Node> {
        let streams = async || self.hosts.standby_leader(site).await;
        poll("the standby cluster to stream", streams).await
    }

    /// Checks that the other members of `west` soon get a new row, at most `delay` later than usual.
    pub(super) async fn verify_west_follows(
        &mut self,
        absent: &[Node],
        delay: Duration,
    ) -> Result<()> {
        let present = Node::without(&self.west, absent);
        if present.is_empty() {
            return Ok(());
        }
        self.writer().await?;
        let start = Instant::now();
        self.await_rows(&present, start).await?;
        let text = format!("west had a new row after {:.1?}", start.elapsed());
        match start.elapsed() > delay + FOLLOW_TIMEOUT + GRACE {
            true => self.complain(text),
            false => self.log(&format!("  {text}")),
        }
        Ok(())
    }

    /// Waits until `west` is a complete cluster that accepts writes, and checks its rows.
    pub(super) async fn verify_west_leads(&mut self) -> Result<()> {
        let roles = poll("west to settle", async || {
            self.hosts.roles(&self.west).await
        })
        .await?;
        self.writer().await?;
        self.verify_single_writer()?;
        self.verify_rows(roles.leader, &self.west.clone()).await
    }
}
