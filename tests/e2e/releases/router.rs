//! Routers and agents of different releases.

use anyhow::Result;
use primacy_testkit::{StoreKind, TestCluster};

use super::agents::{start, switch_over, unpack, upgrade_member};
use crate::router::Application;

/// An old and a new router keep their sessions through switchovers between old agents, from an old to a new one, and between new ones.
pub(super) async fn both_routers_serve_both_agents(commit: &str) -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .steady()
        .prepare()
        .await?;
    let old = unpack(&cluster, commit)?;
    let first = start(&mut cluster, &old).await?;
    let new = std::mem::replace(&mut cluster.executable, old.clone());
    let behind_old = Application::start(&cluster).await?;
    cluster.executable = new.clone();
    let behind_new = Application::start(&cluster).await?;
    let writer = cluster.writer().await?;

    let second = switch_over(&cluster, &new, first).await?;
    for replica in cluster.others(second) {
        upgrade_member(&mut cluster, replica, false).await?;
        cluster.wait_healthy().await?;
    }
    let third = switch_over(&cluster, &new, second).await?;
    upgrade_member(&mut cluster, second, false).await?;
    cluster.wait_healthy().await?;
    switch_over(&cluster, &old, third).await?;

    behind_old.finish().await?;
    behind_new.finish().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}
