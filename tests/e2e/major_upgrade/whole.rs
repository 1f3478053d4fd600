//! Upgrades from the first check to the ordinary life of the cluster afterwards.

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::{Value, json};

use super::running::{Running, TIMEOUT};
use super::{cluster, collect, data, source, target, upgrade, wait_all_on, writers};
use crate::router::Application;

mod quick {
    use super::*;

    /// The first attempt loses its `pg_upgrade`. The second one loses its command, and succeeds. Sessions of a router survive both.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn fails_once_and_then_succeeds() -> Result<()> {
        let hook = "sh -c 'echo $0 $1 $2 >> {dir}/after_upgrade'";
        let builder = cluster(StoreKind::Embedded)?.postgresql("after_upgrade", hook.into());
        let cluster = builder.start().await?;
        let (old, (new, _)) = (source()?, target()?);
        let writers = writers(&cluster).await?;
        let leader = wait_all_on(&cluster, old).await?;
        let agent = &cluster.agents[leader];
        let application = Application::start(&cluster).await?;
        let work_mem = async || sql::text(agent.postgres_port, "show work_mem").await;

        let mut first = Running::upgrade(&cluster, &["-p", "work_mem=5MB"])?;
        let pg_upgrade = first.freeze_pg_upgrade(&cluster, leader).await?;
        let list = cluster.control_ok(&["list"]).await?;
        ensure!(list.contains(": converting"), "{list}");
        ensure!(agent.check("/primary").await? == 503);
        for (method, path) in [("POST", "/switchover"), ("PATCH", "/config")] {
            let body = json!({"leader": agent.name});
            ensure!(
                agent.send(method, path, &body).await?.status == 409,
                "{path}"
            );
        }
        processes::signal(pg_upgrade, Signal::SIGKILL);
        first.expect(1, "was aborted").await?;
        ensure!(wait_all_on(&cluster, old).await? == leader);
        ensure!(work_mem().await? == "4MB");

        let mut second = Running::upgrade(&cluster, &["-p", "work_mem=5MB"])?;
        second.wait_for("  preparing  ").await?;
        second.interrupt()?;
        second.expect(1, "The agents continue").await?;
        Running::upgrade(&cluster, &[])?
            .expect(0, "base backup")
            .await?;
        ensure!(wait_all_on(&cluster, new).await? == leader);
        ensure!(work_mem().await? == "5MB");
        let calls = std::fs::read_to_string(agent.dir.join("after_upgrade"))?;
        ensure!(calls == format!("{old} {new} {SCOPE}\n"), "{calls}");
        Running::start(&cluster, &["--abort"])?
            .expect(3, "point of no return")
            .await?;
        application.finish().await?;
        let ledger = collect(&cluster, writers).await?;
        cluster.finish(ledger).await
    }
}

async fn upgrade_and_live_on(store: StoreKind, mode: Value) -> Result<()> {
    let builder = cluster(store)?.dynamic("synchronous_mode", mode);
    let mut cluster = builder.start().await?;
    let (new, bin) = target()?;
    let writers = writers(&cluster).await?;
    data::load(&cluster, cluster.leader().await?).await?;
    for _ in 0..2 {
        switch_over(&cluster).await?;
    }
    let leader = wait_all_on(&cluster, source()?).await?;
    let copies = |cluster: &TestCluster| -> usize {
        let logs = cluster.agents.iter().map(|agent| agent.log());
        logs.map(|log| log.matches("basebackup").count()).sum()
    };
    let before = copies(&cluster);

    let (code, output) = upgrade(&cluster, &[]).await?;
    ensure!(code == 0, "{output}");
    ensure!(wait_all_on(&cluster, new).await? == leader);
    data::verify(&cluster, &bin).await?;
    // An asynchronous cluster may lose commits in the failover below.
    let ledger = collect(&cluster, writers).await?;

    let port = cluster.agents[leader].postgres_port;
    sql::execute(port, "create table only_here (id int)").await?;
    crate::rewind::diverge(&cluster, leader).await?;
    cluster.agents[leader].kill_node().await?;
    let successor = cluster.wait_new_leader(leader).await?;
    cluster.start_agent(leader)?;
    cluster.wait_healthy().await?;
    ensure!(cluster.agents[leader].log().contains("running pg_rewind"));
    ensure!(copies(&cluster) == before, "a member made a full copy");

    // `bin_dir` still names the old version, also on a member without data.
    let [copied, emptied] = cluster.others(successor)[..] else {
        anyhow::bail!("not three members");
    };
    let name = &cluster.agents[copied].name;
    (cluster.control_ok(&["reinit", SCOPE, name, "--force", "--wait"])).await?;
    cluster.wait_healthy().await?;
    for member in [emptied, copied, successor] {
        cluster.agents[member].sigterm(TIMEOUT).await?;
        if member == emptied {
            std::fs::remove_dir_all(cluster.agents[member].data_dir())?;
        }
        cluster.start_agent(member)?;
        wait_all_on(&cluster, new).await?;
    }
    cluster.finish(ledger).await
}

async fn switch_over(cluster: &TestCluster) -> Result<()> {
    let old = cluster.wait_healthy().await?;
    let switchover = async || cluster.control_ok(&["switchover", "--force"]).await;
    wait_until("a switchover", TIMEOUT, switchover).await?;
    cluster.wait_new_leader(old).await.map(drop)
}

mod long {
    use super::*;

    macro_rules! tests {
        ($($name:ident: $store:ident, $mode:literal;)+) => {$(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() -> Result<()> {
                upgrade_and_live_on(StoreKind::$store, json!($mode)).await
            }
        )+};
    }

    tests! {
        embedded_asynchronous: Embedded, false;
        embedded_synchronous: Embedded, true;
        embedded_quorum: Embedded, "quorum";
        etcd3_asynchronous: Etcd3, false;
        etcd3_synchronous: Etcd3, true;
        etcd3_quorum: Etcd3, "quorum";
        etcd2: Etcd, true;
        consul: Consul, true;
        zookeeper: Zookeeper, true;
        kubernetes_endpoints: Endpoints, true;
        kubernetes_config_maps: ConfigMaps, true;
    }
}
