//! The store loses its quorum, and gets it back.

use std::time::Instant;

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, wait_until};
use serde_json::Value;

on_both_stores!(store_loses_quorum);

/// The primary cannot renew its lease, and must stop accepting writes before it expires.
async fn store_loses_quorum(store: StoreKind) -> Result<()> {
    // The members would otherwise bridge the outage.
    let builder = crate::cluster(store).dynamic("failsafe_mode", false.into());
    let mut cluster = builder.start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let listed = cluster
        .control_ok(&["store", "status", "-f", "json"])
        .await?;
    let listed: Vec<Value> = serde_json::from_str(&listed)?;
    let mut states: Vec<_> = listed.iter().map(|row| row["State"].as_str()).collect();
    states.sort_unstable();
    let expected = [Some("follower"), Some("follower"), Some("leader")];
    ensure!(states == expected, "{listed:?}");

    let leader = cluster.leader().await?;
    cluster.take_quorum_away(leader).await?;
    let lost = Instant::now();
    let must_stop = lost + cluster.timing.ttl;

    wait_until(
        "writes to be refused",
        2 * cluster.timing.ttl + cluster.timing.loop_wait,
        async || {
            let last = writers[leader].last().map(|last| last.at.elapsed());
            ensure!(
                last.is_none_or(|ago| ago > cluster.timing.loop_wait),
                "the last commit was {last:?} ago"
            );
            ensure!(Instant::now() > must_stop, "the lease may be valid still");
            Ok(())
        },
    )
    .await?;

    let status = cluster.control(&["store", "status"]).await?;
    let reason = String::from_utf8_lossy(&status.stderr).into_owned();
    ensure!(
        !status.status.success() && reason.contains("no response from"),
        "{status:?}"
    );

    let returned = Instant::now();
    cluster.give_quorum_back().await?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    for acknowledged in &ledger.acknowledged {
        ensure!(
            acknowledged.at <= must_stop || acknowledged.at >= returned,
            "a commit was acknowledged {:?} after the store was lost",
            acknowledged.at - lost
        );
    }
    cluster.finish(ledger).await
}
