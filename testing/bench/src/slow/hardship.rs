//! The ways in which a cluster is sick, busy, or slow.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::network::Loss;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Disk, Implementation, Pid, Signal, TestCluster, processes, sql, wait_until};
use tokio::process::{Child, Command};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{interval, sleep};

use super::event::{await_renewal, lose_host};
use super::recovery::SlowRecovery;
use crate::busy;

/// Bytes per second of slow replay, and of a slow link.
const SLOW_RATE: u32 = 2_000_000;
/// Bytes per second of a link to another site: 100 Mbit/s.
const DISTANT_RATE: u32 = 12_500_000;
/// Time between the beginning of a hardship and the event, in which the cluster must not fail over.
const ENDURANCE_DELAY: Duration = Duration::from_secs(30);
/// Time between a change and the event, in which an operator would hardly notice the change.
const SHORT_DELAY: Duration = Duration::from_secs(5);
/// Time in which each member publishes its state: a little more than `loop_wait`.
const PUBLICATION_DELAY: Duration = Duration::from_secs(12);
/// Time for which a report continues after the event is due. It is longer than a leader's wait for replay.
const REPORT_DELAY: Duration = Duration::from_secs(60);
const HEAVY_QUERY: &str = "SELECT count(md5(i::text)) FROM (SELECT generate_series(1, 300000) i) s";

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Hardship {
    None,
    CrashRecovery,
    FullDisk,
    /// All processes of the primary are frozen. Its agent runs.
    Hang,
    /// The same, but the postmaster runs.
    HungChildren,
    /// The postmaster has received SIGTERM, and waits for the open sessions.
    SmartShutdown,
    /// The leader was promoted less than `ttl` ago.
    NewLeader,
    BulkLoad,
    /// The primary archives its WAL, and has a slow link.
    DistantArchiver,
    LostStoreServer,
    StandbyWithoutStore,
    Maintenance,
    /// The password file of both standbys is deleted.
    DeletedPasswords,
    /// `ALTER SYSTEM` has emptied `primary_conninfo` of the candidate.
    EmptiedConninfo,
    /// The primary loses `pg_control`, and is killed. Its agent runs.
    LostControlFile,
    /// A query blocks the replay of one standby.
    BlockedReplay,
    DelayedReplay,
    /// Both standbys replay more slowly than the primary writes.
    GrowingBacklog,
    Subscription,
    ReplayLag,
    LostReplica,
    Overload,
    SlowCopy,
    SlowPrimaryDisk,
    SlowStandbyDisk,
    SlowLink,
    PacketLoss,
}

#[derive(Clone, Copy)]
pub(super) struct Roles {
    pub(super) leader: usize,
    /// The candidate. In asynchronous mode, it is the first standby.
    pub(super) synchronous: usize,
    pub(super) replica: usize,
}

impl Roles {
    pub(super) async fn of(cluster: &TestCluster) -> Result<Self> {
        let leader = cluster.leader().await?;
        let synchronous = match cluster.synchronous {
            true => cluster.synchronous_standby().await?,
            false => cluster.others(leader)[0],
        };
        Ok(Roles {
            leader,
            synchronous,
            replica: 3 - leader - synchronous,
        })
    }
}

/// What keeps a hardship up.
pub(super) enum Burden {
    None,
    Queries(Child),
    Link(usize),
    Delay(usize),
    Ballast(usize),
    Frozen(BTreeSet<Pid>),
    StoreServer,
    Maintenance(Implementation),
    LostData(usize, Implementation),
    Session(JoinHandle<Result<()>>),
    All(Vec<Burden>),
    /// A task that runs until the pointer is dropped.
    Brake(Arc<()>, JoinHandle<Result<()>>),
}

impl Burden {
    fn repeat(mut turn: impl FnMut() -> Result<()> + Send + 'static) -> Self {
        let owner = Arc::new(());
        let watch = Arc::downgrade(&owner);
        let task = spawn_blocking(move || {
            while watch.strong_count() > 0 {
                turn()?;
            }
            Ok(())
        });
        Burden::Brake(owner, task)
    }

    pub(super) async fn end(self, cluster: &TestCluster) -> Result<()> {
        match self {
            Burden::None => {}
            Burden::Delay(member) => delay_replay(cluster, member, "0").await?,
            Burden::Session(task) => task.abort(),
            Burden::Ballast(member) => cluster.disks[member].free()?,
            // A former primary that continued would acknowledge commits, which no product can prevent.
            Burden::Frozen(pids) => {
                let frozen = pids.iter().filter(|it| is_frozen(**it));
                frozen.for_each(|it| processes::signal(*it, Signal::SIGKILL));
            }
            Burden::StoreServer => cluster.store.start_again().await?,
            Burden::Maintenance(implementation) => {
                cluster
                    .control_by(implementation, &["resume", SCOPE])
                    .await?;
            }
            Burden::LostData(member, implementation) => {
                let reinit = ["reinit", SCOPE, &cluster.agents[member].name, "--force"];
                cluster.control_by(implementation, &reinit).await?;
            }
            Burden::All(burdens) => {
                for burden in burdens {
                    Box::pin(burden.end(cluster)).await?;
                }
            }
            Burden::Queries(mut pgbench) => pgbench.kill().await?,
            Burden::Link(member) => cluster.network()?.limit_rate(member, None)?,
            Burden::Brake(owner, task) => {
                drop(owner);
                task.await??;
            }
        }
        cluster.network()?.heal()
    }
}

impl Hardship {
    pub(super) fn name(self) -> &'static str {
        match self {
            Hardship::None => "healthy",
            Hardship::CrashRecovery => "crash recovery",
            Hardship::FullDisk => "full disk",
            Hardship::Hang => "hung primary",
            Hardship::HungChildren => "hung children of the postmaster",
            Hardship::SmartShutdown => "smart shutdown",
            Hardship::NewLeader => "new leader",
            Hardship::BulkLoad => "bulk load",
            Hardship::DistantArchiver => "archive and 100 Mbit/s",
            Hardship::LostStoreServer => "etcd server down",
            Hardship::StandbyWithoutStore => "standby without etcd",
            Hardship::Maintenance => "maintenance mode",
            Hardship::DeletedPasswords => "password files deleted",
            Hardship::EmptiedConninfo => "primary_conninfo emptied",
            Hardship::LostControlFile => "pg_control deleted",
            Hardship::BlockedReplay => "blocked standby",
            Hardship::DelayedReplay => "delayed standby",
            Hardship::GrowingBacklog => "growing backlog",
            Hardship::Subscription => "subscriber",
            Hardship::ReplayLag => "replay lag",
            Hardship::LostReplica => "third host lost",
            Hardship::Overload => "80 heavy queries on the primary's core",
            Hardship::SlowCopy => "slow base backup",
            Hardship::SlowPrimaryDisk => "slow disk on the primary",
            Hardship::SlowStandbyDisk => "slow disk on the standby",
            Hardship::SlowLink => "link of 2 MB/s",
            Hardship::PacketLoss => "5 % packet loss",
        }
    }

    /// Returns whether the primary stops accepting writes without any event.
    pub(super) fn affects_primary(self) -> bool {
        matches!(
            self,
            Hardship::CrashRecovery
                | Hardship::FullDisk
                | Hardship::Hang
                | Hardship::HungChildren
                | Hardship::SmartShutdown
                | Hardship::LostControlFile
        )
    }

    /// Returns when the event is due.
    pub(super) async fn begin(
        self,
        cluster: &mut TestCluster,
        roles: Roles,
        implementation: Implementation,
    ) -> Result<Burden> {
        if self == Hardship::LostReplica {
            lose_host(cluster, roles.replica).await?;
        }
        let (network, primary) = (
            cluster.network()?,
            cluster.agents[roles.leader].postgres_port,
        );
        let standby = &cluster.agents[roles.synchronous];
        let (burden, delay) = match self {
            Hardship::CrashRecovery => (crash(cluster, roles.leader).await?, SHORT_DELAY),
            Hardship::FullDisk => {
                cluster.disks[roles.leader].fill()?;
                let rows = "INSERT INTO ledger SELECT 0, generate_series(1, 10000)";
                ensure!(
                    sql::execute(primary, rows).await.is_err(),
                    "the disk has space"
                );
                (Burden::Ballast(roles.leader), SHORT_DELAY)
            }
            Hardship::NewLeader => (Burden::None, Duration::ZERO),
            Hardship::SmartShutdown => {
                let session = sql::connect(primary, "idle").await?;
                let postmaster = cluster.agents[roles.leader].postmaster_pid();
                processes::signal(postmaster.context("no postmaster")?, Signal::SIGTERM);
                // The writers must log in again, as those of a pool do sooner or later.
                let others = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
                    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() AND query ILIKE '%ledger%'";
                // The agent may have ended this session already.
                let _ = session.batch_execute(others).await;
                let task = tokio::spawn(async move {
                    let _session = session;
                    std::future::pending().await
                });
                (Burden::Session(task), SHORT_DELAY)
            }
            Hardship::Hang | Hardship::HungChildren => {
                await_renewal(cluster).await?;
                let agent = &cluster.agents[roles.leader];
                let mut pids = agent.node().server;
                pids.retain(|it| self == Hardship::Hang || Some(*it) != agent.postmaster_pid());
                pids.iter()
                    .for_each(|it| processes::signal(*it, Signal::SIGSTOP));
                (Burden::Frozen(pids), SHORT_DELAY)
            }
            Hardship::BulkLoad => (
                Burden::Session(tokio::spawn(bulk_load(primary))),
                SHORT_DELAY,
            ),
            Hardship::DistantArchiver => {
                network.limit_rate(roles.leader, Some(DISTANT_RATE))?;
                (Burden::Link(roles.leader), SHORT_DELAY)
            }
            Hardship::LostStoreServer => {
                let servers = cluster.store.servers()?;
                servers.kill(servers.leader().await?)?;
                (Burden::StoreServer, SHORT_DELAY)
            }
            Hardship::StandbyWithoutStore => {
                network.cut_off(roles.synchronous, Some(&cluster.store.ports()))?;
                (Burden::None, SHORT_DELAY)
            }
            Hardship::Maintenance => {
                cluster
                    .control_by(implementation, &["pause", SCOPE, "--wait"])
                    .await?;
                (Burden::Maintenance(implementation), Duration::ZERO)
            }
            Hardship::DeletedPasswords => {
                for member in cluster.others(roles.leader) {
                    std::fs::remove_file(cluster.agents[member].dir.join("pgpass"))?;
                }
                (Burden::None, SHORT_DELAY)
            }
            Hardship::EmptiedConninfo => {
                let port = standby.postgres_port;
                sql::execute(port, "ALTER SYSTEM SET primary_conninfo = ''").await?;
                sql::execute(port, "SELECT pg_reload_conf()").await?;
                (Burden::None, SHORT_DELAY)
            }
            Hardship::LostControlFile => {
                await_renewal(cluster).await?;
                let agent = &cluster.agents[roles.leader];
                std::fs::remove_file(agent.data_dir().join("global/pg_control"))?;
                agent.sigkill_postmaster()?;
                (Burden::LostData(roles.leader, implementation), SHORT_DELAY)
            }
            Hardship::BlockedReplay => {
                let burden = block_replay(cluster, primary, standby.postgres_port).await?;
                write_wal(primary, 10).await?;
                (burden, PUBLICATION_DELAY)
            }
            Hardship::DelayedReplay => {
                delay_replay(cluster, roles.synchronous, "1h").await?;
                write_wal(primary, 10).await?;
                (Burden::Delay(roles.synchronous), PUBLICATION_DELAY)
            }
            Hardship::GrowingBacklog => {
                let burdens = vec![
                    slow_replay(standby.postgres_port).await?,
                    slow_replay(cluster.agents[roles.replica].postgres_port).await?,
                    Burden::Session(tokio::spawn(bulk_load(primary))),
                ];
                (Burden::All(burdens), PUBLICATION_DELAY)
            }
            Hardship::None | Hardship::Subscription => (Burden::None, SHORT_DELAY),
            Hardship::ReplayLag => {
                let burden = slow_replay(cluster.agents[roles.synchronous].postgres_port).await?;
                write_wal(primary, 120).await?;
                (burden, SHORT_DELAY)
            }
            Hardship::LostReplica => {
                write_wal(primary, 20).await?;
                (Burden::None, Duration::ZERO)
            }
            Hardship::Overload => (
                overload(cluster, roles.leader, implementation).await?,
                ENDURANCE_DELAY,
            ),
            Hardship::SlowCopy => {
                let agent = &cluster.agents[roles.replica];
                network.limit_rate(roles.replica, Some(SLOW_RATE))?;
                cluster
                    .control_by(implementation, &["reinit", SCOPE, &agent.name, "--force"])
                    .await?;
                let label = agent.data_dir().join("backup_label");
                wait_until("the copy", cluster.timing.recovery(), async || {
                    Ok(label.metadata()?)
                })
                .await?;
                (Burden::Link(roles.replica), Duration::ZERO)
            }
            Hardship::SlowPrimaryDisk => (
                slow_disk(cluster.disks[roles.leader].clone()),
                ENDURANCE_DELAY,
            ),
            Hardship::SlowStandbyDisk => (
                slow_disk(cluster.disks[roles.synchronous].clone()),
                ENDURANCE_DELAY,
            ),
            Hardship::SlowLink => {
                network.limit_rate(roles.leader, Some(SLOW_RATE))?;
                (Burden::Link(roles.leader), ENDURANCE_DELAY)
            }
            Hardship::PacketLoss => {
                let others = (0..network.machines()).filter(|it| *it != roles.leader);
                let ways = others.flat_map(|it| [(it, roles.leader), (roles.leader, it)]);
                let loss = |(from, to)| Loss {
                    from: Some(from),
                    to,
                    ports: None,
                    percent: 5,
                    spares_open_connections: false,
                };
                network.set_losses(&Vec::from_iter(ways.map(loss)))?;
                (Burden::None, ENDURANCE_DELAY)
            }
        };
        sleep(delay).await;
        Ok(burden)
    }
}

/// Kills one backend, as the OOM killer does.
async fn crash(cluster: &TestCluster, member: usize) -> Result<Burden> {
    let session = sql::connect(cluster.agents[member].postgres_port, "victim").await?;
    session.batch_execute("CHECKPOINT").await?;
    session.batch_execute("CREATE TABLE to_recover ()").await?;
    let pid = session
        .query_one("SELECT pg_backend_pid()", &[])
        .await?
        .get(0);
    let mut recovery = SlowRecovery::prepare(cluster, member)?;
    processes::signal(Pid::from_raw(pid), Signal::SIGKILL);
    Ok(Burden::repeat(move || recovery.turn()))
}

fn is_frozen(pid: Pid) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|it| it.contains("State:\tT"))
}

async fn write_wal(port: u16, megabytes: u32) -> Result<()> {
    let statement = format!(
        "SELECT count(pg_logical_emit_message(true, '', repeat('x', 100000))) FROM generate_series(1, {megabytes} * 10)"
    );
    sql::execute(port, &statement).await
}

/// Writes 5 MB/s until the primary stops, in pieces far below `maximum_lag_on_failover`.
async fn bulk_load(port: u16) -> Result<()> {
    let session = sql::connect(port, "bulk").await?;
    let mut ticks = interval(Duration::from_millis(20));
    loop {
        ticks.tick().await;
        session
            .batch_execute("SELECT pg_logical_emit_message(true, '', repeat('x', 100000))")
            .await?;
    }
}

/// Drops a table that a transaction on the standby has read.
async fn block_replay(cluster: &TestCluster, primary: u16, standby: u16) -> Result<Burden> {
    sql::execute(primary, "CREATE TABLE report ()").await?;
    let session = wait_until("the table", cluster.timing.recovery(), async || {
        let session = sql::connect(standby, "report").await?;
        session.batch_execute("BEGIN; TABLE report").await?;
        Ok(session)
    })
    .await?;
    sql::execute(primary, "DROP TABLE report").await?;
    Ok(Burden::Session(tokio::spawn(async move {
        // A promotion may wait for the transaction, so it must end by itself.
        sleep(PUBLICATION_DELAY + REPORT_DELAY).await;
        Ok(session.batch_execute("COMMIT").await?)
    })))
}

/// Sets `recovery_min_apply_delay` in the member's file, and waits until it is in effect.
async fn delay_replay(cluster: &TestCluster, member: usize, delay: &str) -> Result<()> {
    let agent = &cluster.agents[member];
    let text = std::fs::read_to_string(&agent.config)?;
    let text: String = text
        .split_inclusive('\n')
        .filter(|it| !it.contains("recovery_conf"))
        .collect();
    let section =
        format!("\npostgresql:\n  recovery_conf: {{recovery_min_apply_delay: '{delay}'}}\n");
    std::fs::write(&agent.config, text.replace("\npostgresql:\n", &section))?;
    processes::signal(agent.pid().context("the agent has ended")?, Signal::SIGHUP);
    let query = format!(
        "SELECT 'set' WHERE current_setting('recovery_min_apply_delay') = '{delay}' OR NOT pg_is_in_recovery()"
    );
    wait_until("the delay", cluster.timing.recovery(), || {
        sql::text(agent.postgres_port, &query)
    })
    .await
    .map(drop)
}

/// Suspends the startup process whenever it has read more than its share, as a cold disk would.
async fn slow_replay(port: u16) -> Result<Burden> {
    let query = "SELECT pid::text FROM pg_stat_activity WHERE backend_type = 'startup'";
    let pid = Pid::from_raw(sql::text(port, query).await?.parse()?);
    let counters = move || -> Option<(f64, f64)> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/io")).ok()?;
        let mut numbers = text.split_whitespace().filter_map(|it| it.parse().ok());
        Some((numbers.next()?, numbers.next()?))
    };
    let mut last = Some(counters().context("this kernel does not count the reads of a process")?);
    Ok(Burden::repeat(move || {
        thread::sleep(Duration::from_millis(1));
        // The process ends with the promotion.
        if let Some(before) = last {
            processes::signal(pid, Signal::SIGSTOP);
            last = counters();
            let (read, written) =
                last.map_or((0.0, 0.0), |now| (now.0 - before.0, now.1 - before.1));
            // A promotion copies the last WAL file. That is no replay.
            if written <= read / 2.0 {
                thread::sleep(Duration::from_secs_f64(
                    (read / f64::from(SLOW_RATE)).min(4.0),
                ));
            }
            processes::signal(pid, Signal::SIGCONT);
        }
        Ok(())
    }))
}

/// The disk accepts writes for only a fifth of each half second.
fn slow_disk(disk: Disk) -> Burden {
    Burden::repeat(move || {
        thread::sleep(Duration::from_millis(100));
        disk.freeze()?;
        thread::sleep(Duration::from_millis(400));
        disk.thaw()
    })
}

/// Gives the leader's host one core and the other hosts another one, and starts the queries.
async fn overload(
    cluster: &TestCluster,
    leader: usize,
    implementation: Implementation,
) -> Result<Burden> {
    let network = cluster.network()?;
    for machine in 0..network.machines() {
        for pid in network.machine(machine).processes()? {
            let core = u8::from(machine != leader);
            shell(&format!(
                "taskset -a -p -c {core} {pid} || test ! -e /proc/{pid}"
            ))
            .await?;
        }
    }
    if implementation == Implementation::Primacy {
        // Under its unit, the agent takes this priority itself.
        let pid = cluster.agents[leader]
            .pid()
            .context("the agent has ended")?;
        shell(&format!("cd /proc/{pid}; renice -n -15 -p $(ls task); test ! -e autogroup || echo -15 > autogroup")).await?;
    }
    let script = cluster.scratch().path().join("heavy.sql");
    cluster.scratch().account().write(&script, HEAVY_QUERY)?;
    let mut pgbench = busy::pgbench(cluster, leader)?;
    pgbench
        .args(["--no-vacuum", "--client=80", "--time=3600", "--file"])
        .arg(script);
    Ok(Burden::Queries(pgbench.spawn()?))
}

async fn shell(script: &str) -> Result<()> {
    let output = Command::new("sh").args(["-c", script]).output().await?;
    ensure!(output.status.success(), "{script}: {output:?}");
    Ok(())
}
