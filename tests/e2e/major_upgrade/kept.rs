//! An upgrade that leaves one standby on the old version.

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{StoreKind, TestCluster, Writer, sql, wait_until};

use super::running::{Running, TIMEOUT};
use super::{cluster, collect, source, target, wait_all_on, writers};

/// A cluster after `upgrade --keep`.
pub(crate) struct Kept {
    pub(crate) cluster: TestCluster,
    pub(crate) member: usize,
    writers: Vec<Writer>,
}

impl Kept {
    pub(crate) async fn upgrade(cluster: TestCluster) -> Result<Self> {
        let writers = writers(&cluster).await?;
        wait_all_on(&cluster, source()?).await?;
        let member = cluster.synchronous_standby().await?;
        let name = &cluster.agents[member].name;
        let command = Running::upgrade(&cluster, &["--keep", name, "-p", "work_mem=5MB"])?;
        command.expect(0, "--finish").await?;
        writers[0].wait_progress(cluster.timing.failover()).await?;
        let kept = Self {
            cluster,
            member,
            writers,
        };
        kept.wait_reported().await?;
        Ok(kept)
    }

    async fn wait_reported(&self) -> Result<()> {
        let agent = &self.cluster.agents[self.member];
        wait_until("the kept member", TIMEOUT, async || {
            agent.get("/patroni").await?;
            let list = self.cluster.control_ok(&["list"]).await?;
            ensure!(list.contains("upgrade.kept"), "{list}");
            Ok(())
        })
        .await?;
        ensure!(agent.postmaster_pid().is_none(), "the kept member runs");
        Ok(())
    }

    pub(crate) async fn restart_agent(&mut self) -> Result<()> {
        self.cluster.agents[self.member].sigterm(TIMEOUT).await?;
        self.cluster.start_agent(self.member)?;
        self.wait_reported().await
    }

    /// Upgrades the kept member, which must need no copy.
    pub(crate) async fn finish(self) -> Result<()> {
        let Self {
            cluster,
            member,
            writers,
        } = self;
        let before = cluster.agents[member].log().len();
        let command = Running::start(&cluster, &["--finish"])?;
        command.expect(0, "was upgraded").await?;
        wait_all_on(&cluster, target()?.0).await?;
        let log = cluster.agents[member].log().split_off(before);
        ensure!(!log.contains("basebackup"), "{log}");
        let ledger = collect(&cluster, writers).await?;
        cluster.finish(ledger).await
    }

    /// Returns to the old version, which must have exactly the commits from before the upgrade.
    pub(crate) async fn revert(self) -> Result<()> {
        let Self {
            cluster,
            member: kept,
            writers,
        } = self;
        let mut ledger = collect(&cluster, writers).await?;
        let rows = "select count(*) || ' ' || sum(hashtext(writer || ' ' || seq)) from ledger";
        let old_rows = format!("{rows} where major = {}", source()?);
        let port = cluster.agents[cluster.leader().await?].postgres_port;
        let before = sql::text(port, &old_rows).await?;

        let command = Running::start(&cluster, &["--revert"])?;
        command.expect(0, "primacy reinit").await?;
        let port = cluster.agents[kept].postgres_port;
        ensure!(cluster.leader().await? == kept);
        ensure!(sql::text(port, rows).await? == before);
        ensure!(sql::text(port, "show work_mem").await? == "4MB");
        for member in cluster.others(kept) {
            let agent = &cluster.agents[member];
            ensure!(agent.postmaster_pid().is_none(), "{} runs", agent.name);
            (cluster.control_ok(&["reinit", SCOPE, &agent.name, "--force"])).await?;
        }
        wait_all_on(&cluster, source()?).await?;
        ledger.acknowledged.retain(|it| it.timeline < 1000);
        cluster.finish(ledger).await
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn finish_needs_no_copy() -> Result<()> {
        let mut kept = Kept::upgrade(cluster(StoreKind::Embedded)?.start().await?).await?;
        kept.restart_agent().await?;
        kept.finish().await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn revert_returns_the_commits_from_before() -> Result<()> {
        let kept = Kept::upgrade(cluster(StoreKind::Embedded)?.start().await?).await?;
        kept.revert().await
    }
}
