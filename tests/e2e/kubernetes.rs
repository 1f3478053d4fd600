//! Tests features specific to Kubernetes: services find the primary by labels and Endpoints.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::kubernetes::KubernetesCluster;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::store::Store;
use primacy_testkit::{Failover, Implementation, StoreKind, TestCluster, client, wait_until};
use serde_json::json;

const MANIFEST: &str = include_str!("../../packaging/kubernetes/cluster.yaml");

fn api(cluster: &TestCluster) -> Result<&KubernetesCluster> {
    match &cluster.store {
        Store::Kubernetes { cluster, .. } => Ok(cluster.as_ref()),
        other => anyhow::bail!("the cluster is on {:?}", other.kind()),
    }
}

/// Waits until the pods' labels, and the Endpoints if there are any, name this primary and no other.
async fn wait_for_primary(cluster: &TestCluster, primary: usize) -> Result<()> {
    let api = api(cluster)?;
    wait_until("the labels", cluster.timing.failover(), async || {
        for (index, agent) in cluster.agents.iter().enumerate() {
            let pod = api.get(&format!("pods/{}", agent.name)).await?;
            let role = &pod["metadata"]["labels"]["role"];
            ensure!(
                (role == "primary") == (index == primary),
                "{}: {role}",
                agent.name
            );
        }
        if cluster.store.kind() == StoreKind::Endpoints {
            let endpoints = api.get(&format!("endpoints/{SCOPE}")).await?;
            let addresses = &endpoints["subsets"][0]["addresses"];
            let expected = format!("192.0.2.{}", primary + 1);
            ensure!(
                addresses[0]["ip"] == expected && addresses[1].is_null(),
                "{addresses}"
            );
        }
        Ok(())
    })
    .await
}

/// The primary's node is lost.
async fn failover(mut cluster: TestCluster) -> Result<TestCluster> {
    let old = cluster.leader().await?;
    wait_for_primary(&cluster, old).await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    wait_for_primary(&cluster, new).await?;
    Ok(cluster)
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn primary_killed() -> Result<()> {
        let cluster = crate::cluster(StoreKind::ConfigMaps)
            .failover(Failover::Lease)
            .start()
            .await?;
        let mut writers = vec![cluster.writer().await?];
        writers.extend(cluster.direct_writers());
        let cluster = failover(cluster).await?;
        let ledger = TestCluster::collect(writers).await?;
        cluster.finish(ledger).await
    }
}

/// Failovers and switchovers work in both directions between Primacy and Patroni.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_patroni() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Endpoints)
        .members(2)
        .patroni(&[1])
        .start()
        .await?;
    let mut writers = vec![cluster.writer().await?];
    writers.extend(cluster.direct_writers());
    for _ in 0..2 {
        cluster = failover(cluster).await?;
    }
    for control in [Implementation::Patroni, Implementation::Primacy] {
        let old = cluster.leader().await?;
        let switchover = ["switchover", SCOPE, "--force"];
        let printed = cluster.control_by(control, &switchover).await?;
        ensure!(
            printed.contains("Successfully switched over to"),
            "{printed}"
        );
        let new = cluster.wait_healthy().await?;
        ensure!(new != old, "the lead did not move");
        wait_for_primary(&cluster, new).await?;
    }
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// The leader logs a watch that is refused, once, and a scheduled switchover that is deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn faults_are_logged() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Endpoints)
        .members(2)
        .prepare()
        .await?;
    let rules = json!({"rules": [{
        "apiGroups": [""], "resources": ["endpoints", "pods", "services"], "verbs": ["create", "get", "list", "patch"],
    }]});
    api(&cluster)?.patch("roles/primacy", &rules).await?;
    cluster.start_all()?;
    let leader = &cluster.agents[cluster.wait_healthy().await?];
    let logged = async |text: &str| {
        wait_until(text, cluster.timing.failover(), async || {
            ensure!(leader.log().matches(text).count() == 1);
            Ok(())
        })
        .await
    };
    logged("add the verb watch for pods").await?;

    let schedule = [
        "switchover",
        SCOPE,
        "--force",
        "--scheduled",
        "2100-01-01T00:00Z",
    ];
    cluster.control_ok(&schedule).await?;
    wait_until("the request", cluster.timing.failover(), async || {
        let journal = leader.get("/journal").await?.to_string();
        ensure!(journal.contains("is requested for 2100"));
        Ok(())
    })
    .await?;
    let request = format!("endpoints/{SCOPE}-failover");
    api(&cluster)?.delete(&request).await?;
    logged("will not happen").await?;
    logged("add the verb watch for pods").await?;
    cluster.pass();
    Ok(())
}

/// The API server accepts the manifest, its controller creates the members' pods from it, and the agent accepts its configuration.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifest() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Endpoints)
        .members(1)
        .prepare()
        .await?;
    let api = api(&cluster)?;
    api.apply(MANIFEST, true).await?;
    ensure!(
        api.get("statefulsets/demo").await.is_err(),
        "the dry run has changed something"
    );
    api.apply(MANIFEST, false).await?;
    api.start_controllers()?;
    let pod = wait_until("the pods", Duration::from_secs(60), async || {
        api.get("pods/demo-0").await?;
        api.get("pods/demo-2").await
    })
    .await?;
    let labels = &pod["metadata"]["labels"];
    ensure!(
        labels["application"] == "patroni" && labels["cluster-name"] == "demo",
        "{labels}"
    );

    let settings = api.get("configmaps/demo").await?;
    let settings = settings["data"]["config.yml"]
        .as_str()
        .context("no configuration")?;
    let path = cluster.scratch().path().join("config.yml");
    let bin_dir = primacy_testkit::programs::postgresql_bin_dir()?;
    let settings = settings.replace("/usr/lib/postgresql/15/bin", &bin_dir.display().to_string());
    cluster.scratch().account().write(&path, &settings)?;
    let mut command = cluster.scratch().command(&cluster.executable);
    command.args(["agent", "--validate-config"]).arg(&path);
    let variables = pod["spec"]["containers"][0]["env"].as_array();
    for variable in variables.into_iter().flatten() {
        let name = variable["name"]
            .as_str()
            .context("a variable without a name")?;
        let value = match variable["value"].as_str() {
            Some(text) => text.replace("$(POD_IP)", "192.0.2.1"),
            None => "default".to_owned(),
        };
        command.env(name, value);
    }
    let output = client::output(command, Duration::from_secs(30)).await?;
    ensure!(
        output.status.success() && output.stdout.is_empty(),
        "{output:?}"
    );
    cluster.pass();
    Ok(())
}
