//! Clean shutdown of agents.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, http};

use crate::pause::by_hand;

/// SIGTERM stops the server cleanly and releases the leader key, so a replica takes over before the lease expires. A synchronous standby
/// leaves `/sync` before it stops, so commits do not wait for it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_then_standby_stopped() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let old = cluster.leader().await?;
    let status = cluster.agents[old].sigterm(Duration::from_secs(60)).await?;
    ensure!(status.success(), "the agent ended with {status}");
    ensure!(
        cluster.agents[old].postmaster_pid().is_none(),
        "the server outlived an orderly stop"
    );
    // The replicas watch the key, so only the race and the promotion take time.
    let new = cluster
        .wait_leader_other_than(old, cluster.timing.loop_wait + Duration::from_secs(5))
        .await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    // Simulate a distribution's PostgreSQL service that was left enabled.
    by_hand(&cluster, old, &["start", "-l", "by-hand.log"])?;
    let signal = cluster.agents[old].data_dir().join("standby.signal");
    ensure!(signal.exists(), "there are two primaries");
    cluster.start_agent(old)?;
    let leader = cluster.wait_healthy().await?;
    ensure!(leader == new, "the returned primary took the lead again");

    let standby = cluster.synchronous_standby().await?;
    cluster.agents[standby]
        .sigterm(Duration::from_secs(60))
        .await?;
    let released = format!(
        "{} has opted out of synchronous replication",
        cluster.agents[standby].name
    );
    ensure!(
        cluster.agents[new].log().contains(&released),
        "the standby was gone before it was released"
    );
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.start_agent(standby)?;
    ensure!(cluster.wait_healthy().await? == new, "the lead moved");

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The candidates ask the former leader for its status while its agent exits. Their wait is part of the outage.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exiting_agent_leaves_no_request_waiting() -> Result<()> {
    /// The time after which the API responds without an observation.
    const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
    const REQUEST: &str = "GET /patroni HTTP/1.0\r\nUser-Agent: Patroni/4.1.5\r\n\r\n";
    let mut cluster = crate::cluster(StoreKind::Etcd3).members(1).start().await?;
    let (port, within) = (cluster.agents[0].rest_port, cluster.timing.recovery());
    let ask = async || {
        let (mut sent, mut longest) = (tokio::time::Instant::now(), None);
        while http::exchange(port, REQUEST, within).await.is_ok() {
            longest = longest.max(Some(sent.elapsed()));
            sent = tokio::time::Instant::now();
        }
        longest
    };
    let (first, second, status) = tokio::join!(ask(), ask(), cluster.agents[0].sigterm(within));
    ensure!(status?.success());
    let longest = first.max(second);
    ensure!(longest.is_some_and(|it| it < STATUS_TIMEOUT), "{longest:?}");
    cluster.pass();
    Ok(())
}
