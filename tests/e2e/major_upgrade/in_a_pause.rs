//! The major upgrade of Spilo and Zalando's operator, which runs pg_upgrade beside the agents.

use anyhow::{Result, bail, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::sql::SUPERUSER;
use primacy_testkit::store::Store;
use primacy_testkit::{StoreKind, TestCluster, programs, wait_until};
use serde_json::json;

use super::{source, target, wait_all_on};
use crate::pause::{pause, resume};
use crate::procedures::shell;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spilo_upgrades_beside_the_agents() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).members(2);
    let mut cluster = builder
        .postgresql("use_unix_socket", true.into())
        .start()
        .await?;
    // The new data begins at timeline 1, which is behind what the store remembers.
    let leader = cluster.switch_over().await?;
    let (standby, (major, bin)) = (1 - leader, target()?);
    let ledger = TestCluster::collect([cluster.writer().await?]).await?;

    pause(&cluster).await?;
    let (port, bin) = (cluster.agents[leader].postgres_port, bin.display());
    let checksums = if major >= 18 && source()? < 18 {
        "--no-data-checksums"
    } else {
        ""
    };
    let upgrade = format!(
        r#"pg_ctl stop -w -D data
        {bin}/initdb -N -U {SUPERUSER} -E UTF8 --locale C.UTF-8 {checksums} new
        {bin}/pg_upgrade --link -p {port} -P {port} -o '-c synchronous_standby_names=' -b "${{PATH%%:*}}" -d data -D new
        cp data/pg_hba.conf data/patroni.dynamic.json new; mv data old; mv new data"#
    );
    shell(&cluster, leader, &upgrade)?;
    let data = cluster.agents[leader].data_dir();
    let copy = format!(
        "pg_ctl stop -w -D data; mv data old; cp -a {} data; touch data/standby.signal",
        data.display()
    );
    shell(&cluster, standby, &copy)?;

    for member in [standby, leader] {
        let Store::Etcd3(etcd) = &cluster.store else {
            bail!("not on etcd");
        };
        // The key is missing unless an agent has written it again.
        let _ = etcd.delete(&format!("/service/{SCOPE}/initialize")).await;
        let agent = &mut cluster.agents[member];
        agent.sigkill().await?;
        let old = programs::postgresql_bin_dir()?.display().to_string();
        let text = std::fs::read_to_string(&agent.config)?;
        std::fs::write(&agent.config, text.replace(&old, &bin.to_string()))?;
        cluster.start_agent(member)?;
    }
    for member in [leader, standby] {
        wait_until("the start", cluster.timing.recovery(), async || {
            let response = cluster.agents[member]
                .send("POST", "/restart", &json!({}))
                .await?;
            ensure!(response.status == 200, "{response:?}");
            Ok(())
        })
        .await?;
    }
    ensure!(
        wait_all_on(&cluster, major).await? == leader,
        "the lead moved"
    );
    resume(&cluster).await?;
    ensure!(cluster.switch_over().await? == standby);
    cluster.finish(ledger).await
}
