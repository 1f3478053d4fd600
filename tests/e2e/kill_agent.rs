//! The primary's agent is killed while its server keeps running.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, wait_until};
use serde_json::json;

/// The new agent adopts the server and its fence without a restart or failover, even if `data_dir` has a symlink and a trailing slash.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_returns_within_ttl() -> Result<()> {
    // Long enough for an agent to start on a busy machine.
    let ttl = Duration::from_secs(20);
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("ttl", json!(ttl.as_secs()))
        .prepare()
        .await?;
    for agent in &cluster.agents {
        std::os::unix::fs::symlink(&agent.dir, agent.dir.join("link"))?;
        let text = std::fs::read_to_string(&agent.config)?;
        let plain = format!("data_dir: {}\n", agent.data_dir().display());
        ensure!(text.contains(&plain), "{text}");
        let linked = format!("data_dir: {}/link/data/\n", agent.dir.display());
        let text = text.replace(&plain, &linked);
        cluster.scratch().account().write(&agent.config, &text)?;
    }
    cluster.start_all()?;
    let leader = cluster.wait_healthy().await?;
    cluster.create_ledger(leader).await?;
    let writer = cluster.writer().await?;

    let postmaster = cluster.agents[leader].postmaster_pid();
    let killed = cluster.agents[leader].pid();
    cluster.agents[leader].sigkill().await?;
    ensure!(
        cluster.agents[leader].postmaster_pid() == postmaster,
        "the server did not outlive its agent"
    );
    cluster.start_agent(leader)?;
    ensure!(
        cluster.agents[leader].pid() != killed,
        "the agent is the killed one"
    );
    wait_until("the new agent to lead", ttl, async || {
        ensure!(cluster.leader().await? == leader, "another leads");
        Ok(())
    })
    .await?;

    // Long enough for an unrenewed lease to expire and a failover to start.
    let quiet_until = tokio::time::Instant::now() + ttl + cluster.timing.loop_wait;
    while tokio::time::Instant::now() < quiet_until {
        writer.wait_progress(ttl).await?;
        ensure!(
            cluster.agents[leader].postmaster_pid() == postmaster,
            "the server was restarted"
        );
    }
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");

    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// With fencing off, the agent is killed during a slow promotion, and another member takes over. The restarted agent must keep its standby
/// from becoming a second primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_returns_to_an_unfinished_promotion() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).prepare().await?;
    // Both members create timeline 2, and pg_rewind cannot tell them apart.
    cluster.allows_failed_rewinds = true;
    for agent in &cluster.agents {
        let hold = agent.dir.join("hold");
        let text = std::fs::read_to_string(&agent.config)?;
        let section = "\npostgresql:\n";
        ensure!(text.contains(section), "{text}");
        let command = format!("while [ -e {} ]; do sleep 0.1; done", hold.display());
        let text = text.replace(
            section,
            &format!("{section}  recovery_conf: {{recovery_end_command: '{command}'}}\n"),
        );
        let account = cluster.scratch().account();
        account.write(&agent.config, &format!("{text}fencing: {{mode: off}}\n"))?;
    }
    cluster.start_all()?;
    let old = cluster.wait_healthy().await?;
    cluster.create_ledger(old).await?;
    let writer = cluster.writer().await?;
    let new = cluster.synchronous_standby().await?;
    let hold = cluster.agents[new].dir.join("hold");
    cluster.scratch().account().write(&hold, "")?;

    cluster.agents[old].kill_node().await?;
    let marker = cluster.agents[new].data_dir().join("primacy.promoting");
    let timeout = cluster.timing.failover();
    wait_until("the promotion to begin", timeout, async || {
        ensure!(marker.exists(), "no {}", marker.display());
        Ok(())
    })
    .await?;
    let postmaster = cluster.agents[new].postmaster_pid();
    cluster.agents[new].sigkill().await?;
    cluster.start_agent(old)?;
    wait_until("the old primary to lead again", timeout, async || {
        let status = cluster.agents[old].check("/primary").await?;
        ensure!(status == 200, "{status}");
        Ok(())
    })
    .await?;
    ensure!(
        marker.exists() && cluster.agents[new].postmaster_pid() == postmaster,
        "the promotion did not outlive its agent"
    );

    cluster.start_agent(new)?;
    wait_until("the promotion to be given up", timeout, async || {
        let now = cluster.agents[new].postmaster_pid();
        ensure!(now != postmaster, "{now:?} is still being promoted");
        Ok(())
    })
    .await?;
    std::fs::remove_file(&hold)?;
    ensure!(
        cluster.wait_healthy().await? == old,
        "whose promotion was given up leads"
    );
    writer.wait_progress(timeout).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Only the fence can stop the old server. It must acknowledge nothing after the takeover, and it rejoins when its agent returns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_returns_after_ttl() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let old = cluster.leader().await?;
    cluster.agents[old].sigkill().await?;
    let new = cluster.wait_new_leader(old).await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    cluster.start_agent(old)?;
    ensure!(
        cluster.wait_healthy().await? == new,
        "the returned primary took the lead again"
    );

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}
