//! Keeps sessions on the router's read port, and judges how long their queries have waited.
//!
//! A wait is judged only where the schedule leaves no other explanation: the reader's replica had no fault, or the loss of that replica
//! was the only fault since the cluster last healed.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use primacy_testkit::{sql, wait_until};
use tokio::task::JoinSet;

use crate::check::COMMIT_TIMEOUT;
use crate::inject::Injected;
use crate::schedule::{Kind, Part, Traffic};
use crate::{clock, log};

/// The number of readers. With up to four replicas, each has at least one.
const READERS: usize = 6;
/// Time between two queries of a reader. Most readers have no open request when a fault begins.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time for a judged query. The router promises about a second, and the rest allows for a busy machine.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which the router notices a fault. A query that is sent earlier may be open on the lost replica.
const NOTICE_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Backend {
    port: u16,
    pid: i32,
    is_replica: bool,
}

/// A query, which follows a successful one in the same session.
#[derive(Clone, Copy, Debug)]
struct Read {
    sent: Instant,
    ended: Instant,
    before: Backend,
    /// `None` after an error.
    after: Option<Backend>,
}

#[derive(Default)]
struct History {
    reads: Vec<Read>,
    /// The time at which each reader sent its last successful query.
    progress: [Option<Instant>; READERS],
}

/// Why a query had to be fast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Promise {
    /// It stayed on a replica without a fault.
    Undisturbed,
    /// Its replica was lost while the reader was idle.
    Leaves,
}

/// The readers end when this is dropped.
pub(crate) struct Readers {
    history: Arc<Mutex<History>>,
    healed_at: Instant,
    _tasks: JoinSet<()>,
}

impl Readers {
    /// Starts the readers in a healthy cluster.
    pub(crate) async fn start(port: u16) -> Result<Self> {
        let (history, mut tasks) = (Arc::<Mutex<History>>::default(), JoinSet::new());
        for number in 0..READERS {
            tasks.spawn(read(port, number, history.clone()));
        }
        let mut readers = Self {
            history,
            healed_at: Instant::now(),
            _tasks: tasks,
        };
        readers.verify(&[]).await?;
        Ok(readers)
    }

    /// Waits until every reader works, and judges the queries since the last call. Call it whenever the cluster has healed.
    pub(crate) async fn verify(&mut self, faults: &[Injected]) -> Result<()> {
        let now = Instant::now();
        wait_until("a query of each reader", COMMIT_TIMEOUT, async || {
            ensure!(
                lock(&self.history)
                    .progress
                    .iter()
                    .all(|it| *it > Some(now))
            );
            Ok(())
        })
        .await?;
        let since = std::mem::replace(&mut self.healed_at, Instant::now());
        let faults = &faults[faults.partition_point(|it| it.at < since)..];
        let mut reads = std::mem::take(&mut lock(&self.history).reads);
        reads.retain(|it| it.sent >= since);
        for promise in [Promise::Undisturbed, Promise::Leaves] {
            let judged = || {
                reads
                    .iter()
                    .filter(|it| it.promise(faults) == Some(promise))
            };
            let Some(slowest) = judged().max_by_key(|it| it.wait()) else {
                continue;
            };
            let seconds = slowest.wait().as_secs_f64();
            let what = match promise {
                Promise::Undisturbed => "on replicas without a fault",
                Promise::Leaves => "of readers whose replica was lost",
            };
            log(&format!(
                "{} queries {what} took up to {seconds:.1} s",
                judged().count()
            ));
            ensure!(
                slowest.wait() <= READ_TIMEOUT,
                "the query of {} from the server with port {} has waited too long",
                clock(slowest.sent),
                slowest.before.port
            );
        }
        Ok(())
    }
}

impl Read {
    fn wait(&self) -> Duration {
        self.ended - self.sent
    }

    /// `faults` are those since the cluster last healed, in order.
    fn promise(&self, faults: &[Injected]) -> Option<Promise> {
        let judged_until = self.ended.min(self.sent + READ_TIMEOUT);
        let faults = &faults[..faults.partition_point(|it| it.at < judged_until)];
        let hits = |fault: &Injected| {
            fault.port == self.before.port
                || matches!(
                    fault.kind,
                    Kind::CutRouter { is_total: true, .. } | Kind::SlowLinks
                )
        };
        match faults {
            _ if !self.before.is_replica => None,
            [only]
                if hits(only)
                    && loses_server(only.kind)
                    && only.in_effect_at + NOTICE_DELAY <= self.sent =>
            {
                Some(Promise::Leaves)
            }
            _ => (self.after == Some(self.before) && !faults.iter().any(hits))
                .then_some(Promise::Undisturbed),
        }
    }
}

/// Returns whether the fault keeps the router from getting any response of one server.
fn loses_server(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::PowerOff
            | Kind::Freeze(Part::Server | Part::Host)
            | Kind::Kill(Part::Server | Part::Host)
            | Kind::CutRouter {
                is_total: false,
                traffic: Traffic::All | Traffic::Members | Traffic::Postgres,
            }
    )
}

fn lock(history: &Mutex<History>) -> MutexGuard<'_, History> {
    history.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn read(port: u16, number: usize, history: Arc<Mutex<History>>) {
    const QUERY: &str = "SELECT inet_server_port(), pg_backend_pid(), pg_is_in_recovery()";
    loop {
        tokio::time::sleep(READ_INTERVAL).await;
        let Ok(client) = sql::connect(port, "reader").await else {
            continue;
        };
        let mut last = None;
        loop {
            let sent = Instant::now();
            let row = client.query_typed_one(QUERY, &[]).await;
            let after = row.ok().map(|row| Backend {
                port: row.get::<_, i32>(0) as u16,
                pid: row.get(1),
                is_replica: row.get(2),
            });
            {
                let (mut history, ended) = (lock(&history), Instant::now());
                history.reads.extend(last.map(|before| Read {
                    sent,
                    ended,
                    before,
                    after,
                }));
                if after.is_none() {
                    break;
                }
                history.progress[number] = Some(sent);
            }
            last = after;
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wait_without_another_explanation_is_judged() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let fault = |kind, port, seconds| Injected {
            kind,
            port,
            at: at(seconds),
            in_effect_at: at(seconds),
            until: at(60),
        };
        let before = Backend {
            port: 1,
            pid: 7,
            is_replica: true,
        };
        let read = Read {
            sent: at(10),
            ended: at(40),
            before,
            after: Some(before),
        };
        let cut = Kind::CutRouter {
            is_total: true,
            traffic: Traffic::All,
        };
        let (own, other) = (fault(Kind::PowerOff, 1, 9), fault(Kind::PowerOff, 2, 9));
        for (faults, expected) in [
            (vec![other], Some(Promise::Undisturbed)),
            (vec![own], Some(Promise::Leaves)),
            (vec![own, fault(cut, 2, 30)], Some(Promise::Leaves)),
            (vec![own, other], None),
            (vec![fault(Kind::PowerOff, 1, 10)], None),
            (vec![fault(cut, 2, 9)], None),
        ] {
            assert_eq!(read.promise(&faults), expected, "{faults:?}");
        }
    }
}
