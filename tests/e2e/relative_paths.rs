//! Configuration files whose paths are relative to the agent's working directory, like Patroni's samples.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Result, ensure};
use primacy_testkit::programs::postgresql_bin_dir;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{StoreKind, wait_until};
use serde_json::json;

use crate::procedures::shell;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_created_cloned_and_reinitialized() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .witness()
        .postgresql("config_dir", json!("./data/"))
        .postgresql(
            "basebackup",
            json!([{"waldir": "wal"}, {"checkpoint": "fast"}]),
        )
        .postgresql("callbacks", json!({"on_start": "./hook"}))
        .prepare()
        .await?;
    let bin_dir = postgresql_bin_dir()?;
    for (member, agent) in cluster.agents.iter().enumerate() {
        symlink(&bin_dir, agent.dir.join("bin"))?;
        shell(
            &cluster,
            member,
            "printf '#!/bin/sh\\ntouch started\\n' >hook && chmod +x hook",
        )?;
        let own = agent.dir.display();
        let text = fs::read_to_string(&agent.config)?
            .replace(&format!("bin_dir: {}", bin_dir.display()), "bin_dir: bin")
            .replace(&format!("data_dir: {own}/"), "data_dir: ")
            .replace(&format!("pgpass: {own}/"), "pgpass: ")
            .replace(&format!("\"{own}/raft\""), "\"raft\"");
        for line in [
            "bin_dir: bin",
            "data_dir: data",
            "pgpass: pgpass",
            "\"raft\"",
        ] {
            ensure!(text.contains(line), "{line} is missing in {text}");
        }
        fs::write(&agent.config, text)?;
    }
    cluster.start_all()?;
    let first = cluster.wait_healthy().await?;
    ensure!(
        cluster.agents[1 - first]
            .dir
            .join("wal/archive_status")
            .is_dir()
    );
    ensure!(cluster.switch_over().await? != first);
    cluster.wait_healthy().await?;

    let agent = &cluster.agents[first];
    shell(&cluster, first, "touch data/old && rm started")?;
    cluster
        .control_ok(&["reinit", SCOPE, &agent.name, "--force"])
        .await?;
    wait_until("the clone", cluster.timing.recovery(), async || {
        ensure!(
            !agent.data_dir().join("old").exists(),
            "the old data is there"
        );
        ensure!(agent.dir.join("started").exists(), "on_start has not run");
        Ok(())
    })
    .await?;
    cluster.wait_healthy().await?;
    cluster.pass();
    Ok(())
}
