//! HAProxy closes a member's sessions when another member has become the primary, and at no other time.
//!
//! The idle sessions have no timeout, so only HAProxy or the server can end them. The tests print the delays, and `make bench` measures them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::network::Loss;
use primacy_testkit::{
    ClusterBuilder, HaProxy, Signal, StoreKind, Target, TestCluster, Writer, sql, wait_until,
};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::doubt::freeze;
use crate::partition::on_network;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Switchover,
    Frozen,
    Isolated,
    PowerLoss,
    /// Only HAProxy still reaches the primary.
    Deposed,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_silence_closes_a_session() -> Result<()> {
    silences(crate::cluster(StoreKind::Embedded).with_certificates()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_successor_closes_sessions_as_root() -> Result<()> {
    let builder = on_network(StoreKind::Embedded).with_certificates();
    successors(builder, &[Fault::Switchover, Fault::Frozen, Fault::Deposed]).await
}

/// HAProxy then accepts none of its own health checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_that_takes_all_connections_keeps_them() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let servers = Vec::from_iter(cluster.agents.iter().map(|it| it.postgres_port));
    let proxy = HaProxy::start_adapted(&cluster, &servers, |it| {
        it.with("maxconn 2100", "maxconn 10")?
            .with("check 5s", "check 1s")
    })
    .await?;
    let mut pool = Vec::new();
    wait_first_checks(&cluster, &proxy).await?;
    for _ in 0..10 {
        pool.push(sql::connect(proxy.primary_port, "pool").await?);
    }
    // Three checks would have failed with the timeout of `defaults`.
    sleep(Duration::from_secs(6)).await;
    for session in pool {
        session.batch_execute("SELECT").await?;
    }
    cluster.pass();
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_silence_closes_a_session_without_tls() -> Result<()> {
        silences(crate::cluster(StoreKind::Embedded)).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn lost_hosts_as_root() -> Result<()> {
        let builder = on_network(StoreKind::Embedded).with_certificates();
        successors(builder, &[Fault::Isolated, Fault::PowerLoss]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_faults_without_tls_as_root() -> Result<()> {
        use Fault::*;
        // Each primary that returns triples the silence timeout. After two, the deposed one could stop before it has a successor.
        successors(
            on_network(StoreKind::Embedded),
            &[Switchover, Deposed, PowerLoss, Frozen, Isolated],
        )
        .await
    }
}

/// Until then, HAProxy also routes to the standbys, and closes those sessions later.
async fn wait_first_checks(cluster: &TestCluster, proxy: &HaProxy) -> Result<()> {
    wait_until("the first checks", cluster.timing.failover(), async || {
        let log = proxy.process.log();
        for standby in cluster.others(cluster.leader().await?) {
            let line = format!("primary/{} is DOWN", cluster.agents[standby].name);
            ensure!(log.contains(&line), "{log}");
        }
        Ok(())
    })
    .await
}

async fn silences(builder: ClusterBuilder) -> Result<()> {
    // The lease must outlast the frozen agent.
    let mut cluster = builder.dynamic("ttl", json!(30)).start().await?;
    let mut proxy = HaProxy::start(&cluster).await?;
    wait_first_checks(&cluster, &proxy).await?;
    let leader = cluster.wait_healthy().await?;
    let writer = Writer::start(100, Target::Port(proxy.primary_port));
    writer.wait_progress(cluster.timing.failover()).await?;
    let session = sql::connect(proxy.primary_port, "idle").await?;
    let stays = async |cluster: &TestCluster, event: &str| {
        ensure!(
            cluster.wait_healthy().await? == leader,
            "{event}: the lead moved"
        );
        writer.wait_progress(cluster.timing.failover()).await?;
        session
            .batch_execute("SELECT")
            .await
            .context(event.to_owned())
    };

    cluster.agents[leader].sigkill().await?;
    cluster.start_agent(leader)?;
    stays(&cluster, "a new agent").await?;

    cluster.agents[leader].sigstop()?;
    sleep(Duration::from_secs(15)).await;
    cluster.agents[leader].sigcont()?;
    stays(&cluster, "a frozen agent").await?;

    proxy.process.signal(Signal::SIGSTOP)?;
    sleep(Duration::from_secs(6)).await;
    proxy.process.signal(Signal::SIGCONT)?;
    stays(&cluster, "a frozen HAProxy").await?;

    let old = proxy.reload(&cluster)?;
    wait_until("the reload", cluster.timing.failover(), async || {
        ensure!(old.log().contains("stopped"), "{}", old.log());
        sql::execute(proxy.primary_port, "SELECT").await
    })
    .await?;
    stays(&cluster, "a reload").await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

async fn successors(builder: ClusterBuilder, faults: &[Fault]) -> Result<()> {
    // A deposed primary must run for long enough that only HAProxy can have closed its sessions.
    let mut cluster = builder.dynamic("ttl", json!(15)).start().await?;
    let proxy = HaProxy::start(&cluster).await?;
    wait_first_checks(&cluster, &proxy).await?;
    let writer = Writer::start(100, Target::Port(proxy.primary_port));
    let direct = cluster.direct_writers();
    for &fault in faults {
        let old = match fault {
            Fault::Switchover => cluster.wait_healthy().await?,
            _ => cluster.wait_fast_failover().await?,
        };
        writer.wait_progress(cluster.timing.failover()).await?;
        let session = sql::connect(proxy.primary_port, "idle").await?;
        let wake = (fault == Fault::Frozen).then(|| freeze(&cluster, &[old]));
        inflict(&mut cluster, old, fault).await?;

        let new = cluster.wait_new_leader(old).await?;
        let ended = timeout(
            cluster.timing.failover(),
            session.batch_execute("SELECT pg_sleep(600)"),
        );
        ensure!(ended.await.is_ok(), "{fault:?}: the session is open");
        let port = sql::text(proxy.primary_port, "SHOW port").await?;
        ensure!(
            port == cluster.agents[new].postgres_port.to_string(),
            "{fault:?}: HAProxy leads to {port}"
        );
        if fault == Fault::Deposed {
            let server = cluster.agents[old].postgres_port;
            let is_primary = sql::text(server, "SELECT (NOT pg_is_in_recovery())::text").await?;
            ensure!(is_primary == "true", "the server has ended the session");
        }
        writer.wait_progress(cluster.timing.failover()).await?;

        wake.into_iter().for_each(|wake| wake());
        cluster.network()?.heal()?;
        if fault == Fault::PowerLoss {
            cluster.start_agent(old)?;
        }
    }
    let (mut ledger, own) = (writer.stop().await?, TestCluster::collect(direct).await?);
    for (fault, pair) in faults.iter().zip(
        ledger
            .acknowledged
            .windows(2)
            .filter(|it| it[0].timeline != it[1].timeline),
    ) {
        let on_successor = own
            .acknowledged
            .iter()
            .filter(|it| it.timeline == pair[1].timeline);
        let first = on_successor
            .map(|it| it.at)
            .min()
            .context("no direct commit")?;
        println!(
            "{fault:?}: HAProxy has added {:.2?}",
            pair[1].at.saturating_duration_since(first)
        );
    }
    ledger.merge(own);
    cluster.finish(ledger).await
}

async fn inflict(cluster: &mut TestCluster, leader: usize, fault: Fault) -> Result<()> {
    if matches!(fault, Fault::Isolated | Fault::PowerLoss) {
        cluster.network()?.set_losses(&[Loss {
            from: None,
            to: leader,
            ports: None,
            percent: 100,
            spares_open_connections: false,
        }])?;
    }
    if matches!(fault, Fault::Isolated | Fault::PowerLoss | Fault::Deposed) {
        cluster.network()?.cut_off(leader, None)?;
    }
    let agent = &mut cluster.agents[leader];
    match fault {
        Fault::Switchover => agent
            .send("POST", "/switchover", &json!({"leader": agent.name}))
            .await
            .map(drop),
        Fault::PowerLoss => agent.kill_node().await,
        Fault::Frozen | Fault::Isolated | Fault::Deposed => Ok(()),
    }
}
