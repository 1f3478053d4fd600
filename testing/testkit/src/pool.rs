//! The sessions of an application's connection pool.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::Result;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, Statement};

use crate::sql;

/// What each session does.
#[derive(Clone, Copy, Debug)]
pub struct Habit {
    /// Mean time between two queries.
    pub interval: Duration,
    /// The number of prepared statements, which it uses in turn.
    pub statements: usize,
}

impl Habit {
    pub const IDLE: Self = Self {
        interval: Duration::from_secs(10),
        statements: 1,
    };
    pub const BUSY: Self = Self {
        interval: Duration::from_millis(100),
        statements: 100,
    };
}

#[derive(Debug, Default)]
struct Tally {
    failed: AtomicU64,
    slowest_ms: AtomicU64,
}

/// The sessions end when this is dropped. After an error, a session logs in again for its next query.
#[derive(Debug)]
pub struct Pool {
    tally: Arc<Tally>,
    _tasks: JoinSet<()>,
}

impl Pool {
    /// Opens the sessions, evenly over the ports.
    pub async fn start(ports: &[u16], sessions: usize, habit: Habit) -> Result<Self> {
        let (tally, mut tasks) = (Arc::<Tally>::default(), JoinSet::new());
        for &port in ports.iter().cycle().take(sessions) {
            let (mut session, tally) = (Some(open(port, habit).await?), tally.clone());
            tasks.spawn(async move {
                for turn in (0..habit.statements).cycle() {
                    sleep(habit.interval.mul_f64(0.5 + rand::random::<f64>())).await;
                    let sent = Instant::now();
                    if session.is_none() {
                        session = open(port, habit).await.ok();
                    }
                    if let Some((client, statements)) = &session
                        && client.execute(&statements[turn], &[]).await.is_err()
                    {
                        session = None;
                    }
                    tally.failed.fetch_add(session.is_none().into(), Relaxed);
                    tally
                        .slowest_ms
                        .fetch_max(sent.elapsed().as_millis() as u64, Relaxed);
                }
            });
        }
        Ok(Self {
            tally,
            _tasks: tasks,
        })
    }

    /// Returns the number of failed queries since the last call, and the time of the slowest query.
    pub fn take(&self) -> (u64, Duration) {
        let slowest = Duration::from_millis(self.tally.slowest_ms.swap(0, Relaxed));
        (self.tally.failed.swap(0, Relaxed), slowest)
    }
}

async fn open(port: u16, habit: Habit) -> Result<(Client, Vec<Statement>)> {
    let (client, mut statements) = (sql::connect(port, "pool").await?, Vec::new());
    for number in 0..habit.statements {
        statements.push(client.prepare(&format!("SELECT {number}")).await?);
    }
    Ok((client, statements))
}
