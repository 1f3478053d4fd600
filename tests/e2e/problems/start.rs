//! Problems that `--validate-config` and the start of an agent find.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn validation() -> Result<()> {
    let parameters =
        json!({"parameters": {"wal_log_hints": "off", "synchronous_standby_names": "pg2"}});
    let cluster = members(4)
        .merge_dynamic("postgresql", &parameters)
        .prepare()
        .await?;
    let validate = || -> Result<_> {
        let mut command = cluster.scratch().command(&cluster.executable);
        let output = command
            .args(["agent", "--validate-config"])
            .arg(&cluster.agents[0].config)
            .output()?;
        Ok(String::from_utf8(output.stderr)?)
    };
    edit(&cluster, 0, "host replication", "host all")?;
    let warnings = validate()?;
    for text in [
        "the embedded store has 4 members: it survives the loss of 1 of them, as with 3. Add a witness",
        "a former leader cannot be repaired after a failure: turn on wal_log_hints",
        "synchronous_standby_names has no effect",
        "postgresql.pg_hba does not let replicator connect for replication",
    ] {
        contains(&warnings, text)?;
    }
    edit(&cluster, 0, "\nraft:", "\n# raft:")?;
    contains(&validate()?, "no store is configured; add one of")?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn existing_data() -> Result<()> {
    let mut cluster = alone()
        .dynamic("ignore_slots", json!([{"type": "physical"}]))
        .start()
        .await?;
    let within = cluster.timing.recovery();
    let ignored = "bootstrap.dcs.ttl is 5, but the cluster uses 8: bootstrap.dcs is only read for a new cluster";
    edit(&cluster, 0, "\"ttl\":8", "\"ttl\":5")?;
    wait_logged(&cluster, 0, ignored).await?;
    execute(
        &cluster,
        0,
        &["SELECT pg_create_physical_replication_slot('backup_tool')"],
    )
    .await?;
    stop(&mut cluster, 0).await?;

    edit(&cluster, 0, "scope: e2e", "scope: E2e")?;

    // Without these files, it is a server that no agent has managed.
    let data = cluster.agents[0].data_dir();
    for file in ["postmaster.opts", "patroni.dynamic.json"] {
        std::fs::remove_file(data.join(file))?;
    }
    edit(&cluster, 0, "\"ignore_slots\"", "\"unused\"")?;
    cluster.start_agent(0)?;
    wait_logged(
        &cluster,
        0,
        "but pg1 has its data. Waiting 5 s (ttl) for a running primary",
    )
    .await?;
    wait_reported(
        &cluster,
        0,
        ProblemKind::NoLeader,
        "the cluster has no leader",
    )
    .await?;
    cluster.wait_healthy().await?;
    wait_shown(
        &cluster,
        0,
        ProblemKind::SlotUnknown,
        "slot backup_tool on pg1 belongs to no member",
    )
    .await?;
    stop(&mut cluster, 0).await?;

    std::fs::remove_dir_all(&data)?;
    let initdb = primacy_testkit::programs::postgresql_bin_dir()?.join("initdb");
    ensure!(
        cluster
            .scratch()
            .command(initdb)
            .arg("--no-sync")
            .arg(&data)
            .output()?
            .status
            .success()
    );
    edit(&cluster, 0, "scope: E2e", "scope: e2e")?;
    cluster.start_agent(0)?;
    ensure!(!cluster.agents[0].wait_exit(within).await?.success());
    let log = cluster.agents[0].log();
    contains(
        &log,
        "system ID mismatch, node pg1 belongs to a different cluster",
    )?;
    ensure!(
        log.matches("bootstrap.dcs.ttl is 5").count() == 2,
        "after the reload and at this start"
    );
    contains(
        &log,
        "if this member becomes the leader, it has no watchdog device",
    )?;
    ensure!(!log.contains("restarting after failure") && !log.contains("removing the contents"));
    cluster.pass();
    Ok(())
}
