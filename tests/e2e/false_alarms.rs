//! The primary is alive, and only looks silent. It stays the leader, or its replacement does little harm and is not repeated.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Signal, StoreKind, processes, sql, wait_until};
use serde_json::json;

use crate::partition::on_network;
use crate::silent_primary::Scenario;

impl Scenario {
    pub(crate) async fn ensure_no_seal(&self) -> Result<()> {
        self.writers[1 + self.old]
            .wait_progress(self.cluster.timing.failover())
            .await?;
        for standby in self.cluster.others(self.old) {
            let log = self.cluster.agents[standby].log();
            ensure!(!log.contains("refusing WAL"), "{log}");
        }
        Ok(())
    }

    async fn pause_host(&self, millis: u64) {
        let wake = self.freeze();
        tokio::time::sleep(Duration::from_millis(millis)).await;
        wake();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wal_is_contact_and_a_needless_failover_is_not_repeated() -> Result<()> {
    let mut scenario = Scenario::start(crate::cluster(StoreKind::Etcd3)).await?;
    let leader = &scenario.cluster.agents[scenario.old];
    let postmaster = leader.postmaster_pid().context("no postmaster")?;
    leader.sigstop()?;
    processes::signal(postmaster, Signal::SIGSTOP);
    tokio::time::sleep(Duration::from_secs(2)).await;
    processes::signal(postmaster, Signal::SIGCONT);
    leader.sigcont()?;
    scenario.ensure_no_seal().await?;

    let wake = scenario.freeze();
    let (cluster, standby) = (&scenario.cluster, (scenario.old + 1) % 3);
    // The host must wake before its lease has expired.
    let takeover = wait_until("the takeover", cluster.timing.failover(), async || {
        let pulse = cluster.agents[standby].get("/pulse").await?;
        let leader = pulse["leader"].as_str();
        ensure!(leader.is_some_and(|it| it != cluster.agents[scenario.old].name));
        Ok(())
    })
    .await;
    wake();
    takeover?;
    scenario.old = scenario.cluster.wait_new_leader(scenario.old).await?;
    let cluster = &scenario.cluster;
    wait_until(
        "the advice",
        cluster.timing.recovery() + Duration::from_secs(30),
        async || {
            let list = cluster.control(&["list"]).await?;
            let text = String::from_utf8_lossy(&[list.stdout, list.stderr].concat()).into_owned();
            ensure!(text.contains("primary_silence_timeout=3"), "{text}");
            Ok(())
        },
    )
    .await?;
    cluster.wait_healthy().await?;
    tokio::time::sleep(cluster.timing.ttl).await;
    scenario.pause_host(1500).await;
    let leader = scenario.old;
    scenario.finish(leader).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_link_deposes_no_idle_leader_as_root() -> Result<()> {
    let cluster = on_network(StoreKind::Etcd3).store_apart().start().await?;
    let leader = cluster.wait_fast_failover().await?;
    cluster
        .network()?
        .delay(leader, Duration::from_millis(150), &cluster.member_ports())?;
    tokio::time::sleep(Duration::from_secs(5)).await;
    for agent in &cluster.agents {
        ensure!(!agent.log().contains("refusing WAL"), "{}", agent.log());
    }
    cluster.network()?.end_delays()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_pg_rewind_a_pause_causes_no_failover() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .merge_dynamic("postgresql", &json!({"use_pg_rewind": false}));
    let scenario = Scenario::start(cluster).await?;
    scenario.pause_host(2000).await;
    scenario.ensure_no_seal().await?;
    let check = scenario.cluster.control(&["check"]).await?;
    let text = String::from_utf8_lossy(&check.stdout);
    ensure!(text.contains("The standbys wait 5 s"), "{text}");
    let leader = scenario.old;
    scenario.finish(leader).await
}

/// The asynchronous standby is ahead when the leader falls silent, and the leader offers it more WAL before the promotion.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_other_standby_follows_without_a_repair_as_root() -> Result<()> {
    let builder = on_network(StoreKind::Embedded)
        .merge_dynamic("postgresql", &json!({"use_pg_rewind": false}))
        .dynamic("synchronous_mode_strict", json!(true))
        .dynamic("primary_silence_timeout", json!(1))
        .dynamic("standby_silence_timeout", json!(0))
        .postgresql("pre_promote", json!("sleep 1.5"));
    let scenario = Scenario::start(builder).await?;
    let (cluster, old) = (&scenario.cluster, scenario.old);
    let (network, timeout) = (cluster.network()?, cluster.timing.failover());
    let candidate = cluster.synchronous_standby().await?;
    let other = 3 - old - candidate;
    let port = |member: usize| cluster.agents[member].postgres_port;
    let write = async |table: &str| {
        sql::execute(
            port(old),
            &format!("SET synchronous_commit = local; CREATE TABLE {table} ()"),
        )
        .await
    };

    network.cut(old, candidate, Some(&[port(old)]))?;
    write("before_silence").await?;
    wait_until("the table", timeout, async || {
        sql::execute(port(other), "TABLE before_silence").await
    })
    .await?;
    network.cut_off(old, None)?;
    write("during_silence").await?;
    wait_until("the takeover", timeout, async || {
        ensure!(cluster.agents[candidate].log().contains("taking over from"));
        Ok(())
    })
    .await?;
    cluster.agents[old].sigstop()?;
    network.heal()?;

    scenario.writers[1 + candidate]
        .wait_progress(timeout)
        .await?;
    sql::execute(port(candidate), "TABLE before_silence").await?;
    ensure!(
        sql::execute(port(other), "TABLE during_silence")
            .await
            .is_err()
    );
    cluster.agents[old].sigcont()?;
    let ledger = primacy_testkit::TestCluster::collect(scenario.writers).await?;
    ledger.verify_durable(port(candidate)).await?;
    scenario.cluster.pass();
    Ok(())
}
