//! An upgrade that leaves one standby on the old version.

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{StoreKind, TestCluster, Writer, sql, wait_until};

use super::running::{Running, TIMEOUT};
use super::{cluster, collect, source, target, wait_all_on, writers};

/// Returns the cluster after the upgrade, its kept member, and its writers.
async fn upgrade_and_keep() -> Result<(TestCluster, usize, Vec<Writer>)> {
    let cluster = cluster(StoreKind::Embedded)?.start().await?;
    let writers = writers(&cluster).await?;
    wait_all_on(&cluster, source()?).await?;
    let kept = cluster.synchronous_standby().await?;
    let agent = &cluster.agents[kept];
    let command = Running::upgrade(&cluster, &["--keep", &agent.name, "-p", "work_mem=5MB"])?;
    command.expect(0, "--finish").await?;
    writers[0].wait_progress(cluster.timing.failover()).await?;
    ensure!(agent.postmaster_pid().is_none(), "the kept member runs");
    wait_until("the problem", TIMEOUT, async || {
        let list = cluster.control_ok(&["list"]).await?;
        ensure!(list.contains("upgrade.kept"), "{list}");
        Ok(())
    })
    .await?;
    Ok((cluster, kept, writers))
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long: make test-planned"]
    async fn finish_needs_no_copy() -> Result<()> {
        let (mut cluster, kept, writers) = upgrade_and_keep().await?;
        cluster.agents[kept].sigterm(TIMEOUT).await?;
        let before = cluster.agents[kept].log().len();
        cluster.start_agent(kept)?;
        wait_until("the kept member", TIMEOUT, async || {
            let list = cluster.control_ok(&["list"]).await?;
            ensure!(list.contains("upgrade.kept"), "{list}");
            Ok(())
        })
        .await?;
        let command = Running::start(&cluster, &["--finish"])?;
        command.expect(0, "was upgraded").await?;
        wait_all_on(&cluster, target()?.0).await?;
        let log = cluster.agents[kept].log().split_off(before);
        ensure!(!log.contains("basebackup"), "{log}");
        let ledger = collect(&cluster, writers).await?;
        cluster.finish(ledger).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long: make test-planned"]
    async fn revert_returns_the_commits_from_before() -> Result<()> {
        let (cluster, kept, writers) = upgrade_and_keep().await?;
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
