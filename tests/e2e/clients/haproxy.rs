//! Clients behind HAProxy, which routes by the agents' health checks.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::client::output;
use primacy_testkit::{Failover, HaProxy, StoreKind, Target, TestCluster, Writer, sql, wait_until};

use super::haproxy_check::{Verdict, wait_verdict};

mod quick {
    use super::*;

    /// The usual configuration.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn by_http() -> Result<()> {
        let cluster = crate::cluster(StoreKind::Embedded)
            .failover(Failover::Fast)
            .start()
            .await?;
        demoted_member_gets_no_connection(&cluster).await?;
        super::super::haproxy_check::compare(&cluster, super::super::haproxy_check::COMMON).await?;
        client_survives_a_failover(cluster).await
    }
}

async fn demoted_member_gets_no_connection(cluster: &TestCluster) -> Result<()> {
    let proxy = HaProxy::start(cluster).await?;
    let old = &cluster.agents[cluster.leader().await?];
    let body = serde_json::json!({"leader": old.name});
    let in_recovery = async |port| sql::text(port, "select pg_is_in_recovery()::text").await;
    let connections = async {
        wait_until("a replica", cluster.timing.failover(), async || {
            ensure!(in_recovery(old.postgres_port).await? == "true");
            Ok(())
        })
        .await?;
        for _ in 0..6 {
            let answer = in_recovery(proxy.primary_port).await.unwrap_or_default();
            ensure!(answer != "true", "the proxy leads to the demoted member");
        }
        Ok(())
    };
    tokio::try_join!(old.send("POST", "/switchover", &body), connections)?;
    cluster.wait_healthy().await.map(drop)
}

/// The agents use HTTPS and require certificates from HAProxy, other agents, and operators.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_https_with_client_certificates() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Etcd3).with_certificates();
    let cluster = cluster.start().await?;
    for agent in &cluster.agents {
        // Even health checks require a certificate.
        let mut curl = cluster.scratch().command("curl");
        curl.args(["--silent", "--insecure", "--max-time", "5"])
            .arg(format!("https://127.0.0.1:{}/health", agent.rest_port));
        let refused = output(curl, Duration::from_secs(30)).await?;
        ensure!(
            !refused.status.success() && refused.stdout.is_empty(),
            "{} answered without a certificate: {refused:?}",
            agent.name
        );
    }
    let printed = cluster.control_ok(&["haproxy-config"]).await?;
    ensure!(
        printed.contains("check-ssl verify required") && printed.contains(" crt "),
        "{printed}"
    );
    check_uses_the_certificates(&cluster).await?;
    client_survives_a_failover(cluster).await
}

async fn check_uses_the_certificates(cluster: &TestCluster) -> Result<()> {
    drop(HaProxy::start(cluster).await?);
    let file = cluster.scratch().path().join("haproxy-tls.cfg");
    let sample = std::fs::read_to_string(&file)?;
    for (from, to, verdict) in [
        ("", "", Verdict::Works),
        (
            " crt ",
            " # crt ",
            Verdict::Fault("does not answer the health check"),
        ),
        (
            " crt ",
            " verifyhost other.example crt ",
            Verdict::Fault("does not answer the health check"),
        ),
        ("check-ssl", "", Verdict::Fault("Add `check-ssl`")),
        ("ca.pem", "missing.pem", Verdict::Untested("missing.pem")),
    ] {
        cluster
            .scratch()
            .account()
            .write(&file, &sample.replace(from, to))?;
        wait_verdict(cluster, &file, verdict).await?;
    }
    Ok(())
}

async fn client_survives_a_failover(mut cluster: TestCluster) -> Result<()> {
    let proxy = HaProxy::start(&cluster).await?;
    let writer = Writer::start(100, Target::Port(proxy.primary_port));
    writer.wait_progress(cluster.timing.failover()).await?;
    replica_listener_leads_to_a_replica(&cluster, &proxy).await?;

    let old = cluster.leader().await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    let last = writer.last().map(|last| last.port);
    ensure!(
        last == Some(i32::from(cluster.agents[new].postgres_port)),
        "the proxy leads to port {last:?}, not to the new primary"
    );
    replica_listener_leads_to_a_replica(&cluster, &proxy).await?;

    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Allows time for a rewind and for the two successful checks that mark a server as up.
async fn replica_listener_leads_to_a_replica(cluster: &TestCluster, proxy: &HaProxy) -> Result<()> {
    wait_until(
        "the replica listener to lead to a replica",
        cluster.timing.recovery(),
        async || {
            let recovering =
                sql::text(proxy.replica_port, "select pg_is_in_recovery()::text").await?;
            ensure!(recovering == "true", "it leads to a primary");
            Ok(())
        },
    )
    .await
}
