//! Two members in each of the sites a and b, and the store elsewhere. A whole site is lost.

use anyhow::{Result, ensure};
use primacy_testkit::{ClusterBuilder, Signal, StoreKind, TestCluster, processes, wait_until};
use serde_json::{Value, json};

const SITES: [&str; 4] = ["a", "a", "b", "b"];

fn builder(mode: Value, cross_site: &str) -> ClusterBuilder {
    let builder = crate::cluster(StoreKind::Etcd3).members(SITES.len());
    builder
        .dynamic("synchronous_mode", mode)
        .dynamic("synchronous_cross_site", json!(cross_site))
}

async fn start(builder: ClusterBuilder) -> Result<TestCluster> {
    let mut cluster = builder.prepare().await?;
    for (agent, site) in cluster.agents.iter_mut().zip(SITES) {
        agent.set_variable("PATRONI_SITE", site);
    }
    cluster.start_all()?;
    cluster.create_ledger(cluster.wait_healthy().await?).await?;
    Ok(cluster)
}

fn other(site: &str) -> &'static str {
    if site == "a" { "b" } else { "a" }
}

/// Freezes all processes of a site, until the result is called.
fn freeze(cluster: &TestCluster, site: &str) -> impl FnOnce() + use<> {
    let agents = cluster.agents.iter().zip(SITES).filter(|it| it.1 == site);
    let nodes = Vec::from_iter(agents.map(|it| it.0.node()));
    let send = move |signal| {
        for pid in nodes
            .iter()
            .flat_map(|it| it.server.iter().chain(&it.agent))
        {
            processes::signal(*pid, signal);
        }
    };
    send(Signal::SIGSTOP);
    move || send(Signal::SIGCONT)
}

/// Waits until the command prints all of these texts.
async fn wait_output(cluster: &TestCluster, command: &str, texts: &[&str]) -> Result<()> {
    wait_until(
        &format!("{command} to print {texts:?}"),
        cluster.timing.recovery(),
        async || {
            let output = String::from_utf8(cluster.control(&[command]).await?.stdout)?;
            ensure!(texts.iter().all(|it| output.contains(it)), "{output}");
            Ok(())
        },
    )
    .await
}

/// Loses the leader's site after `check` has promised a fast failover. Returns the new leader when the site is back.
async fn lose_the_leaders_site(cluster: &TestCluster) -> Result<usize> {
    let old = cluster.wait_fast_failover().await?;
    wait_output(
        cluster,
        "check",
        &["within about 2 s, and no acknowledged commit is lost"],
    )
    .await?;
    let wake = freeze(cluster, SITES[old]);
    let new = cluster.wait_new_leader(old).await;
    wake();
    let new = new?;
    let journal = cluster.agents[new].get("/journal").await?.to_string();
    ensure!(
        SITES[new] != SITES[old] && journal.contains("seal.takeover"),
        "{journal}"
    );
    ensure!(cluster.wait_healthy().await? == new);
    Ok(new)
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_warning_names_the_setting_with_which_a_site_may_be_lost() -> Result<()> {
        let cluster = start(builder(json!(true), "prefer_local")).await?;
        let (writer, leader) = (cluster.writer().await?, cluster.leader().await?);
        let set = async |value: &str| {
            let setting = format!("synchronous_cross_site={value}");
            cluster
                .control_ok(&["edit-config", "--force", "-s", &setting])
                .await
        };
        let line = format!("If site {} is lost, no member leads", SITES[leader]);
        wait_output(&cluster, "check", &[&line]).await?;
        set("any").await?;
        wait_output(
            &cluster,
            "list",
            &["| Site |", "=prefer_remote` [site.not-survived]"],
        )
        .await?;
        set("prefer_remote").await?;
        lose_the_leaders_site(&cluster).await?;
        writer.wait_progress(cluster.timing.failover()).await?;
        cluster.finish(writer.stop().await?).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_site_is_lost_in_quorum_mode() -> Result<()> {
    let cluster = start(builder(json!("quorum"), "prefer_remote")).await?;
    let writer = cluster.writer().await?;
    let leader = lose_the_leaders_site(&cluster).await?;
    // The frozen leader has woken, which raises the timeout until the setting changes.
    cluster
        .control_ok(&[
            "edit-config",
            "--force",
            "-s",
            "primary_silence_timeout=0.9",
        ])
        .await?;
    ensure!(SITES[lose_the_leaders_site(&cluster).await?] != SITES[leader]);
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.finish(writer.stop().await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_neighbour_stands_in_for_the_remote_site() -> Result<()> {
    let cluster = start(builder(json!(true), "prefer_remote")).await?;
    let (writer, leader) = (cluster.writer().await?, cluster.wait_healthy().await?);
    let wait_standby_in = async |site| {
        let document = async || cluster.agents[leader].get("/cluster").await;
        wait_until(
            "the synchronous standby to move",
            cluster.timing.recovery(),
            async || {
                let document = document().await?;
                let mut members = document["members"].as_array().into_iter().flatten();
                ensure!(
                    members.any(|it| it["role"] == "sync_standby" && it["site"] == site),
                    "{document}"
                );
                Ok(())
            },
        )
        .await
    };
    let (own, remote) = (SITES[leader], other(SITES[leader]));
    wait_standby_in(remote).await?;
    let wake = freeze(&cluster, remote);
    let outage = async {
        wait_standby_in(own).await?;
        writer.wait_progress(cluster.timing.failover()).await?;
        wait_output(&cluster, "list", &["[site.not-survived]"]).await
    };
    let result = outage.await;
    wake();
    result?;
    wait_standby_in(remote).await?;
    cluster.finish(writer.stop().await?).await
}

/// Patroni 4.1 ignores its own site, and reads the keys of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_stays_in_its_site_unless_it_names_another() -> Result<()> {
    let mut cluster = start(builder(json!(false), "any")).await?;
    let site = SITES[cluster.wait_healthy().await?];
    cluster.control_ok(&["switchover", "--force"]).await?;
    ensure!(SITES[cluster.wait_healthy().await?] == site);
    let refusal = cluster
        .control(&["switchover", "--force", "--site", "c"])
        .await?;
    ensure!(String::from_utf8(refusal.stderr)?.contains("Site c has no replica"));

    let leader = cluster.leader().await?;
    let neighbour = leader ^ 1;
    cluster.agents[neighbour]
        .sigterm(cluster.timing.recovery())
        .await?;
    cluster.run_by(neighbour, primacy_testkit::Implementation::Patroni)?;
    cluster.start_agent(neighbour)?;
    cluster.wait_healthy().await?;
    wait_output(
        &cluster,
        "check",
        &["the loss of a site (no site is set on"],
    )
    .await?;
    let body = json!({"leader": cluster.agents[leader].name, "site": "c"});
    let response = cluster.agents[leader]
        .send("POST", "/switchover", &body)
        .await?;
    ensure!(response.status == 412, "{}", response.body);
    let listed = cluster
        .control_ok(&["list", "--site", site, "-f", "json"])
        .await?;
    ensure!(
        serde_json::from_str::<Vec<Value>>(&listed)?.len() == 1,
        "{listed}"
    );

    cluster.agents[neighbour]
        .sigterm(cluster.timing.recovery())
        .await?;
    cluster.run_by(neighbour, primacy_testkit::Implementation::Primacy)?;
    cluster.start_agent(neighbour)?;
    cluster.wait_healthy().await?;
    let writer = cluster.writer().await?;
    cluster
        .control_ok(&["switchover", "--force", "--site", other(site)])
        .await?;
    ensure!(SITES[cluster.wait_healthy().await?] != site);
    cluster.finish(writer.stop().await?).await
}
