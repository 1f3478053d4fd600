//! Invalid input must produce a clear message and a non-zero exit code, and change nothing on disk.

use std::collections::BTreeMap;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::sql::{SUPERUSER, SUPERUSER_PASSWORD};
use primacy_testkit::{Scratch, StoreKind, TestCluster, client, programs, wait_until};
use serde_json::json;

mod quick {
    use super::*;

    on_both_stores!(
        broken_yaml,
        missing_configuration,
        rest_port_in_use,
        missing_binary,
        postgresql_11,
        a_watchdog_that_cannot_be,
        no_permission_on_the_data_directory,
        data_directory_of_another_cluster,
        store_does_not_answer,
        command_without_a_store,
        started_as_root,
        a_namesake_that_runs,
    );

    #[test]
    fn unknown_command() -> Result<()> {
        let output = Command::new(crate::EXECUTABLE)
            .arg("frobnicate")
            .stdin(Stdio::null())
            .output()?;
        let complaint = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.code() == Some(2),
            "it ended with {}",
            output.status
        );
        ensure!(
            complaint.contains("frobnicate") && !complaint.contains("panicked at"),
            "{complaint}"
        );
        Ok(())
    }

    /// Under Patroni's program names, the executable parses Patroni's command lines.
    #[test]
    fn replaced_names() -> Result<()> {
        let scratch = Scratch::new()?;
        for name in ["patroni", "patronictl"] {
            let link = scratch.path().join(name);
            std::os::unix::fs::symlink(crate::EXECUTABLE, &link)?;
            let output = Command::new(&link)
                .arg("--no-such-option")
                .stdin(Stdio::null())
                .output()?;
            let complaint = String::from_utf8_lossy(&output.stderr);
            ensure!(
                output.status.code() == Some(2),
                "{name} ended with {}",
                output.status
            );
            ensure!(
                complaint.contains("--no-such-option"),
                "{name}: {complaint}"
            );
        }
        Ok(())
    }
}

/// Maximum time for a failing process to exit. It allows for a slow start on a busy machine.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Prepares one member and its store without starting the agent.
async fn lone_member(store: StoreKind) -> Result<TestCluster> {
    crate::cluster(store).members(1).prepare().await
}

/// Like [`lone_member`], with a store that has no quorum.
async fn without_a_store(store: StoreKind) -> Result<TestCluster> {
    let builder = crate::cluster(store).members(1);
    match builder.store() {
        StoreKind::Embedded => builder.witness().prepare().await,
        _ => {
            let mut cluster = builder.prepare().await?;
            cluster.take_quorum_away(0).await?;
            Ok(cluster)
        }
    }
}

/// Replaces the line of the configuration that begins (after blanks) with `key`.
fn set_line(cluster: &TestCluster, key: &str, value: &str) -> Result<()> {
    let config = &cluster.agents[0].config;
    let text = std::fs::read_to_string(config)?;
    let line = text
        .lines()
        .find(|line| line.trim_start().starts_with(key))
        .context("no such line")?;
    let indent = &line[..line.len() - line.trim_start().len()];
    cluster.scratch().account().write(
        config,
        &text.replace(line, &format!("{indent}{key} {value}")),
    )
}

/// Returns the size and modification time of every path below the directory.
fn disk(directory: &Path) -> Result<BTreeMap<String, (u64, SystemTime)>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![directory.to_owned()];
    while let Some(directory) = directories.pop() {
        let Ok(entries) = std::fs::read_dir(&directory) else {
            continue;
        };
        for entry in entries {
            let (path, metadata) = {
                let entry = entry?;
                (entry.path(), entry.metadata()?)
            };
            // Ignore the log and the embedded store, which the agent joins before it has finished its checks.
            if path.ends_with("agent.log") || path.ends_with("raft") {
                continue;
            }
            if metadata.is_dir() {
                directories.push(path.clone());
            }
            let size = if metadata.is_dir() { 0 } else { metadata.len() };
            found.insert(path.display().to_string(), (size, metadata.modified()?));
        }
    }
    Ok(found)
}

/// Starts the agent and checks that it fails with a last log line that contains all of `says`.
async fn refuses(mut cluster: TestCluster, says: &[&str]) -> Result<()> {
    let before = disk(&cluster.agents[0].dir)?;
    cluster.start_agent(0)?;
    let status = cluster.agents[0].wait_exit(EXIT_TIMEOUT).await?;
    ensure!(!status.success(), "the agent ended with {status}");
    check_sentence(&cluster.agents[0].log(), says)?;
    ensure!(
        disk(&cluster.agents[0].dir)? == before,
        "something changed on disk"
    );
    cluster.pass();
    Ok(())
}

fn check_sentence(output: &str, says: &[&str]) -> Result<()> {
    ensure!(!output.contains("panicked at"), "it panicked: {output}");
    let last = output
        .lines()
        .rfind(|line| !line.trim().is_empty())
        .context("it said nothing")?;
    for says in says {
        ensure!(
            last.contains(says),
            "the last line does not say {says:?}: {output}"
        );
    }
    Ok(())
}

async fn broken_yaml(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    let config = cluster.agents[0].config.clone();
    cluster
        .scratch()
        .account()
        .write(&config, "scope: [unclosed\nname: pg1\n")?;
    refuses(cluster, &[&config.display().to_string()]).await
}

async fn missing_configuration(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    let config = cluster.agents[0].config.clone();
    std::fs::remove_file(&config)?;
    refuses(cluster, &[&config.display().to_string()]).await
}

async fn rest_port_in_use(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    let port = cluster.agents[0].rest_port;
    let _occupied = TcpListener::bind(("127.0.0.1", port))?;
    refuses(cluster, &[&port.to_string()]).await
}

async fn missing_binary(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    set_line(&cluster, "bin_dir:", "/nonexistent/bin")?;
    refuses(cluster, &["/nonexistent/bin"]).await
}

async fn postgresql_11(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    let real = programs::postgresql_bin_dir()?;
    let old = cluster.agents[0].dir.join("bin");
    cluster.scratch().account().create_dir(&old)?;
    for program in [
        "pg_ctl",
        "initdb",
        "pg_controldata",
        "pg_basebackup",
        "pg_isready",
        "pg_rewind",
    ] {
        std::os::unix::fs::symlink(real.join(program), old.join(program))?;
    }
    cluster.scratch().account().write(
        &old.join("postgres"),
        "#!/bin/sh\necho 'postgres (PostgreSQL) 11.22'\n",
    )?;
    std::fs::set_permissions(old.join("postgres"), std::fs::Permissions::from_mode(0o755))?;
    set_line(&cluster, "bin_dir:", &old.display().to_string())?;
    refuses(cluster, &["11"]).await
}

async fn a_watchdog_that_cannot_be(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    let config = &cluster.agents[0].config;
    let text = std::fs::read_to_string(config)?;
    cluster.scratch().account().write(
        config,
        &format!("{text}watchdog: {{mode: required, driver: hamster}}\n"),
    )?;
    refuses(
        cluster,
        &["watchdog is not supported on this platform", "hamster"],
    )
    .await
}

async fn no_permission_on_the_data_directory(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    let closed = cluster.agents[0].dir.join("closed");
    cluster.scratch().account().create_dir(&closed)?;
    std::fs::set_permissions(&closed, std::fs::Permissions::from_mode(0o500))?;
    let data_dir = closed.join("data").display().to_string();
    set_line(&cluster, "data_dir:", &data_dir)?;
    refuses(cluster, &[&data_dir]).await
}

/// The member joins with a data directory that another `initdb` made.
async fn data_directory_of_another_cluster(store: StoreKind) -> Result<()> {
    // The embedded store needs a witness, because one of two agents is no majority.
    let builder = crate::cluster(store).members(2);
    let builder = match builder.store() {
        StoreKind::Embedded => builder.witness(),
        _ => builder,
    };
    let mut cluster = builder.prepare().await?;
    let data_dir = cluster.agents[1].data_dir();
    let made = cluster
        .scratch()
        .command(programs::postgresql_bin_dir()?.join("initdb"))
        .args([
            "--no-sync",
            "--auth",
            "trust",
            "--username",
            "postgres",
            "--pgdata",
        ])
        .arg(&data_dir)
        .output()?;
    ensure!(made.status.success(), "initdb: {made:?}");
    cluster.start_agent(0)?;
    cluster.start_witness()?;
    wait_until(
        "the first member to lead",
        Duration::from_secs(60),
        async || {
            ensure!(cluster.leader().await? == 0);
            Ok(())
        },
    )
    .await?;

    let before = disk(&data_dir)?;
    cluster.start_agent(1)?;
    let status = cluster.agents[1].wait_exit(EXIT_TIMEOUT).await?;
    ensure!(!status.success(), "the agent ended with {status}");
    let log = cluster.agents[1].log();
    ensure!(log.contains("belongs to a different cluster"), "{log}");
    ensure!(!log.contains("panicked at"), "{log}");
    ensure!(
        disk(&data_dir)? == before,
        "something changed in the data directory"
    );
    ensure!(cluster.leader().await? == 0, "the lead moved");
    cluster.pass();
    Ok(())
}

/// The store may return, so the agent logs the problem and waits without changing anything.
async fn store_does_not_answer(store: StoreKind) -> Result<()> {
    let mut cluster = without_a_store(store).await?;
    let hosts = cluster.store.hosts();
    // The embedded store's first member is this agent itself.
    let others = match cluster.store.kind() {
        StoreKind::Embedded => &hosts[1..],
        _ => &hosts[..],
    };
    let before = disk(&cluster.agents[0].dir)?;
    cluster.start_agent(0)?;
    wait_until(
        "the agent to complain",
        Duration::from_secs(30),
        async || {
            let log = cluster.agents[0].log();
            ensure!(others.iter().any(|host| log.contains(host)), "{log}");
            Ok(())
        },
    )
    .await?;
    ensure!(cluster.agents[0].pid().is_some(), "the agent gave up");
    ensure!(
        disk(&cluster.agents[0].dir)? == before,
        "something changed on disk"
    );
    cluster.agents[0].sigterm(EXIT_TIMEOUT).await?;
    cluster.pass();
    Ok(())
}

/// `list` fails and names the unreachable store.
async fn command_without_a_store(store: StoreKind) -> Result<()> {
    let cluster = without_a_store(store).await?;
    let hosts = cluster.store.hosts();
    let output = cluster.control(&["list", SCOPE]).await?;
    ensure!(!output.status.success(), "{output:?}");
    let complaint = String::from_utf8_lossy(&output.stderr);
    ensure!(
        hosts.iter().any(|host| complaint.contains(host)) && !complaint.contains("panicked at"),
        "{complaint}"
    );
    cluster.pass();
    Ok(())
}

/// Like PostgreSQL, the agent refuses to run as root.
async fn started_as_root(store: StoreKind) -> Result<()> {
    let cluster = lone_member(store).await?;
    let agent = &cluster.agents[0];
    let before = disk(&agent.dir)?;
    let mut command = Command::new(&cluster.executable);
    command
        .arg("agent")
        .arg(&agent.config)
        .current_dir(&agent.dir)
        .stdin(Stdio::null());
    primacy_testkit::processes::mark(&mut command, cluster.scratch().path());
    let mut command = tokio::process::Command::from(command);
    let output = tokio::time::timeout(EXIT_TIMEOUT, command.kill_on_drop(true).output()).await??;
    ensure!(!output.status.success(), "{output:?}");
    check_sentence(&String::from_utf8_lossy(&output.stderr), &["root"])?;
    ensure!(disk(&agent.dir)? == before, "something changed on disk");
    cluster.pass();
    Ok(())
}

/// A second agent with the same name exits, and the first keeps running.
async fn a_namesake_that_runs(store: StoreKind) -> Result<()> {
    let mut cluster = lone_member(store).await?;
    cluster.start_agent(0)?;
    let agent = &cluster.agents[0];
    wait_until("the first agent", cluster.timing.recovery(), async || {
        ensure!(agent.check("/primary").await? == 200, "it does not lead");
        Ok(())
    })
    .await?;
    let mut command = cluster.scratch().command(&cluster.executable);
    command.arg("agent").arg(&agent.config);
    let output = client::output(command, 2 * EXIT_TIMEOUT).await?;
    ensure!(!output.status.success(), "two agents of one name run");
    let errors = String::from_utf8_lossy(&output.stderr);
    // With the embedded store, the lock on its file detects the duplicate first.
    let says = match cluster.store.kind() {
        StoreKind::Embedded => "is a second agent or witness running with this data_dir?",
        _ => "there is already a node named",
    };
    check_sentence(&errors, &[says])?;
    ensure!(
        agent.check("/primary").await? == 200,
        "the first one lost the lead"
    );
    cluster.pass();
    Ok(())
}

/// One running member gets several kinds of bad input, and keeps leading.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_member() -> Result<()> {
    let builder = TestCluster::builder(StoreKind::Embedded, crate::EXECUTABLE);
    let builder = builder.members(1).names(&["a\tb\u{1b}[31m"]);
    let mut cluster = builder.prepare().await?;
    cluster.start_agent(0)?;
    let agent = &cluster.agents[0];
    wait_until("a leader", cluster.timing.recovery(), async || {
        ensure!(agent.check("/primary").await? == 200, "it does not lead");
        Ok(())
    })
    .await?;
    let results = [
        names_are_escaped(&cluster).await,
        invalid_parameters_are_left_out(&cluster).await,
        large_files_are_refused(&cluster).await,
        idle_connections_are_closed(&cluster).await,
    ];
    let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
    ensure!(errors.is_empty(), "{errors:#?}");
    cluster.pass();
    Ok(())
}

async fn query(cluster: &TestCluster, sql: &str) -> Result<String> {
    let mut command = cluster.scratch().command(&cluster.executable);
    command
        .args(["query", "-U", SUPERUSER, "-c", sql])
        .env("PGPASSWORD", SUPERUSER_PASSWORD)
        .env("PATRONICTL_CONFIG_FILE", &cluster.agents[0].config);
    let output = client::output(command, EXIT_TIMEOUT).await?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

async fn names_are_escaped(cluster: &TestCluster) -> Result<()> {
    for command in ["list", "topology", "why", "check", "version"] {
        let output = cluster.control(&[command, SCOPE]).await?;
        let text = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(!text.contains('\u{1b}'), "{command}: {text:?}");
    }
    let table = cluster.control_ok(&["list", "-f", "tsv"]).await?;
    ensure!(table.contains("\ta\\tb\\u001b[31m\t"), "{table:?}");
    let rows = query(cluster, "select chr(27)").await?;
    ensure!(rows.contains('\u{1b}'), "the data was changed: {rows:?}");
    Ok(())
}

async fn invalid_parameters_are_left_out(cluster: &TestCluster) -> Result<()> {
    let parameters = json!({"a.b = 1\nwork_mem": "77MB", "a.nul": "abc\0d", "a.valid": "written"});
    let patch = json!({"postgresql": {"parameters": parameters}});
    cluster.agents[0].send("PATCH", "/config", &patch).await?;
    let sql = "select current_setting('a.valid'), current_setting('work_mem'), current_setting('a.nul', true)";
    let row = wait_until("the reload", cluster.timing.failover(), async || {
        let row = query(cluster, sql).await?;
        ensure!(row.contains("written"), "{row}");
        Ok(row)
    })
    .await?;
    ensure!(row.ends_with("written\t4MB\tNone\n"), "{row}");
    Ok(())
}

async fn large_files_are_refused(cluster: &TestCluster) -> Result<()> {
    let path = cluster.scratch().path().join("large");
    cluster.scratch().account().write(&path, "")?;
    let file = std::fs::File::options().write(true).open(&path)?;
    file.set_len((256 << 20) + 1)?;
    let path = path.display().to_string();
    for (arguments, limit) in [
        (["query", "--file", &path], "larger than 256 MiB"),
        (["list", "--config-file", &path], "larger than 4 MiB"),
    ] {
        let mut command = cluster.scratch().command(&cluster.executable);
        command.args(arguments);
        let output = client::output(command, EXIT_TIMEOUT).await?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(errors.contains(limit), "{arguments:?}: {errors}");
    }
    Ok(())
}

async fn idle_connections_are_closed(cluster: &TestCluster) -> Result<()> {
    let agent = &cluster.agents[0];
    let connect = |_| TcpStream::connect((agent.address(), agent.rest_port));
    let _idle = (0..600).map(connect).collect::<Result<Vec<_>, _>>()?;
    ensure!(agent.check("/primary").await? == 200, "it does not lead");
    wait_until("one warning", Duration::from_secs(10), async || {
        let warning = "limit of 512 connections: closing idle ones, first one from 127.0.0.1";
        ensure!(agent.log().matches(warning).count() == 1);
        Ok(())
    })
    .await
}
