//! Clusters come up in an empty store: from empty data directories, and from existing data.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::store::Store;
use primacy_testkit::{Failover, Scratch, StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use crate::mixed_tags::check;
use crate::pause::by_hand;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_from_empty_directories() -> Result<()> {
    // Other tests shorten the base backups. This one keeps their default options.
    let builder = TestCluster::builder(crate::store(StoreKind::Embedded), crate::EXECUTABLE);
    let cluster = builder.start().await?;
    let leader = cluster.leader().await?;

    // One was initialised, the others are its copies.
    let mut system_identifiers = Vec::new();
    for agent in &cluster.agents {
        let statement = "select system_identifier::text from pg_control_system()";
        system_identifiers.push(sql::text(agent.postgres_port, statement).await?);
    }
    system_identifiers.dedup();
    ensure!(
        system_identifiers.len() == 1,
        "system identifiers: {system_identifiers:?}"
    );

    // The health checks that load balancers rely on.
    for (index, agent) in cluster.agents.iter().enumerate() {
        let expected = if index == leader {
            [200, 503, 200]
        } else {
            [503, 200, 200]
        };
        for (path, code) in ["/primary", "/replica", "/health"]
            .into_iter()
            .zip(expected)
        {
            check(&cluster, index, path, code).await?;
        }
        let status = agent.get("/patroni").await?;
        ensure!(
            status["patroni"]["scope"] == SCOPE && status["patroni"]["name"] == *agent.name,
            "{status}"
        );
    }

    let writers = vec![cluster.writer().await?];
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The executable works through links named `patroni` and `patronictl`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_the_names_that_are_replaced() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .by_replaced_names()
        .start()
        .await?;
    let version = cluster.control_ok(&["version", SCOPE]).await?;
    ensure!(version.starts_with("patronictl version 5."), "{version}");
    let ledger = TestCluster::collect([cluster.writer().await?]).await?;
    cluster.finish(ledger).await
}

/// The bootstrapping member's host is lost. Another member takes over, and the first sets its incomplete data directory aside on return.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrapper_dies() -> Result<()> {
    let scratch = Scratch::new()?;
    let first = scratch.path().join("first");
    let script = scratch.path().join("hook");
    let text = format!(
        "mkdir {0} 2>/dev/null || exit 0\necho ${{PWD##*/}} > {0}/name\nsleep 600\n",
        first.display()
    );
    scratch.account().write(&script, &text)?;
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .bootstrap("post_bootstrap", json!(format!("sh {}", script.display())))
        .prepare()
        .await?;
    cluster.start_all()?;
    let dead = wait_until("a bootstrap", cluster.timing.recovery(), async || {
        let name = std::fs::read_to_string(first.join("name"))?;
        let position = cluster
            .agents
            .iter()
            .position(|agent| agent.name == name.trim());
        position.ok_or_else(|| anyhow::anyhow!("{name:?} is no member"))
    })
    .await?;
    ensure!(cluster.leader().await.is_err(), "somebody leads already");
    cluster.agents[dead].kill_node().await?;

    // Allow for lease expiry and a full bootstrap.
    let within = cluster.timing.recovery();
    let leader = cluster.wait_leader_other_than(dead, within).await?;
    cluster.start_agent(dead)?;
    ensure!(
        cluster.wait_healthy().await? == leader,
        "the leader changed"
    );
    let data_dir = cluster.agents[dead].data_dir();
    ensure!(
        data_dir.with_extension("failed").exists(),
        "the unfinished cluster was not set aside"
    );
    ensure!(
        !data_dir.with_extension("bootstrap").exists()
            && !cluster.agents[leader]
                .data_dir()
                .with_extension("bootstrap")
                .exists(),
        "a marker was left behind"
    );
    cluster.create_ledger(leader).await?;
    let ledger = TestCluster::collect([cluster.writer().await?]).await?;
    cluster.finish(ledger).await
}

/// The store was emptied. First the primary runs without its agent while the standby's agent starts, then the primary is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_of_a_standby_does_not_depose_a_running_primary() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .failover(Failover::Lease)
        .members(2)
        .start()
        .await?;
    let ledger = TestCluster::collect([cluster.writer().await?]).await?;
    let primary = cluster.leader().await?;
    let standby = 1 - primary;
    let stop_within = Duration::from_secs(60);
    cluster.agents[standby].sigterm(stop_within).await?;
    cluster.agents[primary].sigterm(stop_within).await?;
    empty_store(&cluster).await?;

    by_hand(&cluster, primary, &["start", "-l", "by-hand.log"])?;
    let port = cluster.agents[primary].postgres_port;
    sql::execute(port, "create table only_here (id int)").await?;
    cluster.start_agent(standby)?;
    wait_until_deferred(&cluster, standby).await?;
    cluster.start_agent(primary)?;
    ensure!(
        cluster.wait_healthy().await? == primary,
        "the running primary was deposed"
    );
    sql::execute(port, "insert into only_here values (1)").await?;

    cluster.agents[standby].sigterm(stop_within).await?;
    cluster.agents[primary].kill_node().await?;
    empty_store(&cluster).await?;
    cluster.start_agent(standby)?;
    wait_until_deferred(&cluster, standby).await?;
    let name = cluster.agents[standby].name.clone();
    cluster
        .control_ok(&["failover", SCOPE, "--candidate", &name, "--force"])
        .await?;
    cluster.start_agent(primary)?;
    ensure!(
        cluster.wait_healthy().await? == standby,
        "the chosen standby does not lead"
    );
    cluster.finish(ledger).await
}

/// etcd is lost for so long that the primary is demoted, and is then created again. No agent restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_etcd_gets_the_former_leader_and_its_settings() -> Result<()> {
    // The members would otherwise bridge the outage.
    let builder = crate::cluster(StoreKind::Etcd3).dynamic("failsafe_mode", false.into());
    let mut cluster = builder.start().await?;
    let writer = cluster.writer().await?;
    let primary = cluster.wait_healthy().await?;
    let within = cluster.timing.recovery();
    cluster
        .control_ok(&["edit-config", "--force", "--pg", "work_mem=7MB"])
        .await?;
    let port = cluster.agents[primary].postgres_port;
    let expect = async |statement: &str, expected: &str| -> Result<()> {
        let value = sql::text(port, statement).await?;
        ensure!(value == expected, "{statement}: {value}");
        Ok(())
    };
    wait_until("the new setting", within, async || {
        expect("select current_setting('work_mem')", "7MB").await
    })
    .await?;

    cluster.take_quorum_away(primary).await?;
    wait_until("the demotion", within, async || {
        expect("select pg_is_in_recovery()::text", "true").await
    })
    .await?;
    let Store::Etcd3(etcd) = &mut cluster.store else {
        bail!("not on etcd");
    };
    etcd.create_again("another").await?;

    ensure!(cluster.wait_healthy().await? == primary, "the lead moved");
    let config = cluster.control_ok(&["show-config"]).await?;
    ensure!(config.contains("work_mem: 7MB"), "{config}");
    writer.wait_progress(cluster.timing.failover()).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

async fn empty_store(cluster: &TestCluster) -> Result<()> {
    let Store::Etcd3(etcd) = &cluster.store else {
        bail!("not on etcd");
    };
    for key in [
        "initialize",
        "config",
        "status",
        "history",
        "sync",
        "failover",
        "failsafe",
        "leader",
    ] {
        // Not every cluster has all of them.
        let _ = etcd.delete(&format!("/service/{SCOPE}/{key}")).await;
    }
    Ok(())
}

/// Checks that the member logs advice and does not lead for `ttl`. It publishes `/config` at the end of that period.
async fn wait_until_deferred(cluster: &TestCluster, member: usize) -> Result<()> {
    let agent = &cluster.agents[member];
    let within = cluster.timing.recovery();
    wait_until("the member to publish /config", within, async || {
        let config = agent.get("/config").await?;
        ensure!(config["ttl"].is_number(), "{config}");
        Ok(())
    })
    .await?;
    let advice = format!("run `primacy failover --candidate {}`", agent.name);
    ensure!(agent.log().contains(&advice), "no {advice:?} in the log");
    let status = agent.get("/patroni").await?;
    ensure!(status["role"] == "replica", "{status}");
    ensure!(
        cluster.leader().await.is_err(),
        "{} leads by itself",
        agent.name
    );
    Ok(())
}
