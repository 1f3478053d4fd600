//! A Citus cluster with a coordinator group and a worker group, each with a standby. A mock extension replaces Citus.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use Implementation::{Patroni, Primacy};
use anyhow::{Context, Result, anyhow, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Implementation, StoreKind, TestCluster, sql, wait_until};
use serde_json::json;
use tokio::task::JoinHandle;
use tokio::time::{interval, timeout};

/// The distributed database.
const DATABASE: &str = "app";
/// Members: the coordinator's group, then the worker's.
const GROUPS: [u32; 4] = [0, 0, 1, 1];
/// Longer than any pause that a switchover imposes on clients.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clients_wait_for_workers_that_switch_over() -> Result<()> {
        of_two_groups(StoreKind::Embedded, &[]).await
    }
}

/// In each group one member runs Python's Patroni.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_patroni_on_either_side() -> Result<()> {
    of_two_groups(StoreKind::Etcd3, &[1, 3]).await
}

/// A name that is added to `citus.databases` takes effect with the next start of each agent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_added_database_is_prepared_and_follows_a_switchover() -> Result<()> {
    const ADDED: &str = "added";
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .citus(DATABASE, &GROUPS)
        .dynamic("synchronous_mode", json!("quorum"))
        .prepare()
        .await?;
    cluster.start_all()?;
    let coordinator = wait_primary(&cluster, [0, 1]).await?;
    let worker = wait_primary(&cluster, [2, 3]).await?;
    wait_nodes(&cluster, coordinator, worker).await?;
    for member in [mate(coordinator), mate(worker), coordinator, worker] {
        cluster.agents[member].sigterm(TEST_TIMEOUT).await?;
    }
    for agent in &cluster.agents {
        let text = std::fs::read_to_string(&agent.config)?.replace(
            &format!(r#""database":"{DATABASE}""#),
            &format!(r#""databases":["{DATABASE}","{ADDED}"]"#),
        );
        std::fs::write(&agent.config, text)?;
    }
    cluster.start_all()?;
    let coordinator = wait_primary(&cluster, [0, 1]).await?;
    let worker = wait_primary(&cluster, [2, 3]).await?;
    wait_nodes(&cluster, coordinator, worker).await?;
    wait_synchronous(&cluster, worker).await?;
    let worker = switch_over(&cluster, 1, worker).await?;
    for database in [DATABASE, ADDED] {
        let rows = [(0, coordinator), (1, worker)].map(|(group, primary)| {
            [
                (group, primary, "primary"),
                (group, mate(primary), "secondary"),
            ]
        });
        wait_nodes_in(&cluster, coordinator, database, &rows.concat()).await?;
        for member in [coordinator, worker] {
            let client = sql::connect_to(cluster.agents[member].postgres_port, database, "test");
            let sql = "select count(*) from pg_dist_authinfo";
            let count: i64 = client.await?.query_one(sql, &[]).await?.get(0);
            ensure!(count == 1, "{database} has {count} credentials");
        }
    }
    for agent in &cluster.agents {
        ensure!(!agent.log().contains("cannot prepare"), "{}", agent.log());
    }
    cluster.pass();
    Ok(())
}

async fn of_two_groups(store: StoreKind, patroni: &[usize]) -> Result<()> {
    let mut cluster = crate::cluster(store)
        .citus(DATABASE, &GROUPS)
        .patroni(patroni)
        // The default for Citus clusters.
        .dynamic("synchronous_mode", json!("quorum"))
        // A spread checkpoint takes minutes after a database was created.
        .prepare()
        .await?;
    cluster.start_all()?;
    let mut coordinator = wait_primary(&cluster, [0, 1]).await?;
    let mut worker = wait_primary(&cluster, [2, 3]).await?;
    wait_nodes(&cluster, coordinator, worker).await?;
    let id = worker_id(&cluster, coordinator).await?;
    let sql = "create table made (row int)";
    sql::execute(cluster.agents[worker].postgres_port, sql).await?;
    let client = Client::start(&cluster);

    for coordinator_moves in [false, true] {
        if coordinator_moves {
            coordinator = switch_over(&cluster, 0, coordinator).await?;
            wait_nodes(&cluster, coordinator, worker).await?;
        }
        client.progress().await?;
        worker = switch_over(&cluster, 1, worker).await?;
        wait_nodes(&cluster, coordinator, worker).await?;
        client.progress().await?;
    }
    let name = cluster.agents[worker].name.clone();
    let by = if patroni.is_empty() { Primacy } else { Patroni };
    let restart = ["restart", "--group", "1", SCOPE, &name, "--force"];
    let printed = cluster.control_by(by, &restart).await?;
    ensure!(printed.contains("Success"), "{printed}");
    client.progress().await?;
    // Check that the client was never routed to a server that refused writes.
    client.finish().await?;
    wait_nodes(&cluster, coordinator, worker).await?;

    let killed = worker;
    wait_synchronous(&cluster, killed).await?;
    cluster.agents[killed].kill_node().await?;
    worker = mate(killed);
    wait_nodes_in(&cluster, coordinator, DATABASE, &[(1, worker, "primary")]).await?;
    cluster.start_agent(killed)?;
    wait_nodes(&cluster, coordinator, worker).await?;
    ensure!(
        worker_id(&cluster, coordinator).await? == id,
        "the primary's row of the worker's group was replaced"
    );
    cluster.pass();
    Ok(())
}

/// The other member of a group.
fn mate(member: usize) -> usize {
    member ^ 1
}

/// Waits until the group's standby can take over: it must be in `/sync`, and must stream to prove that it has not diverged.
async fn wait_synchronous(cluster: &TestCluster, leader: usize) -> Result<()> {
    let other = &cluster.agents[mate(leader)].name;
    let what = format!("{other} to be a synchronous standby");
    wait_until(&what, TEST_TIMEOUT, async || {
        let document = cluster.agents[leader].get("/cluster").await?;
        let members = document["members"].as_array().into_iter().flatten();
        let mut members = members.filter(|member| member["name"] == **other);
        ensure!(
            members
                .any(|member| member["role"] == "quorum_standby" && member["state"] == "streaming"),
            "{document}"
        );
        Ok(())
    })
    .await
}

/// Waits until one of the members is the primary, and returns it.
async fn wait_primary(cluster: &TestCluster, members: [usize; 2]) -> Result<usize> {
    let what = format!("a primary among members {members:?} (from 0)");
    wait_until(&what, cluster.timing.recovery(), async || {
        for member in members {
            if cluster.agents[member]
                .check("/primary")
                .await
                .is_ok_and(|status| status == 200)
            {
                return Ok(member);
            }
        }
        Err(anyhow!("none"))
    })
    .await
}

/// The group's new primary.
async fn switch_over(cluster: &TestCluster, group: u32, from: usize) -> Result<usize> {
    let to = mate(from);
    let name = &cluster.agents[to].name;
    let group = group.to_string();
    let command = [
        "switchover",
        "--group",
        &group,
        SCOPE,
        "--candidate",
        name,
        "--force",
    ];
    let printed = cluster.control_ok(&command).await?;
    ensure!(
        printed.contains("Successfully switched over to"),
        "{printed}"
    );
    wait_primary(cluster, [to, to]).await
}

/// Waits until `pg_dist_node` lists these primaries and their synchronous standbys.
async fn wait_nodes(cluster: &TestCluster, coordinator: usize, worker: usize) -> Result<()> {
    for primary in [coordinator, worker] {
        let standby = &cluster.agents[mate(primary)];
        let what = format!("{} to be synchronous", standby.name);
        wait_until(&what, cluster.timing.recovery(), async || {
            let status = standby.check("/quorum").await?;
            ensure!(status == 200, "{status}");
            Ok(())
        })
        .await?;
    }
    let rows = |group, primary: usize| {
        [
            (group, primary, "primary"),
            (group, mate(primary), "secondary"),
        ]
    };
    let all = [rows(0, coordinator), rows(1, worker)].concat();
    wait_nodes_in(cluster, coordinator, DATABASE, &all).await
}

/// Waits until the coordinator's table has these rows (group, member, role) of their groups.
async fn wait_nodes_in(
    cluster: &TestCluster,
    coordinator: usize,
    database: &str,
    wanted: &[(i32, usize, &str)],
) -> Result<()> {
    let port = |member: usize| i32::from(cluster.agents[member].postgres_port);
    let groups: Vec<i32> = wanted.iter().map(|(group, ..)| *group).collect();
    let mut wanted: Vec<(i32, i32, String)> = wanted
        .iter()
        .map(|(group, member, role)| (*group, port(*member), (*role).to_owned()))
        .collect();
    wanted.sort();
    let what = format!("pg_dist_node to be {wanted:?}");
    wait_until(&what, cluster.timing.recovery(), async || {
        let client =
            sql::connect_to(cluster.agents[coordinator].postgres_port, database, "test").await?;
        let sql = "select groupid, nodeport, noderole from pg_dist_node where groupid = any($1)";
        let rows = client.query(sql, &[&groups]).await?;
        let mut found: Vec<(i32, i32, String)> = rows
            .iter()
            .map(|row| (row.get(0), row.get(1), row.get(2)))
            .collect();
        found.sort();
        ensure!(found == wanted, "it is {found:?}");
        Ok(())
    })
    .await
}

/// The `nodeid` of the worker group's primary.
async fn worker_id(cluster: &TestCluster, coordinator: usize) -> Result<i32> {
    let client =
        sql::connect_to(cluster.agents[coordinator].postgres_port, DATABASE, "test").await?;
    let sql = "select nodeid from pg_dist_node where groupid = 1 and noderole = 'primary'";
    Ok(client.query_one(sql, &[]).await?.get(0))
}

/// Imitates the coordinator's routing: looks up the worker's primary and writes to it, while holding a lock on its `pg_dist_node` row.
struct Client {
    written: Arc<AtomicU64>,
    ends: Arc<AtomicBool>,
    task: JoinHandle<Result<()>>,
}

impl Client {
    fn start(cluster: &TestCluster) -> Self {
        let (written, ends) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let coordinators: Vec<u16> = cluster.agents[..2]
            .iter()
            .map(|agent| agent.postgres_port)
            .collect();
        let task = tokio::spawn(write(coordinators, Arc::clone(&written), Arc::clone(&ends)));
        Self {
            written,
            ends,
            task,
        }
    }

    /// Waits for further writes.
    async fn progress(&self) -> Result<()> {
        let before = self.written.load(Ordering::Relaxed);
        wait_until("the client to write", TEST_TIMEOUT, async || {
            ensure!(!self.task.is_finished(), "the client has failed");
            let now = self.written.load(Ordering::Relaxed);
            (now > before + 1)
                .then_some(())
                .ok_or_else(|| anyhow!("{now} rows"))
        })
        .await
    }

    /// Stops the client and returns its error, if any.
    async fn finish(self) -> Result<()> {
        self.ends.store(true, Ordering::Relaxed);
        timeout(TEST_TIMEOUT, self.task)
            .await
            .context("the client hangs")??
    }
}

/// Tolerates errors only from the coordinator, which causes them during its own switchover.
async fn write(
    coordinators: Vec<u16>,
    written: Arc<AtomicU64>,
    ends: Arc<AtomicBool>,
) -> Result<()> {
    let mut pace = interval(Duration::from_millis(20));
    while !ends.load(Ordering::Relaxed) {
        pace.tick().await;
        for coordinator in &coordinators {
            let Ok(mut client) = sql::connect_to(*coordinator, DATABASE, "client").await else {
                continue;
            };
            let Ok(transaction) = client.transaction().await else {
                continue;
            };
            let sql = "select nodename, nodeport from pg_dist_node \
                       where groupid = 1 and noderole = 'primary' for share";
            let row = timeout(TEST_TIMEOUT, transaction.query_one(sql, &[]))
                .await
                .context("no answer from the coordinator")?;
            let Ok(row) = row else {
                continue;
            };
            let (host, port): (String, i32) = (row.get(0), row.get(1));
            sql::execute(port.try_into()?, "insert into made values (1)")
                .await
                .with_context(|| format!("the worker at {host}:{port} takes no writes"))?;
            drop(transaction.commit().await);
            written.fetch_add(1, Ordering::Relaxed);
        }
    }
    Ok(())
}
