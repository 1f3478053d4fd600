//! The journal explains past decisions.

use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Failover, StoreKind, TestCluster, wait_until};
use serde_json::json;

/// Problems and the start of an agent do not interrupt a leadership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_entry_names_the_leader() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3).members(2).start().await?;
    let (leader, within) = (cluster.leader().await?, cluster.timing.recovery());
    let since = jiff::Timestamp::now();
    // Without its only standby, the leader has the problem `cluster.no-candidate`. The journal records only its start, and a slow
    // first start of the standby causes it too.
    wait_until("a candidate", within, async || {
        let agent = &cluster.agents[leader];
        let findings = agent.send("POST", "/check", &json!({})).await?.json()?;
        let findings = findings.to_string();
        ensure!(!findings.contains("cluster.no-candidate"), "{findings}");
        Ok(())
    })
    .await?;
    cluster.agents[1 - leader].sigterm(within).await?;
    let path = format!("/journal?since={since}");
    wait_until("a problem", within, async || {
        let journal = cluster.agents[leader].get(&path).await?.to_string();
        ensure!(journal.contains("[cluster.no-candidate]"), "{journal}");
        Ok(())
    })
    .await?;
    cluster.start_agent(1 - leader)?;
    cluster.wait_healthy().await?;
    let name = &cluster.agents[leader].name;
    for agent in &cluster.agents {
        for entry in agent.get(&path).await?.as_array().context("no array")? {
            ensure!(entry["leader"] == **name, "{entry}");
        }
    }
    let reported = cluster.control_ok(&["why"]).await?;
    ensure!(!reported.contains("none since"), "{reported}");
    cluster.pass();
    Ok(())
}

mod quick {
    use super::*;

    /// After a host is lost, `why` shows the old leader, the race, and the winner. The lost member still has its journal when it returns.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_failover_is_explained() -> Result<()> {
        let mut cluster = crate::cluster(StoreKind::Embedded)
            .failover(Failover::Lease)
            .start()
            .await?;
        let writer = cluster.writer().await?;
        let old = cluster.leader().await?;
        let old_name = cluster.agents[old].name.clone();
        cluster.agents[old].kill_node().await?;
        let new = cluster.wait_new_leader(old).await?;
        let new_name = cluster.agents[new].name.clone();
        writer.wait_progress(cluster.timing.failover()).await?;

        let reported = cluster.control_ok(&["why", "--limit", "500"]).await?;
        let sentence = format!("{new_name} took over from {old_name} in ");
        ensure!(
            primacy_testkit::why::answer(&reported, "When").is_ok() && reported.contains(&sentence),
            "{reported}"
        );
        for expected in [
            format!("no member leads; the last leader was {old_name}"),
            format!("{new_name} since "),
            "-> acquire the leader key".into(),
            format!("asked {old_name}: no answer"),
            "-> start: promote".into(),
            // The journal also explains the delay before the failover.
            "WAL streams no longer from ".into(),
        ] {
            ensure!(
                reported.contains(&expected),
                "no {expected:?} in\n{reported}"
            );
        }
        let rows = cluster
            .control_ok(&["why", &new_name, "-f", "json", "--limit", "500"])
            .await?;
        let rows: serde_json::Value = serde_json::from_str(&rows)?;
        let ruled = rows.as_array().into_iter().flatten().any(|row| {
            let reasons = row["reasons"].as_array().into_iter().flatten();
            row["member"] == *new_name && reasons.into_iter().any(|r| r["rule"] == "race.won")
        });
        ensure!(ruled, "the winner does not say why: {rows:#}");

        cluster.start_agent(old)?;
        cluster.wait_healthy().await?;
        let reported = cluster.control_ok(&["why"]).await?;
        let cause = format!("because the lease of {old_name} expired.");
        ensure!(reported.contains(&cause), "{reported}");
        let agent = &cluster.agents[old];
        let journal = agent.get("/journal?limit=5000").await?;
        let begun = journal.as_array().into_iter().flatten().filter(|entry| {
            entry["text"]
                .as_str()
                .is_some_and(|text| text.starts_with("the agent begins"))
        });
        ensure!(begun.count() == 2, "what was before is lost: {journal:#}");
        let path = agent
            .data_dir()
            .with_file_name(format!("{SCOPE}-{old_name}.journal"));
        let mode = std::fs::metadata(&path)
            .with_context(|| path.display().to_string())?
            .permissions()
            .mode();
        ensure!(
            mode & 0o777 == 0o600,
            "{} has mode {mode:o}",
            path.display()
        );

        let ledger = TestCluster::collect([writer]).await?;
        cluster.finish(ledger).await
    }
}
