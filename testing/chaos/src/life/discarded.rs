//! Steps after which `west` must discard commits: a test of its promotion, and a restore in `shop`.

use std::collections::BTreeSet;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use primacy_testkit::hosts::{Host, Node, poll};

use super::forecast::{findings, text};
use super::operator::commands;
use super::schedule::Variant;
use super::{Calm, Life};

/// A commit that no member may have at the end of the step.
const MARK: &str = "CREATE TABLE discarded ()";
const HAS_MARK: &str = "SELECT to_regclass('discarded') IS NOT NULL";

impl Life {
    /// standby-cluster.md, "Test disaster recovery".
    pub(super) async fn test_west(&mut self, fault: Variant, calm: &Calm) -> Result<()> {
        self.promote_for_test().await?;
        self.disturb_shop(fault, calm).await?;
        for node in [calm.roles.leader, self.west[0]] {
            self.await_finding(node, "site.both-writable").await?;
        }
        self.demote_west().await?;
        self.await_discard().await
    }

    /// The same, but the two primaries never reach each other.
    pub(super) async fn test_west_cut(&mut self, fault: Variant, calm: &Calm) -> Result<()> {
        self.block_link().await?;
        self.promote_for_test().await?;
        self.disturb_shop(fault, calm).await?;
        self.demote_west().await?;
        self.hosts
            .unblock(&[&self.nodes[..], &self.west].concat())
            .await?;
        self.await_discard().await
    }

    async fn promote_for_test(&self) -> Result<()> {
        self.clients.set_unrecorded(Node::hosts(&self.west));
        self.hosts
            .run(self.west[0].host, "primacy promote-cluster --test --force")
            .await?
            .success()?;
        let roles = poll("west to settle", async || {
            self.hosts.roles(&self.west).await
        })
        .await?;
        self.query(roles.leader.host, MARK).await.map(drop)
    }

    /// `shop` must accept writes again without an operator, and have every row.
    async fn disturb_shop(&mut self, fault: Variant, calm: &Calm) -> Result<()> {
        let leader = calm.roles.leader;
        if fault == Variant::Failover {
            self.expect(calm.loss_of_host(leader)?);
            self.hosts.cut_power(&[leader.host]).await?;
            self.verify_without(&[&self.west[..], &[leader]].concat())
                .await?;
            return self.hosts.boot(&[leader.host]).await;
        }
        if fault == Variant::Restart {
            let command = format!("primacy restart shop {} --force", leader.name);
            self.hosts.run(leader.host, &command).await?.success()?;
        } else {
            let shop = Node::hosts(&self.nodes);
            self.hosts.cut_power(&shop).await?;
            self.hosts.boot(&shop).await?;
        }
        self.verify_without(&self.west.clone()).await
    }

    /// If both sites have used the same timeline number, the command asks for a new copy.
    async fn demote_west(&self) -> Result<()> {
        let output = self
            .hosts
            .run(self.west[0].host, "primacy demote-cluster --force")
            .await?;
        if !output.transcript.contains("cannot be rewound") {
            output.success()?;
        }
        self.clients.set_unrecorded(Vec::new());
        Ok(())
    }

    /// backups.md, `restore --replace`. The clients keep writing.
    pub(super) async fn restore(&mut self, leader: Node) -> Result<()> {
        let host = leader.host;
        // After a switch of sites, the archive of `shop` lacks the WAL of `west`.
        self.hosts
            .run(host, "primacy backup run")
            .await?
            .success()?;
        // pgBackRest records the end of a backup in whole seconds.
        self.query(host, "SELECT pg_sleep(1)").await?;
        let kept_until = Instant::now();
        let target = self.query(host, "SELECT now()").await?;
        self.query(host, MARK).await?;
        self.writer().await?;
        self.await_rows(&self.west, Instant::now()).await?;
        let former = self
            .clients
            .ledger()
            .acknowledged
            .last()
            .context("no commit")?
            .timeline;

        let command = format!("primacy restore --replace --to '{target}' --force");
        let output = self.hosts.run(host, &command).await?.success()?;
        ensure!(
            output.contains("primacy reinit west"),
            "the restore does not name west: {output}"
        );
        self.clients
            .ledger()
            .acknowledged
            .retain(|it| it.at < kept_until || it.timeline > former);
        let before = output
            .split_once("The former data is in ")
            .and_then(|it| it.1.split_once(". "))
            .with_context(|| format!("the restore does not name the former data: {output}"))?
            .0;
        self.hosts
            .run(
                host,
                &format!("rm -r {before}\nsync -f /etc\nprimacy backup run"),
            )
            .await?
            .success()?;
        self.await_discard().await
    }

    /// Waits until no member has the mark. Each member of `west` gets at most one new copy, if `check` advises that.
    async fn await_discard(&self) -> Result<()> {
        let (host, mut followed) = (self.west[0].host, BTreeSet::new());
        poll("all members to discard the commits", async || {
            let Err(obstacle) = self.verify_discarded().await else {
                return Ok(());
            };
            let report = self.hosts.check(host).await?;
            let advice = findings(&report)
                .filter(|it| it["id"] == "replica.needs-copy")
                .flat_map(|it| commands(text(&it["text"])))
                .filter(|it| it.starts_with("primacy reinit west "));
            for command in advice.filter(|it| followed.insert(it.to_string())) {
                self.log(&format!("  as `check` advises: {command}"));
                self.hosts
                    .run(host, &format!("{command} --force"))
                    .await?
                    .success()?;
            }
            bail!("{obstacle:#}; {}", report["problems"])
        })
        .await
    }

    async fn verify_discarded(&self) -> Result<()> {
        for Node { host, .. } in Node::members(&self.west).chain(Node::members(&self.nodes)) {
            ensure!(
                self.query(host, HAS_MARK).await? == "f",
                "{host} has a discarded commit"
            );
        }
        Ok(())
    }

    async fn query(&self, host: Host, sql: &str) -> Result<String> {
        let script = format!("runuser -u postgres -- psql -Atc \"{sql}\"");
        Ok(self
            .hosts
            .run(host, &script)
            .await?
            .success()?
            .trim()
            .into())
    }
}
