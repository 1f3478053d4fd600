//! Commands check before they act.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configuration_is_checked_before_it_is_stored() -> Result<()> {
    let cluster = alone().start().await?;
    let agent = &cluster.agents[0];
    let before = agent.get("/config").await?;
    // Without --force and without an answer, nothing is stored.
    for (change, expected) in [
        (
            "-s ttl=10 -s loop_wait=10 -s retry_timeout=10",
            "Adjusting loop_wait from 10 to 1 and retry_timeout from 10 to 4",
        ),
        ("--force -s ttl=ten", "Nothing was changed"),
        (
            "-p archive_mode=on",
            "archive_mode is on, but nothing archives",
        ),
        (
            "-s synchronous_mode=true -p synchronous_standby_names=pg2",
            "synchronous_standby_names has no effect",
        ),
        (
            "-s postgresql.pg_hba=['host\tall\tall\tall\tmd5']",
            "postgresql.pg_hba does not let any role connect for replication",
        ),
    ] {
        contains(
            &run(&cluster, &format!("edit-config {change}")).await?.1,
            expected,
        )?;
    }
    for method in ["PATCH", "PUT"] {
        let response = agent
            .send(method, "/config", &json!({"ttl": "ten"}))
            .await?;
        ensure!(
            response.status == 400 && response.body.contains("Nothing was changed"),
            "{response:?}"
        );
    }
    ensure!(agent.get("/config").await? == before);
    contains(
        &run(&cluster, "etc/pg1.yml").await?.1,
        "Did you mean `primacy agent etc/pg1.yml`?",
    )?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_could_not_start_again_stays_up() -> Result<()> {
    let cluster = alone().start().await?;
    let agent = &cluster.agents[0];
    let postmaster = agent.postmaster_pid();
    let file = agent.data_dir().join("postgresql.auto.conf");
    for (line, error) in [
        (
            "work_men = 4MB",
            "unrecognized configuration parameter \"work_men\"",
        ),
        ("temp_buffers = '4MB", "syntax error"),
        (
            "shared_preload_libraries = 'missing'",
            "could not access file \"missing\"",
        ),
        ("ssl = on", "could not load server certificate file"),
        ("superuser_reserved_connections = 400", "must be less than"),
        (
            "shared_buffers = 7000GB",
            "could not map anonymous shared memory",
        ),
    ] {
        std::fs::write(&file, line)?;
        let (_, text) = run(&cluster, "restart e2e --force").await?;
        contains(&text, "status code=503, (restart failed)")?;
        contains(&text, error)?;
        ensure!(
            agent.postmaster_pid() == postmaster,
            "{line} stopped the server"
        );
    }
    wait_shown(
        &cluster,
        0,
        ProblemKind::SettingsRefused,
        "could not map anonymous shared memory",
    )
    .await?;

    // Relative paths refer to the real data directory.
    let mut openssl = cluster.scratch().command("openssl");
    openssl.args(
        "req -x509 -newkey ed25519 -nodes -subj /CN=pg1 -keyout server.key -out server.crt"
            .split(' '),
    );
    ensure!(
        openssl
            .current_dir(agent.data_dir())
            .output()?
            .status
            .success()
    );
    std::fs::write(
        &file,
        "ssl = on\nshared_preload_libraries = 'pg_stat_statements'\n",
    )?;
    contains(&run(&cluster, "restart e2e --force").await?.1, "Success")?;
    ensure!(agent.postmaster_pid() != postmaster);
    wait_ended(&cluster, 0, ProblemKind::SettingsRefused).await?;
    cluster.pass();
    Ok(())
}
