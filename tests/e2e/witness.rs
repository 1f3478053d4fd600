//! Two agents and a witness: any one of the three machines may be lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Failover, StoreKind, TestCluster, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_one_of_three_is_lost() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded)
        .failover(Failover::Lease)
        .members(2)
        .witness();
    let mut cluster = builder.by_replaced_names().start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    // Lose the primary. The witness preserves the quorum that the failover needs.
    let old = cluster.leader().await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == new, "the lead moved");

    // Lose the witness. Writes and switchovers still work.
    cluster.witness()?.sigkill().await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    ensure!(cluster.leader().await? == new, "the lead moved");
    let (from, to) = (&cluster.agents[new].name, &cluster.agents[old].name);
    let switchover = [
        "switchover",
        "--force",
        "--primary",
        from,
        "--candidate",
        to,
        "e2e",
    ];
    cluster.control_ok(&switchover).await?;
    ensure!(cluster.wait_healthy().await? == old, "the lead stayed");

    // Lose the replica after the witness has returned.
    let scratch = cluster.scratch().path().to_owned();
    let reported = cluster.witness()?.log().len();
    cluster.start_all()?;
    wait_until(
        "the witness to take part again",
        Duration::from_secs(30),
        async || {
            let witness = cluster.witness.as_ref().context("none")?;
            let log = witness.log();
            let since_its_start = log.get(reported..).unwrap_or_default();
            // Right after its start, the witness is a follower without a leader.
            let mut reported = since_its_start.lines().rev();
            let last = reported.find(|line| line.contains("a witness: "));
            let takes_part = ["a witness: follower; ", "a witness: leader; "];
            ensure!(
                last.is_some_and(
                    |last| takes_part.iter().any(|reported| last.contains(reported))
                        && !last.contains("no member leads")
                ),
                "{log}"
            );
            Ok(())
        },
    )
    .await?;
    cluster.agents[new].kill_node().await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    ensure!(cluster.leader().await? == old, "the lead moved");
    cluster.start_agent(new)?;
    ensure!(cluster.wait_healthy().await? == old, "the lead moved");

    // The witness persists its part of the store and shuts down cleanly.
    ensure!(scratch.join("witness/raft").is_dir(), "it keeps nothing");
    let status = cluster.witness()?.sigterm(Duration::from_secs(20)).await?;
    ensure!(status.success(), "the witness ended with {status}");
    cluster.start_all()?;
    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}
