//! Keeps sessions on the router that check before each commit whether they still see their earlier ones.
//!
//! An asynchronous failover may lose a session's commits. The router must then close the session, so this check allows no exception.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use primacy_testkit::{sql, wait_until};
use tokio::task::JoinSet;

use crate::check::COMMIT_TIMEOUT;
use crate::{clock, log};

const CLIENTS: usize = 3;
/// Time between two commits of the first client. The others wait for multiples of it, so that some session is idle when its server
/// fails. The router moves only those.
const COMMIT_INTERVAL: Duration = Duration::from_millis(700);

#[derive(Default)]
struct History {
    sessions: usize,
    commits: Vec<Instant>,
    /// The time at which each client began its last completed check.
    checked: [Option<Instant>; CLIENTS],
    violations: Vec<String>,
}

/// The clients end when this is dropped.
pub(crate) struct OwnCommits {
    history: Arc<Mutex<History>>,
    _tasks: JoinSet<()>,
}

impl OwnCommits {
    pub(crate) async fn start(port: u16) -> Result<Self> {
        let create =
            "CREATE TABLE own_commits (session int, number int, PRIMARY KEY (session, number))";
        sql::execute(port, create).await?;
        let history = Arc::<Mutex<History>>::default();
        let tasks = (0..CLIENTS).map(|client| run(port, client, history.clone()));
        Ok(Self {
            _tasks: tasks.collect(),
            history,
        })
    }

    /// Waits until each client has checked its commits again, and fails if a session has ever continued without them.
    pub(crate) async fn verify(&self) -> Result<()> {
        let now = Some(Instant::now());
        wait_until("a check of each session", COMMIT_TIMEOUT, async || {
            ensure!(lock(&self.history).checked.iter().all(|it| *it > now));
            Ok(())
        })
        .await?;
        let violations = lock(&self.history).violations.join("; ");
        ensure!(
            violations.is_empty(),
            "the router has hidden a loss: {violations}"
        );
        Ok(())
    }

    /// Returns when each commit so far was acknowledged.
    pub(crate) fn commit_times(&self) -> Vec<Instant> {
        lock(&self.history).commits.clone()
    }
}

fn lock(history: &Mutex<History>) -> MutexGuard<'_, History> {
    history.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn run(port: u16, client: usize, history: Arc<Mutex<History>>) {
    loop {
        tokio::time::sleep(COMMIT_INTERVAL).await;
        if let Some(violation) = session(port, client, &history).await {
            lock(&history).violations.push(violation);
        }
    }
}

/// Runs one session until its connection ends, or until it is missing commits. An error that keeps the connection excuses nothing.
async fn session(port: u16, client: usize, history: &Mutex<History>) -> Option<String> {
    let connection = sql::connect(port, "own commits").await.ok()?;
    let session = {
        let mut history = lock(history);
        history.sessions += 1;
        history.sessions
    };
    let report = |error: &_| {
        let reason = std::error::Error::source(error).map(ToString::to_string);
        log(&format!(
            "session {session} of the router: {}",
            reason.unwrap_or("closed".into())
        ));
    };
    let mut acknowledged: Vec<String> = Vec::new();
    for number in (0..u32::MAX).take_while(|_| !connection.is_closed()) {
        let count = format!(
            "SELECT count(*) FROM own_commits WHERE session = {session} AND number = ANY ('{{{}}}')",
            acknowledged.join(",")
        );
        let began = Instant::now();
        if let Ok(row) = connection
            .query_typed_one(&count, &[])
            .await
            .inspect_err(report)
        {
            let (seen, all) = (row.get::<_, i64>(0) as usize, acknowledged.len());
            if seen != all {
                let time = clock(Instant::now());
                return Some(format!(
                    "at {time}, session {session} saw {seen} of its {all} commits"
                ));
            }
            lock(history).checked[client] = Some(began);
        }
        let insert = format!("INSERT INTO own_commits VALUES ({session}, {number})");
        if (connection.batch_execute(&insert).await)
            .inspect_err(report)
            .is_ok()
        {
            acknowledged.push(number.to_string());
            lock(history).commits.push(Instant::now());
        }
        tokio::time::sleep(COMMIT_INTERVAL * (client as u32 + 1)).await;
    }
    None
}
