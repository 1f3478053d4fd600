//! The store loses its quorum, and gets it back. The members of `/sync` lose a new leader, and keep their quorum.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};
use serde_json::{Value, json};

use crate::mixed_matrix::wait_all_synchronous;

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

/// The former primary and the third member have every acknowledged commit, and only the former primary may have the last one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_three_members_elect_a_leader_after_a_lost_promotion() -> Result<()> {
    let block = "sh -c 'mkdir {dir}/../first && touch {dir}/blocked && exec sleep 600; true'";
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("synchronous_mode", json!("quorum"))
        .dynamic("synchronous_mode_strict", json!(true))
        .postgresql("pre_promote", json!(block))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    for is_takeover in [false, true] {
        let old = cluster.wait_healthy().await?;
        let silence = format!("primary_silence_timeout={}", u8::from(is_takeover));
        cluster
            .control_ok(&["edit-config", "--force", "--set", &silence])
            .await?;
        if is_takeover {
            cluster.wait_fast_failover().await?;
        }
        wait_all_synchronous(&cluster).await?;
        let third = cluster.others(old)[0];
        let (port, name) = (
            cluster.agents[old].postgres_port,
            &cluster.agents[third].name,
        );
        let stop_sender = format!(
            "COPY (SELECT pid FROM pg_stat_replication WHERE application_name = '{name}') TO PROGRAM 'xargs kill -STOP'"
        );
        sql::execute(port, &stop_sender).await?;
        sql::execute(port, &format!("CREATE TABLE last_{is_takeover} ()")).await?;
        cluster.agents[old].kill_node().await?;

        let candidate = wait_until("a candidate", cluster.timing.recovery(), async || {
            let mut agents = cluster.agents.iter();
            agents
                .position(|agent| std::fs::remove_file(agent.dir.join("blocked")).is_ok())
                .context("no member runs pre_promote")
        })
        .await?;
        ensure!(cluster.agents[candidate].log().contains("taking over from") == is_takeover);
        cluster.agents[candidate].kill_node().await?;
        cluster.start_agent(old)?;
        let new = cluster
            .wait_leader_other_than(candidate, cluster.timing.recovery())
            .await?;
        writer.wait_progress(cluster.timing.recovery()).await?;
        sql::execute(
            cluster.agents[new].postgres_port,
            &format!("TABLE last_{is_takeover}"),
        )
        .await?;
        cluster.start_agent(candidate)?;
        std::fs::remove_dir(cluster.scratch().path().join("first"))?;
    }
    cluster.finish(TestCluster::collect([writer]).await?).await
}
