//! The host of the primary falls silent, and its synchronous standbys replace it before its lease has expired.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{
    ClusterBuilder, Implementation, Network, Signal, StoreKind, TestCluster, Writer, processes,
    sql, wait_until,
};
use serde_json::json;

use crate::partition::on_network;

/// A cluster with clients, whose leader may be replaced.
pub(crate) struct Scenario {
    pub(crate) cluster: TestCluster,
    pub(crate) old: usize,
    /// The first one follows the primary.
    pub(crate) writers: Vec<Writer>,
}

impl Scenario {
    pub(crate) async fn start(builder: ClusterBuilder) -> Result<Self> {
        let cluster = builder.start().await?;
        let old = cluster.wait_fast_failover().await?;
        let mut writers = vec![cluster.writer().await?];
        writers.extend(cluster.direct_writers());
        Ok(Scenario {
            cluster,
            old,
            writers,
        })
    }

    pub(crate) async fn journal(&self, member: usize) -> Result<String> {
        Ok(self.cluster.agents[member]
            .get("/journal")
            .await?
            .to_string())
    }

    /// Stops all processes of the old leader, until the returned function is called.
    pub(crate) fn freeze(&self) -> impl FnOnce() + use<> {
        let node = self.cluster.agents[self.old].node();
        let send = move |signal| {
            for pid in node.server.iter().chain(&node.agent) {
                processes::signal(*pid, signal);
            }
        };
        send(Signal::SIGSTOP);
        move || send(Signal::SIGCONT)
    }

    /// Waits until another member acknowledges commits, and returns it. It must not have waited for the lease.
    pub(crate) async fn wait_takeover(&self) -> Result<usize> {
        let new = self.cluster.wait_new_leader(self.old).await?;
        let journal = self.journal(new).await?;
        ensure!(journal.contains("seal.takeover"), "{journal}");
        self.writers[1 + new]
            .wait_progress(self.cluster.timing.failover())
            .await?;
        Ok(new)
    }

    pub(crate) async fn finish(self, leader: usize) -> Result<()> {
        ensure!(
            self.cluster.wait_healthy().await? == leader,
            "the leader has changed"
        );
        let ledger = TestCluster::collect(self.writers).await?;
        self.cluster.finish(ledger).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_lost_as_root() -> Result<()> {
    let scenario = Scenario::start(on_network(StoreKind::Embedded)).await?;
    let cluster = &scenario.cluster;
    cluster.network()?.cut_off(scenario.old, None)?;
    let new = scenario.wait_takeover().await?;
    // The new primary must have every commit that the old one acknowledges before its lease expires.
    wait_until(
        "the old primary to stop",
        cluster.timing.failover(),
        async || {
            ensure!(cluster.leader().await? == new);
            Ok(())
        },
    )
    .await?;
    cluster.network()?.heal()?;
    scenario.finish(new).await
}

/// The lease is so long that the second failure falls into the first `ttl` of the new leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_is_replaced_as_fast_as_any_other() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded).dynamic("ttl", json!(120));
    let cluster = builder.start().await?;
    let old = cluster.switch_over().await?;
    let mut writers = vec![cluster.writer().await?];
    writers.extend(cluster.direct_writers());
    let scenario = Scenario {
        cluster,
        old,
        writers,
    };
    let wake = scenario.freeze();
    let new = scenario.wait_takeover().await;
    wake();
    scenario.finish(new?).await
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_frozen_host_wakes_after_one_of_two_candidates_has_taken_over() -> Result<()> {
        let cluster =
            crate::cluster(StoreKind::Embedded).dynamic("synchronous_mode", json!("quorum"));
        let scenario = Scenario::start(cluster).await?;
        let wake = scenario.freeze();
        let new = scenario.wait_takeover().await;
        wake();
        scenario.finish(new?).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_freeze_and_a_restart_of_the_agent_depose_no_leader() -> Result<()> {
    let mut scenario = Scenario::start(crate::cluster(StoreKind::Etcd3)).await?;
    let (old, timeout) = (scenario.old, scenario.cluster.timing.failover());
    let wake = scenario.freeze();
    tokio::time::sleep(Duration::from_millis(500)).await;
    wake();
    scenario.writers[1 + old].wait_progress(timeout).await?;

    scenario.cluster.agents[old].sigkill().await?;
    // The agent is away for longer than `primary_silence_timeout`.
    tokio::time::sleep(Duration::from_secs(3)).await;
    scenario.writers[1 + old].wait_progress(timeout).await?;
    scenario.cluster.start_agent(old)?;
    for standby in scenario.cluster.others(old) {
        let journal = scenario.journal(standby).await?;
        ensure!(!journal.contains("refusing WAL"), "{journal}");
    }
    scenario.finish(old).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_blocks_replay_on_the_candidate() -> Result<()> {
    let parameters = json!({"parameters": {"max_standby_streaming_delay": -1}});
    let scenario = Scenario::start(
        crate::cluster(StoreKind::Embedded).merge_dynamic("postgresql", &parameters),
    )
    .await?;
    let cluster = &scenario.cluster;
    let candidate = cluster.synchronous_standby().await?;
    let primary = cluster.agents[scenario.old].postgres_port;
    sql::execute(
        primary,
        "SET synchronous_commit = remote_apply; CREATE TABLE report ()",
    )
    .await?;
    let reader = sql::connect(cluster.agents[candidate].postgres_port, "report").await?;
    reader.batch_execute("BEGIN; TABLE report").await?;
    sql::execute(primary, "DROP TABLE report").await?;

    let wake = scenario.freeze();
    let new = scenario.wait_takeover().await;
    wake();
    ensure!(new? == candidate && reader.batch_execute("COMMIT").await.is_err());
    scenario.finish(candidate).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_candidate_is_lost_before_its_promotion() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Etcd3).postgresql(
        "pre_promote",
        json!("sh -c 'mkdir {dir}/../first && exec sleep 600; true'"),
    );
    let mut scenario = Scenario::start(cluster).await?;
    let cluster = &mut scenario.cluster;
    let candidate = cluster.synchronous_standby().await?;
    cluster.agents[scenario.old].kill_node().await?;
    wait_until("the takeover", cluster.timing.failover(), async || {
        Ok(cluster.scratch().path().join("first").metadata()?)
    })
    .await?;
    ensure!(cluster.agents[candidate].log().contains("taking over from"));
    cluster.agents[candidate].kill_node().await?;

    // The old leader is in `/sync`, and has every commit.
    cluster.start_agent(scenario.old)?;
    let new = cluster.wait_new_leader(candidate).await?;
    ensure!(new == scenario.old, "the asynchronous standby leads");
    cluster.start_agent(candidate)?;
    scenario.finish(new).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_member_of_patroni_the_failover_waits_for_the_lease() -> Result<()> {
    let bystander = json!({"nofailover": true, "nosync": true});
    let mut scenario = Scenario::start(
        crate::cluster(StoreKind::Etcd3)
            .patroni(&[2])
            .tags(2, bystander),
    )
    .await?;
    let cluster = &mut scenario.cluster;
    cluster.agents[scenario.old].kill_node().await?;
    let new = cluster.wait_new_leader(scenario.old).await?;
    let why = cluster
        .control_ok(&["why", &cluster.agents[new].name])
        .await?;
    let reason = "The failover waits for its lease, because pg3 does not support faster failovers";
    (why.contains(reason) && !why.contains("seal.takeover"))
        .then_some(())
        .context(why)?;
    cluster.start_agent(scenario.old)?;

    // Without Patroni, the next failover does not wait.
    cluster.agents[2].sigterm(cluster.timing.failover()).await?;
    cluster.run_by(2, Implementation::Primacy)?;
    cluster.start_agent(2)?;
    scenario.old = cluster.wait_fast_failover().await?;
    let wake = scenario.freeze();
    let new = scenario.wait_takeover().await;
    wake();
    let new = new?;
    scenario.finish(new).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_kubernetes_the_takeover_takes_two_writes() -> Result<()> {
    let scenario = Scenario::start(crate::cluster(StoreKind::Endpoints)).await?;
    let wake = scenario.freeze();
    let new = scenario.wait_takeover().await;
    wake();
    scenario.finish(new?).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn one_way_partitions_replace_a_standby_and_depose_the_leader_as_root() -> Result<()> {
        for cut in [Network::mute, Network::deafen] {
            let scenario = Scenario::start(on_network(StoreKind::Embedded)).await?;
            let (cluster, old) = (&scenario.cluster, scenario.old);
            let network = cluster.network()?;
            cut(network, old, None)?;
            let new = scenario.wait_takeover().await?;
            network.heal()?;
            cluster.wait_healthy().await?;

            // From then on, the standby could depose the new leader.
            tokio::time::sleep(cluster.timing.ttl).await;
            cut(
                network,
                cluster.synchronous_standby().await?,
                Some(&cluster.member_ports()),
            )?;
            scenario.writers[1 + new]
                .wait_progress(cluster.timing.failover())
                .await?;
            network.heal()?;
            scenario.finish(new).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_candidate_is_lost_while_a_slow_store_handles_its_takeover_as_root() -> Result<()> {
        // The candidate requests a lease first, which takes a second. Then its transaction is on the way for half a second.
        for (line, millis) in [("refusing WAL from", 200), ("taking over from", 1200)] {
            let mut scenario = Scenario::start(on_network(StoreKind::Etcd3).store_apart()).await?;
            let (cluster, old) = (&mut scenario.cluster, scenario.old);
            let candidate = cluster.synchronous_standby().await?;
            cluster.delay_store(Duration::from_millis(500))?;
            tokio::time::sleep(2 * cluster.timing.loop_wait).await;
            ensure!(
                !cluster.agents[candidate].log().contains("refusing WAL"),
                "a slow store caused a seal"
            );

            cluster.agents[old].kill_node().await?;
            wait_until(line, cluster.timing.failover(), async || {
                ensure!(cluster.agents[candidate].log().contains(line));
                Ok(())
            })
            .await?;
            tokio::time::sleep(Duration::from_millis(millis)).await;
            cluster.agents[candidate].kill_node().await?;
            cluster.start_agent(old)?;
            let new = cluster
                .wait_leader_other_than(candidate, cluster.timing.recovery())
                .await?;
            ensure!(new == old, "the asynchronous standby leads");
            cluster.network()?.end_delays()?;
            cluster.start_agent(candidate)?;
            scenario.finish(new).await?;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_candidate_continues_if_the_first_is_lost_after_its_seal_as_root() -> Result<()> {
    let cluster = on_network(StoreKind::Etcd3)
        .store_apart()
        .dynamic("synchronous_node_count", json!(2));
    let mut scenario = Scenario::start(cluster).await?;
    let (cluster, old) = (&mut scenario.cluster, scenario.old);
    // The first candidate needs a round trip for its lease, and is lost before it sends its transaction. The second one waits 1.5 s
    // for it. A read on a new connection takes two round trips, which must fit into the other half of the seal.
    cluster.delay_store(Duration::from_millis(300))?;
    cluster.agents[old].kill_node().await?;
    let first = wait_until("a candidate", cluster.timing.failover(), async || {
        let mut agents = cluster.agents.iter();
        agents
            .position(|agent| agent.log().contains("taking over from"))
            .context("no member takes over")
    })
    .await?;
    cluster.agents[first].kill_node().await?;

    let new = scenario.wait_takeover().await?;
    ensure!(new != first);
    scenario.cluster.network()?.end_delays()?;
    scenario.cluster.start_all()?;
    scenario.finish(new).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_whose_agent_has_just_restarted_takes_over() -> Result<()> {
    let mut scenario = Scenario::start(crate::cluster(StoreKind::Etcd3)).await?;
    let cluster = &mut scenario.cluster;
    let candidate = cluster.synchronous_standby().await?;
    cluster.agents[candidate].sigkill().await?;
    cluster.start_agent(candidate)?;
    wait_until("its first pulse", cluster.timing.failover(), async || {
        let pulse = cluster.agents[candidate].get("/pulse").await?;
        ensure!(pulse["leader"].is_string());
        Ok(())
    })
    .await?;
    cluster.agents[scenario.old].kill_node().await?;
    let new = scenario.wait_takeover().await?;
    scenario.cluster.start_agent(scenario.old)?;
    scenario.finish(new).await
}
