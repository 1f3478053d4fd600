//! A release begins a major upgrade with `--keep`, and this build ends it.

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, wait_until};

use super::agents::{TEST_TIMEOUT, install, start, unpack, upgrade_member};
use crate::major_upgrade::{self, Kept};

pub(super) async fn finish(commit: &str) -> Result<()> {
    left_by(commit).await?.finish().await
}

pub(super) async fn revert(commit: &str) -> Result<()> {
    left_by(commit).await?.revert().await
}

/// Runs the major upgrade with the release's agents and command, and then replaces all agents.
async fn left_by(commit: &str) -> Result<Kept> {
    let mut cluster = major_upgrade::cluster(StoreKind::Embedded)?
        .prepare()
        .await?;
    let old = unpack(&cluster, commit)?;
    start(&mut cluster, &old).await?;
    let new = std::mem::replace(&mut cluster.executable, old);
    let mut kept = Kept::upgrade(cluster).await?;
    kept.cluster.executable = new.clone();

    install(&kept.cluster.agents[kept.member], &new)?;
    kept.restart_agent().await?;
    let cluster = &mut kept.cluster;
    let leader = cluster.leader().await?;
    let standby = 3 - leader - kept.member;
    upgrade_member(cluster, standby, false).await?;
    wait_until("the switchover", TEST_TIMEOUT, async || {
        // The leader may not have read its new synchronous standby yet.
        let output = cluster.control_ok(&["switchover", "--force"]).await?;
        ensure!(!output.contains("Switchover failed"), "{output}");
        Ok(())
    })
    .await?;
    ensure!(cluster.wait_new_leader(leader).await? == standby);
    upgrade_member(cluster, leader, false).await?;
    Ok(kept)
}
