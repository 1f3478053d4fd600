//! `primacy router` in front of real clusters.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Pid, Router, Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

mod comparison;
mod context;
mod continuity;
mod data;
mod drain;
mod drivers;
mod frameworks;
mod idle;
mod login;
mod operation;
mod programs;
mod read_port;
mod sessions;
mod suites;
mod timeouts;
mod topology;
mod wire;
mod writes;

/// Maximum time for something that needs no failover. It allows for a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// The table has no key, so that a request that was sent twice leaves two rows.
const CREATE_ROWS: &str =
    "CREATE TABLE IF NOT EXISTS numbered (writer text NOT NULL, number bigint NOT NULL)";

/// Switches over to the synchronous standby, waits until the cluster is healthy, and returns the new leader.
async fn switch_over(cluster: &TestCluster) -> Result<usize> {
    let candidate = cluster.synchronous_standby().await?;
    let leader = &cluster.agents[cluster.leader().await?];
    let body = json!({"leader": leader.name, "candidate": cluster.agents[candidate].name});
    let response = leader.send("POST", "/switchover", &body).await?;
    ensure!(response.status == 200, "switchover: {}", response.body);
    cluster.wait_healthy().await
}

/// Restarts the only member, which moves all sessions.
async fn restart(cluster: &TestCluster) -> Result<()> {
    let response = cluster.agents[0]
        .send("POST", "/restart", &json!({}))
        .await?;
    ensure!(response.status == 200, "{}", response.body);
    Ok(())
}

/// Runs `work` while the only member's server stands still, and the router holds.
async fn while_frozen<T>(
    cluster: &TestCluster,
    router: &Router,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let server = cluster.agents[0].node().server;
    let signal = |signal| {
        server
            .iter()
            .for_each(|pid| processes::signal(*pid, signal))
    };
    signal(Signal::SIGSTOP);
    let result = async {
        topology::wait_metric(router, "servers{port=\"primary\"", 0.0).await?;
        work.await
    }
    .await;
    signal(Signal::SIGCONT);
    result
}

/// Starts one member with this schema, and a router with this section. Also returns the member's own port.
async fn start_alone(
    schema: &str,
    section: serde_json::Value,
) -> Result<(TestCluster, Router, u16)> {
    let parameters = json!({"parameters": {"max_connections": 100}});
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    let direct = cluster.agents[0].postgres_port;
    sql::execute(direct, schema).await?;
    let router = Router::start_with(&cluster, section).await?;
    Ok((cluster, router, direct))
}

/// Waits until an SQL expression is true.
async fn wait_true(port: u16, condition: &str) -> Result<()> {
    wait_until(condition, SOON, async || {
        ensure!(sql::text(port, &format!("SELECT (SELECT {condition})::text")).await? == "true");
        Ok(())
    })
    .await
}

/// Signals the processes in `pg_stat_activity` that meet a condition.
async fn signal(port: u16, condition: &str, signal: Signal) -> Result<()> {
    for row in sql::rows(
        port,
        &format!("SELECT pid FROM pg_stat_activity WHERE {condition}"),
    )
    .await?
    {
        processes::signal(Pid::from_raw(row.get(0)), signal);
    }
    Ok(())
}

/// Kills the backends that meet a condition, and waits until the router has noticed. Returns the WAL writer, whose SIGCONT begins the recovery.
///
/// In memory, the recovery could otherwise end before the router looks. The crash would then count as the end of single backends.
async fn crash(router: &Router, port: u16, condition: &str) -> Result<Pid> {
    let losses = || router.log().matches("is gone").count();
    let earlier = losses();
    let writer = "SELECT pid::text FROM pg_stat_activity WHERE backend_type = 'walwriter'";
    let writer = Pid::from_raw(sql::text(port, writer).await?.parse()?);
    processes::signal(writer, Signal::SIGSTOP);
    signal(port, condition, Signal::SIGKILL).await?;
    wait_until("the router to notice the crash", SOON, async || {
        ensure!(losses() > earlier, "not logged");
        Ok(())
    })
    .await?;
    Ok(writer)
}

/// Returns a command whose libpq variables name the superuser at this port.
fn client(
    cluster: &TestCluster,
    port: u16,
    program: impl AsRef<std::ffi::OsStr>,
) -> std::process::Command {
    let mut command = cluster.scratch().command(program);
    command.env("PGPORT", port.to_string()).envs([
        ("PGHOST", "127.0.0.1"),
        ("PGDATABASE", "postgres"),
        ("PGUSER", sql::SUPERUSER),
        ("PGPASSWORD", sql::SUPERUSER_PASSWORD),
    ]);
    command
}

/// Returns a name and the library of this system's pgjdbc, and of a current one. They begin a transaction with different messages.
fn pgjdbc_versions() -> Result<[(&'static str, PathBuf); 2]> {
    Ok([
        ("pgjdbc", "/usr/share/java/postgresql.jar".into()),
        (
            "pgjdbc-current",
            primacy_testkit::programs::installed_by("program.sh", "pgjdbc")?,
        ),
    ])
}

/// The results of one writer.
#[derive(Clone, Debug, Default)]
struct Written {
    name: String,
    acknowledged: Vec<i64>,
    /// Each starts with its SQLSTATE, if it has one.
    errors: Vec<String>,
    /// The longest time from a request to its response.
    longest_wait: Duration,
}

impl Written {
    /// Checks that the server at `port` has each acknowledged row, and no row twice.
    async fn verify(&self, port: u16) -> Result<()> {
        let name = &self.name;
        ensure!(!self.acknowledged.is_empty(), "{name} wrote nothing");
        let query = format!("SELECT number FROM numbered WHERE writer = '{name}' ORDER BY 1");
        let rows = sql::rows(port, &query).await?;
        let stored: Vec<i64> = rows.iter().map(|row| row.get(0)).collect();
        let twice = stored.windows(2).find(|pair| pair[0] == pair[1]);
        ensure!(twice.is_none(), "{name} has a row twice: {twice:?}");
        let is_lost = |number: &&i64| stored.binary_search(number).is_err();
        let lost: Vec<_> = self.acknowledged.iter().filter(is_lost).collect();
        ensure!(lost.is_empty(), "{name} lost the rows {lost:?}");
        Ok(())
    }

    /// As [`Self::verify`], for a writer that must have had no error, and so only one connection.
    async fn verify_undisturbed(&self, port: u16) -> Result<()> {
        ensure!(self.errors.is_empty(), "{}: {:?}", self.name, self.errors);
        self.verify(port).await
    }
}

/// Inserts 20 numbered rows per second with a prepared statement. It keeps its connection until an error occurs.
struct RowWriter {
    written: Arc<Mutex<Written>>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl RowWriter {
    /// Creates the table if necessary, and waits for the first rows.
    async fn start(port: u16, name: &str) -> Result<Self> {
        sql::execute(port, CREATE_ROWS).await?;
        let written = Arc::new(Mutex::new(Written {
            name: name.to_owned(),
            ..Written::default()
        }));
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(write_rows(port, written.clone(), stopped));
        let writer = Self {
            written,
            stop,
            task,
        };
        writer.wait_progress().await?;
        Ok(writer)
    }

    fn so_far(&self) -> Written {
        lock(&self.written).clone()
    }

    /// Waits until a row that was sent after this call is acknowledged.
    async fn wait_progress(&self) -> Result<()> {
        let before = self.so_far().acknowledged.len();
        wait_until("new rows", SOON, async || {
            let now = self.so_far();
            ensure!(now.acknowledged.len() > before + 1, "{:?}", now.errors);
            Ok(())
        })
        .await
    }

    /// Waits for more rows, and then stops the writer.
    async fn finish(self) -> Result<Written> {
        self.wait_progress().await?;
        drop(self.stop);
        let ended = tokio::time::timeout(SOON, self.task).await;
        ended.context("the last request has no response")??;
        Ok(lock(&self.written).clone())
    }
}

fn lock(written: &Mutex<Written>) -> MutexGuard<'_, Written> {
    written.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn write_rows(port: u16, written: Arc<Mutex<Written>>, mut stopped: oneshot::Receiver<()>) {
    let name = lock(&written).name.clone();
    let mut session = None;
    for number in 1_i64.. {
        let sent = Instant::now();
        let result = async {
            let (client, insert) = match session.take() {
                Some(session) => session,
                None => {
                    let client = sql::connect(port, &name).await?;
                    let insert = client
                        .prepare("INSERT INTO numbered VALUES ($1, $2)")
                        .await?;
                    (client, insert)
                }
            };
            client.execute(&insert, &[&name, &number]).await?;
            anyhow::Ok((client, insert))
        }
        .await;
        {
            let mut written = lock(&written);
            written.longest_wait = written.longest_wait.max(sent.elapsed());
            match result {
                Ok(kept) => {
                    session = Some(kept);
                    written.acknowledged.push(number);
                }
                Err(error) => written.errors.push(describe(&error)),
            }
        }
        let pause = tokio::time::timeout(Duration::from_millis(50), &mut stopped);
        if pause.await.is_ok() {
            return;
        }
    }
}

fn describe(error: &anyhow::Error) -> String {
    let from_server = error.downcast_ref::<tokio_postgres::Error>();
    match from_server.and_then(tokio_postgres::Error::code) {
        Some(code) => format!("{} {error:#}", code.code()),
        None => format!("{error:#}"),
    }
}

/// An application that writes through one port of a router, and reads through the other.
pub(crate) struct Application {
    pub(crate) router: Router,
    writer: RowWriter,
    stop: oneshot::Sender<()>,
    reader: JoinHandle<Result<()>>,
}

impl Application {
    pub(crate) async fn start(cluster: &TestCluster) -> Result<Self> {
        let router = Router::start_with(cluster, json!({"hold_timeout": 300})).await?;
        let writer = RowWriter::start(router.port, &format!("application-{}", router.port)).await?;
        let session = sql::connect(router.read_port, "reader").await?;
        session.batch_execute("SET app.tenant = 'kept'").await?;
        let read = session
            .prepare("SELECT current_setting('app.tenant')")
            .await?;
        let (stop, mut stopped) = oneshot::channel();
        let reader = tokio::spawn(async move {
            while tokio::time::timeout(Duration::from_millis(50), &mut stopped)
                .await
                .is_err()
            {
                ensure!(session.query_one(&read, &[]).await?.get::<_, &str>(0) == "kept");
            }
            Ok(())
        });
        Ok(Self {
            router,
            writer,
            stop,
            reader,
        })
    }

    /// Fails if either session has seen an error.
    pub(crate) async fn finish(self) -> Result<()> {
        let written = self.writer.finish().await?;
        written.verify_undisturbed(self.router.port).await?;
        drop(self.stop);
        self.reader.await?.context("the reader")
    }
}
