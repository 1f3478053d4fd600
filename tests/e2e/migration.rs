//! A running cluster moves to another store, agent by agent.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use primacy_testkit::programs::CommandLine;
use primacy_testkit::store::Store;
use primacy_testkit::{Agent, ClusterBuilder, StoreKind, TestCluster, client, wait_until};

/// One member runs Patroni.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd2_to_etcd3() -> Result<()> {
    let mut cluster = builder(StoreKind::Etcd).patroni(&[1]).start().await?;
    let mut writers = cluster.direct_writers();
    writers.push(cluster.writer().await?);
    let old_files: Vec<PathBuf> = configurations(&cluster);
    let store = Store::start(StoreKind::Etcd3, 3, None).await?;
    let leader = move_to(&mut cluster, &store).await?;

    // An agent that is started with the old store by mistake does not let its server accept writes.
    let (config, next) = (
        cluster.agents[leader].config.clone(),
        cluster.others(leader),
    );
    cluster.agents[leader].sigkill().await?;
    cluster.agents[leader].config.clone_from(&old_files[leader]);
    cluster.start_agent(leader)?;
    let new = cluster.wait_new_leader(leader).await?;
    ensure!(next.contains(&new), "the agent with the old store leads");
    cluster.agents[leader]
        .sigterm(cluster.timing.recovery())
        .await?;
    cluster.agents[leader].config = config;
    cluster.start_agent(leader)?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

mod quick {
    use super::*;

    /// The embedded store exists before the agents use it, because witnesses run in their place.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn etcd3_to_embedded() -> Result<()> {
        let mut cluster = builder(StoreKind::Etcd3).start().await?;
        let mut writers = cluster.direct_writers();
        writers.push(cluster.writer().await?);
        let store = Store::start(StoreKind::Embedded, 3, None).await?;
        move_to(&mut cluster, &store).await?;
        let ledger = TestCluster::collect(writers).await?;
        cluster.finish(ledger).await
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn consul_and_zookeeper() -> Result<()> {
        there_and_back(StoreKind::Consul, StoreKind::Zookeeper).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kubernetes_to_etcd3() -> Result<()> {
    let mut cluster = builder(StoreKind::ConfigMaps).start().await?;
    let mut writers = cluster.direct_writers();
    writers.push(cluster.writer().await?);
    let store = Store::start(StoreKind::Etcd3, 3, None).await?;
    move_to(&mut cluster, &store).await?;
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

async fn there_and_back(first: StoreKind, second: StoreKind) -> Result<()> {
    let mut cluster = builder(first).start().await?;
    let mut writers = cluster.direct_writers();
    writers.push(cluster.writer().await?);
    let store = Store::start(second, 3, None).await?;
    move_to(&mut cluster, &store).await?;
    let first = std::mem::replace(&mut cluster.store, store);
    move_to(&mut cluster, &first).await?;
    // This drops the second store.
    cluster.store = first;
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

fn builder(store: StoreKind) -> ClusterBuilder {
    TestCluster::builder(store, crate::EXECUTABLE).with_short_waits()
}

fn configurations(cluster: &TestCluster) -> Vec<PathBuf> {
    let agents = cluster.agents.iter();
    agents.map(|agent| agent.config.clone()).collect()
}

/// Follows the migration command's instructions. Checks that no server restarts and that the primary stays, and returns the primary.
async fn move_to(cluster: &mut TestCluster, store: &Store) -> Result<usize> {
    let leader = cluster.leader().await?;
    let postmasters: Vec<_> = cluster.agents.iter().map(Agent::postmaster_pid).collect();
    let logged: Vec<usize> = cluster.agents.iter().map(|it| it.log().len()).collect();
    let files = new_configurations(cluster, store)?;
    for agent in &mut cluster.agents {
        for (name, value) in store.environment() {
            agent.set_variable(&name, &value);
        }
    }
    let mut witnesses = Vec::new();
    if store.kind() == StoreKind::Embedded {
        for (agent, file) in cluster.agents.iter().zip(&files) {
            let dir = file.parent().context("it is in a directory")?;
            let command = CommandLine::new(&cluster.executable, &["witness"]);
            let mut witness = Agent::new(&agent.name, dir, file, (0, 0), None, &command);
            witness.start(cluster.scratch())?;
            witnesses.push(witness);
        }
    }
    let file = files[0].to_str().context("a path of ASCII letters")?;
    let within = cluster.timing.recovery();
    wait_until("the new store", within, async || {
        let arguments = ["store", "migrate", "--to", file, "--dry-run"];
        let checked = client::output(control(cluster, store, &arguments), within).await?;
        let printed = String::from_utf8_lossy(&checked.stdout);
        ensure!(printed.contains("Nothing was changed"), "{checked:?}");
        Ok(())
    })
    .await?;

    let log = cluster.scratch().path().join("migration.log");
    let output = std::fs::File::create(&log)?;
    let mut command = control(
        cluster,
        store,
        &["store", "migrate", "--force", "--to", file],
    );
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output);
    let mut migration = tokio::process::Command::from(command)
        .kill_on_drop(true)
        .spawn()?;
    let printed = async |text: &str| {
        wait_until(text, within, async || {
            let log = std::fs::read_to_string(&log)?;
            ensure!(log.contains(text), "{log}");
            Ok(())
        })
        .await
    };
    let name = cluster.agents[leader].name.clone();
    printed(&format!("restart the agent of {name}")).await?;
    for member in [leader].into_iter().chain(cluster.others(leader)) {
        cluster.agents[member].sigterm(within).await?;
        if member == leader {
            // The old store would elect a second primary. An embedded one may need an election before it responds.
            wait_until("a refused resume", within, async || {
                let output = client::output(control(cluster, store, &["resume"]), within).await?;
                let error = String::from_utf8_lossy(&output.stderr);
                ensure!(error.contains("--abandon store-migration"), "{output:?}");
                Ok(())
            })
            .await?;
        }
        if let Some(witness) = witnesses.get_mut(member) {
            witness.sigterm(within).await?;
        }
        cluster.agents[member].config.clone_from(&files[member]);
        cluster.start_agent(member)?;
        if member == leader {
            printed("The leader lock is in the new store now").await?;
            printed("Now restart the other agents").await?;
        } else {
            let name = &cluster.agents[member].name;
            printed(&format!("{name} uses the new store")).await?;
        }
    }
    let ended = tokio::time::timeout(within, migration.wait()).await??;
    let log = std::fs::read_to_string(&log)?;
    println!("{log}");
    ensure!(ended.success(), "{log}");
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    for ((agent, postmaster), logged) in cluster.agents.iter().zip(postmasters).zip(logged) {
        let name = &agent.name;
        let log = agent.log();
        let log = log.get(logged..).unwrap_or_default();
        ensure!(
            !log.contains("following no upstream"),
            "{name} lost its upstream: {log}"
        );
        ensure!(
            agent.postmaster_pid() == postmaster,
            "PostgreSQL was restarted on {name}"
        );
    }
    Ok(leader)
}

/// Returns a command that can use the old and the new store.
fn control(cluster: &TestCluster, store: &Store, arguments: &[&str]) -> Command {
    let mut command = cluster.scratch().command(&cluster.executable);
    command
        .envs(cluster.store.environment())
        .envs(store.environment())
        .arg("-c")
        .arg(&cluster.agents[0].config)
        .args(arguments);
    command
}

/// Writes a configuration file for each member that names the new store.
fn new_configurations(cluster: &TestCluster, store: &Store) -> Result<Vec<PathBuf>> {
    let account = cluster.scratch().account();
    let mut files = Vec::new();
    for (member, agent) in cluster.agents.iter().enumerate() {
        let dir = agent
            .dir
            .join(format!("on-{}", store.kind().section_name()));
        account.create_dir(&dir)?;
        let old = format!("{}: ", cluster.store.kind().section_name());
        let text = std::fs::read_to_string(&agent.config)?;
        let others: Vec<&str> = text
            .lines()
            .filter(|line| !line.starts_with(&old) && !line.starts_with("namespace: "))
            .collect();
        let section = store.section(member, &dir);
        // On Kubernetes, the namespace of the keys is also that of the objects.
        let text = format!(
            "{}\nnamespace: default\n{}: {section}\n",
            others.join("\n"),
            store.kind().section_name()
        );
        let file = dir.join("agent.yml");
        account.write(&file, &text)?;
        files.push(file);
    }
    Ok(files)
}
