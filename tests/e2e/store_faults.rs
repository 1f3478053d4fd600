//! Faults of the store's servers. The primary must stay while a majority works, and no acknowledged commit may ever be lost.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::store::Store;
use primacy_testkit::{Agent, Disk, StoreKind, TestCluster, Writer, clock, wait_until};
use serde_json::json;
use tokio::time::{Instant, sleep};

/// Makes a test of a scenario for each of these stores.
macro_rules! on_stores {
    ($scenario:ident: $($name:ident $kind:ident),+) => {
        mod $scenario {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $name() -> anyhow::Result<()> {
                    super::$scenario(primacy_testkit::StoreKind::$kind).await
                }
            )+
        }
    };
}

mod long {
    use super::*;

    on_stores!(one_server_lost_as_root: etcd Etcd, etcd3 Etcd3, consul Consul, zookeeper Zookeeper, kubernetes ConfigMaps);
    on_stores!(one_agent_lost_as_root: raft Embedded);
    on_stores!(all_servers_lost: etcd Etcd, etcd3 Etcd3, consul Consul, zookeeper Zookeeper, kubernetes ConfigMaps);
    on_stores!(all_agents_lost: raft Embedded);
    on_stores!(clocks_changed_as_root: etcd Etcd, etcd3 Etcd3, consul Consul, zookeeper Zookeeper, kubernetes ConfigMaps, raft Embedded);
    on_stores!(disk_fails_as_root: etcd Etcd, etcd3 Etcd3, consul Consul, zookeeper Zookeeper, kubernetes ConfigMaps, raft Embedded);
    on_stores!(packets_delayed_as_root: etcd Etcd, etcd3 Etcd3, consul Consul, zookeeper Zookeeper, kubernetes ConfigMaps, raft Embedded);
}

/// Returns enough time for several lease renewals.
fn some_loops(cluster: &TestCluster) -> Duration {
    cluster.timing.ttl + 2 * cluster.timing.loop_wait
}

/// The store's leader is killed, frozen, and cut off.
async fn one_server_lost_as_root(store: StoreKind) -> Result<()> {
    // An API server continues to send requests to an etcd server that is frozen or cut off, so all attempts of a renewal may fail.
    // ZooKeeper may need most of `ttl` to replace a leader that is cut off.
    let may_be_lost = matches!(store, StoreKind::ConfigMaps | StoreKind::Zookeeper);
    let cluster = crate::cluster(store)
        .on_network()
        .dynamic("failsafe_mode", json!(may_be_lost))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let leading = elsewhere(&cluster).await?;
    cluster.store.servers()?.kill(leading)?;
    stays(&cluster, &writer).await?;
    cluster.store.start_again().await?;

    let leading = elsewhere(&cluster).await?;
    cluster.store.servers()?.freeze(leading);
    stays(&cluster, &writer).await?;
    cluster.store.servers()?.thaw(leading);
    cluster.wait_healthy().await?;

    let leading = elsewhere(&cluster).await?;
    let ports = cluster.store.ports();
    cluster.network()?.cut_off(leading, Some(&ports))?;
    stays(&cluster, &writer).await?;
    cluster.network()?.heal()?;
    cluster.wait_healthy().await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The agent that leads the embedded store is killed, frozen, and cut off.
async fn one_agent_lost_as_root(store: StoreKind) -> Result<()> {
    let mut cluster = crate::cluster(store).on_network().start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let leading = elsewhere(&cluster).await?;
    cluster.agents[leading].sigkill().await?;
    stays(&cluster, &writer).await?;
    cluster.start_all()?;
    cluster.wait_healthy().await?;

    let leading = elsewhere(&cluster).await?;
    cluster.agents[leading].sigstop()?;
    stays(&cluster, &writer).await?;
    cluster.agents[leading].sigcont()?;
    cluster.wait_healthy().await?;

    let leading = elsewhere(&cluster).await?;
    let ports = cluster.store.ports();
    cluster.network()?.cut_off(leading, Some(&ports))?;
    stays(&cluster, &writer).await?;
    cluster.network()?.heal()?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// All members of the embedded store are restarted, restored from an old backup, and emptied. PostgreSQL keeps running.
async fn all_agents_lost(store: StoreKind) -> Result<()> {
    // The agents must be back before the fence ends the primary.
    let mut cluster = crate::cluster(store)
        .dynamic("ttl", json!(20))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let primary = cluster.leader().await?;
    let leader = restart_agents(&mut cluster, "cp -a raft backup").await?;
    ensure!(leader == primary, "the lead moved");

    cluster.control_ok(&["switchover", "--force"]).await?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    let primary = restart_agents(&mut cluster, "rm -r raft && mv backup raft").await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    let leader = restart_agents(&mut cluster, "rm -r raft").await?;
    ensure!(leader == primary, "the lead moved");
    writer.wait_progress(cluster.timing.failover()).await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// Kills all agents, runs the script in each member's directory, and starts them again. Returns the primary.
async fn restart_agents(cluster: &mut TestCluster, script: &str) -> Result<usize> {
    for agent in &mut cluster.agents {
        agent.sigkill().await?;
    }
    for agent in &cluster.agents {
        let mut shell = Command::new("sh");
        let status = shell
            .args(["-c", script])
            .current_dir(&agent.dir)
            .status()?;
        ensure!(status.success(), "`{script}` failed");
    }
    cluster.start_all()?;
    cluster.wait_healthy().await
}

/// All store servers are restarted, restored from an old backup, and emptied.
async fn all_servers_lost(store: StoreKind) -> Result<()> {
    // An API server may need more than `ttl` to start.
    let cluster = crate::cluster(store)
        .dynamic("failsafe_mode", json!(store == StoreKind::ConfigMaps))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let primary = cluster.leader().await?;
    cluster.store.back_up().await?;
    ensure!(cluster.wait_healthy().await? == primary, "the lead moved");

    // The old data names a former primary as the leader, and the former history.
    cluster.control_ok(&["switchover", "--force"]).await?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.store.restore().await?;
    let primary = cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    cluster.store.empty(&cluster.agents).await?;
    let leader = cluster.wait_healthy().await?;
    ensure!(leader == primary, "the lead moved");
    writer.wait_progress(cluster.timing.failover()).await?;
    let answer = cluster.agents[primary]
        .send("PATCH", "/config", &json!({"maximum_lag_on_failover": 1}))
        .await?;
    ensure!(answer.status == 200, "{answer:?}");

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The clocks of the servers jump by hours, away from each other and back.
async fn clocks_changed_as_root(store: StoreKind) -> Result<()> {
    let cluster = crate::cluster(store).start().await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();
    let servers = match store {
        StoreKind::Embedded => cluster.agents.iter().filter_map(Agent::pid).collect(),
        _ => cluster.store.pids(),
    };
    for hours in [[1, -1, 2], [0, 0, 0]] {
        for (server, hours) in servers.iter().zip(hours) {
            clock::shift(*server, hours * 3600)?;
        }
        match store {
            // etcd v2 expires keys immediately while its clocks differ, so no member can keep the lock.
            StoreKind::Etcd => sleep(some_loops(&cluster)).await,
            _ => stays(&cluster, &writer).await?,
        }
    }
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The disk of the store's leader hangs, then fills up. For the embedded store, the test uses the primary's store disk.
async fn disk_fails_as_root(store: StoreKind) -> Result<()> {
    // The servers of Consul keep a leader whose disk hangs, and which answers no requests. An API server continues to send requests to
    // the etcd server whose disk hangs.
    let is_lost = matches!(store, StoreKind::Consul | StoreKind::ConfigMaps);
    let cluster = crate::cluster(store)
        .store_on_disks()
        .dynamic("failsafe_mode", json!(is_lost))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let disk = leading_disk(&cluster).await?;
    disk.freeze()?;
    stays(&cluster, &writer).await?;
    disk.thaw()?;
    cluster.wait_healthy().await?;

    let disk = leading_disk(&cluster).await?;
    disk.fill()?;
    stays(&cluster, &writer).await?;
    disk.free()?;
    if store != StoreKind::Embedded {
        // Some servers exit when their disk is full.
        cluster.store.kill()?;
        cluster.store.start_again().await?;
    }
    cluster.wait_healthy().await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

async fn leading_disk(cluster: &TestCluster) -> Result<&Disk> {
    match &cluster.store {
        Store::Embedded { .. } => Ok(&cluster.disks[cluster.leader().await?]),
        store => store.servers()?.disk(store.servers()?.leader().await?),
    }
}

/// Delays the store leader's packets by 5 s, then those of all servers by 0.5 s. With default timeouts the store may fail to elect a
/// leader, so the primary needs failsafe mode.
async fn packets_delayed_as_root(store: StoreKind) -> Result<()> {
    let cluster = crate::cluster(store)
        .on_network()
        .dynamic("failsafe_mode", json!(true))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();
    let ports = cluster.store.ports();

    let leading = elsewhere(&cluster).await?;
    let network = cluster.network()?;
    network.delay(leading, Duration::from_secs(5), &ports)?;
    stays(&cluster, &writer).await?;
    network.end_delays()?;
    cluster.wait_healthy().await?;

    for machine in 0..3 {
        // A packet passes two machines.
        network.delay(machine, Duration::from_millis(250), &ports)?;
    }
    stays(&cluster, &writer).await?;
    network.end_delays()?;
    cluster.wait_healthy().await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// Returns the store's leader after moving the primary off its machine, because an agent may know only its local store server.
async fn elsewhere(cluster: &TestCluster) -> Result<usize> {
    let leading = wait_until("a leader of the store", cluster.timing.recovery(), || {
        store_leader(cluster)
    })
    .await?;
    if cluster.wait_healthy().await? == leading {
        cluster.control_ok(&["switchover", "--force"]).await?;
        cluster.wait_new_leader(leading).await?;
        cluster.wait_healthy().await?;
    }
    Ok(leading)
}

async fn store_leader(cluster: &TestCluster) -> Result<usize> {
    let Store::Embedded { addresses, .. } = &cluster.store else {
        return cluster.store.servers()?.leader().await;
    };
    let members = cluster.control_ok(&["store", "members"]).await?;
    let row = members.lines().find(|row| row.contains("leader"));
    let leader = row.and_then(|row| addresses.iter().position(|it| row.contains(it)));
    leader.with_context(|| format!("no leader in {members}"))
}

/// The primary stays, and accepts writes.
async fn stays(cluster: &TestCluster, writer: &Writer) -> Result<()> {
    let primary = cluster.leader().await?;
    let until = Instant::now() + some_loops(cluster);
    while Instant::now() < until {
        writer.wait_progress(cluster.timing.loop_wait).await?;
        ensure!(cluster.leader().await? == primary, "the lead moved");
        sleep(cluster.timing.loop_wait / 4).await;
    }
    Ok(())
}
