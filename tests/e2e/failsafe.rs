//! In failsafe mode, the primary survives a store outage longer than `ttl` if every member accepts it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use primacy_testkit::{StoreKind, TestCluster, Writer, http, wait_until};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::Instant;

/// First only the primary loses the store: its leader key expires, but no member takes over. Then all members lose the store. Finally a
/// replica becomes unreachable too, and the primary must assume that it was promoted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_gone_in_failsafe_mode_as_root() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .on_network()
        .dynamic("failsafe_mode", json!(true))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();
    let primary = cluster.leader().await?;
    let postmaster = cluster.agents[primary].postmaster_pid();
    wait_listed(&cluster, primary).await?;
    let ports = cluster.store.ports();

    cluster.network()?.cut_off(primary, Some(&ports))?;
    stays(&cluster, &writer, primary).await?;
    cluster.network()?.heal()?;
    returns(&cluster, primary).await?;

    for member in 0..cluster.agents.len() {
        cluster.network()?.cut_off(member, Some(&ports))?;
    }
    stays(&cluster, &writer, primary).await?;
    ensure!(
        cluster.agents[primary].postmaster_pid() == postmaster,
        "the server was restarted"
    );

    let lost = cluster.others(primary)[0];
    cluster.agents[lost].kill_node().await?;
    wait_until(
        "the primary to be demoted",
        2 * cluster.timing.ttl,
        async || {
            let status = cluster.agents[primary].check("/primary").await?;
            ensure!(status == 503, "it says {status}");
            Ok(())
        },
    )
    .await?;
    cluster.network()?.heal()?;
    cluster.start_agent(lost)?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn short_outage_is_bridged_by_default() -> Result<()> {
        let mut builder = crate::cluster(StoreKind::Etcd3);
        // The embedded store has no servers of its own that could be killed, so its ports are blocked instead.
        let is_embedded = crate::store(StoreKind::Etcd3) == StoreKind::Embedded;
        if is_embedded {
            builder = builder.on_network();
        }
        let mut cluster = builder.prepare().await?;
        // The members must accept each other's addresses without the store.
        for agent in cluster.agents.iter_mut().filter(|_| !is_embedded) {
            agent.set_variable("PATRONI_RESTAPI_ALLOWLIST_INCLUDE_MEMBERS", "true");
        }
        cluster.start_all()?;
        cluster.create_ledger(cluster.wait_healthy().await?).await?;
        let writer = cluster.writer().await?;
        let primary = cluster.leader().await?;
        let postmaster = cluster.agents[primary].postmaster_pid();
        wait_passes(&cluster).await?;
        for agent in &cluster.agents {
            let get = |path| http::request(agent.rest_port, "GET", path, None, cluster.timing.ttl);
            ensure!(get("/failsafe").await?.status == 502);
            let name = &agent.name;
            let member = format!("patroni_failsafe_member{{scope=\"e2e\",name=\"{name}\"}} 0");
            ensure!(get("/metrics").await?.body.contains(&member), "no {member}");
        }
        if is_embedded {
            for member in 0..cluster.agents.len() {
                cluster
                    .network()?
                    .cut_off(member, Some(&cluster.store.ports()))?;
            }
            stays(&cluster, &writer, primary).await?;
            cluster.network()?.heal()?;
        } else {
            cluster.store.kill()?;
            stays(&cluster, &writer, primary).await?;
            cluster.store.start_again().await?;
        }
        returns(&cluster, primary).await?;
        let log = cluster.agents[primary].log();
        ensure!(log.contains("/failsafe: Accepted at 0/"), "{log}");
        ensure!(
            cluster.agents[primary].postmaster_pid() == postmaster,
            "the server was restarted"
        );
        let ledger = TestCluster::collect(vec![writer]).await?;
        cluster.finish(ledger).await
    }
}

/// A host that is no member gets no promise. A promise lasts no longer than a bridge, and the commands show it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stray_request_for_a_promise() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .prepare()
        .await?;
    for agent in &mut cluster.agents {
        agent.set_variable("PATRONI_RESTAPI_ALLOWLIST_INCLUDE_MEMBERS", "true");
    }
    cluster.start_all()?;
    let primary = cluster.wait_healthy().await?;
    let (leader, standby) = (&cluster.agents[primary], &cluster.agents[1 - primary]);
    let request = json!({
        "name": leader.name,
        "conn_url": format!("postgres://127.0.0.1:{}/postgres", leader.postgres_port),
        "api_url": format!("http://127.0.0.1:{}/patroni", leader.rest_port),
        "bridge": true,
        "ttl": 3600,
    });
    let body = request.to_string();
    for path in ["/failsafe", "/seal"] {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 2], 0).into())?;
        let mut stream = socket
            .connect(([127, 0, 0, 1], standby.rest_port).into())
            .await?;
        let text = format!(
            "POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(text.as_bytes()).await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await?;
        let status = String::from_utf8_lossy(&status);
        ensure!(status.ends_with("403"), "{path}: {status}");
    }

    let response = standby.send("POST", "/failsafe", &request).await?;
    ensure!(response.body == "Accepted", "{response:?}");
    let ends = [87, 88, 89, 90].map(|seconds| Timestamp::now() + Duration::from_secs(seconds));
    let texts = ends.map(|end| format!("does not take over before {}", end.strftime("%H:%M:%S")));
    for command in ["list", "check", "why"] {
        wait_until(
            "the promise to be shown",
            cluster.timing.recovery(),
            async || {
                let output = cluster.control(&[command]).await?;
                let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
                ensure!(texts.iter().any(|text| printed.contains(text)), "{printed}");
                Ok(())
            },
        )
        .await?;
    }
    cluster.pass();
    Ok(())
}

/// `failover` says why a candidate may wait. The pause keeps the standby from taking over by itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_announces_the_wait_for_a_bridge() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).members(2);
    let builder = match builder.store() {
        StoreKind::Embedded => builder.witness(),
        _ => builder,
    };
    let mut cluster = builder.start().await?;
    let primary = cluster.leader().await?;
    cluster.control_ok(&["pause", "--wait"]).await?;
    wait_passes(&cluster).await?;
    cluster.agents[primary].kill_node().await?;
    let standby = &cluster.agents[1 - primary];
    wait_until(
        "the lease to expire",
        cluster.timing.recovery(),
        async || {
            ensure!(standby.get("/patroni").await?["cluster_unlocked"] == true);
            Ok(())
        },
    )
    .await?;
    let arguments = ["failover", "--force", "--candidate", &standby.name];
    let errors = String::from_utf8(cluster.control(&arguments).await?.stderr)?;
    let expected = format!("waits up to {} s if", cluster.timing.ttl.as_secs());
    ensure!(errors.contains(&expected), "{errors}");
    cluster.pass();
    Ok(())
}

/// Waits until the leader has written `/failsafe` for the present members, and all have read it. No route shows the key of a bridge.
pub(crate) async fn wait_passes(cluster: &TestCluster) -> Result<()> {
    let due = (Timestamp::now() + 3 * cluster.timing.loop_wait).as_second();
    wait_until("three passes", cluster.timing.recovery(), async || {
        for agent in &cluster.agents {
            let seen = agent.get("/patroni").await?["dcs_last_seen"].as_i64();
            ensure!(seen >= Some(due), "{}: {seen:?}", agent.name);
        }
        Ok(())
    })
    .await
}

/// Checks that `primary` stays the only primary for longer than `ttl`, and that every member reports failsafe mode as active.
async fn stays(cluster: &TestCluster, writer: &Writer, primary: usize) -> Result<()> {
    let until = Instant::now() + cluster.timing.ttl + 2 * cluster.timing.loop_wait;
    while Instant::now() < until {
        ensure!(cluster.leader().await? == primary, "the lead moved");
        tokio::time::sleep(cluster.timing.loop_wait / 8).await;
    }
    writer.wait_progress(cluster.timing.failover()).await?;
    for agent in &cluster.agents {
        let status = agent.get("/patroni").await?;
        ensure!(
            status["failsafe_mode_is_active"] == true,
            "{}: {status}",
            agent.name
        );
    }
    Ok(())
}

/// Heals the network and checks that the primary regains the leader lock on the same timeline.
async fn returns(cluster: &TestCluster, primary: usize) -> Result<()> {
    wait_until(
        "failsafe mode to end",
        cluster.timing.recovery(),
        async || {
            ensure!(cluster.leader().await? == primary, "the lead moved");
            let status = cluster.agents[primary].get("/patroni").await?;
            ensure!(status["failsafe_mode_is_active"].is_null(), "{status}");
            ensure!(status["cluster_unlocked"].is_null(), "{status}");
            ensure!(status["timeline"] == 1, "{status}");
            Ok(())
        },
    )
    .await?;
    ensure!(cluster.wait_healthy().await? == primary, "the lead moved");
    Ok(())
}

async fn wait_listed(cluster: &TestCluster, primary: usize) -> Result<()> {
    wait_until(
        "all members in /failsafe",
        cluster.timing.failover(),
        async || {
            let map = cluster.agents[primary].get("/failsafe").await?;
            let names = map.as_object().context("no object")?.len();
            ensure!(names == 3, "{map}");
            Ok(())
        },
    )
    .await
}
