//! A client that continuously inserts numbered rows, one per transaction, through the router. It connects again only after an error.
//!
//! A transaction is acknowledged only if it commits without a warning. Without a response its outcome is unknown: the row may be missing.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_postgres::error::Severity;
use tokio_postgres::{AsyncMessage, Client, Statement};

use crate::cluster::Cluster;
use crate::events::WRITER;
use crate::setup::MemberLayout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for a request of the writer. It is longer than the router holds one.
const HELD_TIMEOUT: Duration = Duration::from_secs(70);
/// Maximum time to count the rows, which are many after a long demo.
const COUNT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time before reconnecting after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Shortest time between two acknowledgements that is recorded as a gap.
const SHORTEST_GAP: Duration = Duration::from_millis(20);
/// Shortest gap that is shown as an outage.
pub(crate) const OUTAGE: Duration = Duration::from_millis(300);
/// Maximum number of recorded gaps: enough for several faults.
const MAX_GAPS: usize = 500;

/// Ascending numbers, stored as ranges because acknowledged numbers are nearly contiguous.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Numbers(Vec<(i64, i64)>);

impl Numbers {
    /// Adds a number greater than all before.
    fn push(&mut self, number: i64) {
        match self.0.last_mut() {
            Some((_, last)) if *last + 1 == number => *last = number,
            _ => self.0.push((number, number)),
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.0
            .iter()
            .map(|(first, last)| last.abs_diff(*first) + 1)
            .sum()
    }
}

/// The period between two acknowledgements.
#[derive(Clone, Copy, Debug)]
struct Gap {
    start: Instant,
    end: Instant,
}

impl Gap {
    fn length(&self) -> Duration {
        self.end - self.start
    }
}

/// The outcomes of the writer's transactions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) acknowledged: Numbers,
    /// Neither acknowledged nor refused.
    pub(crate) unknown: u64,
    /// The number of errors that the client has seen.
    pub(crate) errors: u64,
    pub(crate) last: Option<Acknowledgement>,
    gaps: VecDeque<Gap>,
}

/// The last acknowledged transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acknowledgement {
    pub(crate) at: Instant,
    pub(crate) member: usize,
}

impl Tally {
    fn acknowledge(&mut self, number: i64, member: usize, at: Instant) {
        if let Some(last) = self.last
            && at.duration_since(last.at) >= SHORTEST_GAP
        {
            if self.gaps.len() == MAX_GAPS {
                self.gaps.pop_front();
            }
            self.gaps.push_back(Gap {
                start: last.at,
                end: at,
            });
        }
        self.acknowledged.push(number);
        self.last = Some(Acknowledgement { at, member });
    }

    /// Returns the longest gap that ended after `since`.
    pub(crate) fn outage_since(&self, since: Instant) -> Duration {
        self.gaps
            .iter()
            .filter(|gap| gap.end > since)
            .map(Gap::length)
            .max()
            .unwrap_or_default()
    }

    /// Returns the length of the last gap of at least [`OUTAGE`].
    pub(crate) fn last_outage(&self) -> Option<Duration> {
        self.gaps
            .iter()
            .rev()
            .map(Gap::length)
            .find(|length| *length >= OUTAGE)
    }

    /// Returns the time since the last acknowledgement.
    pub(crate) fn waiting(&self, now: Instant) -> Duration {
        self.last
            .map(|last| now.saturating_duration_since(last.at))
            .unwrap_or_default()
    }
}

/// The client. It stops when this is dropped.
pub(crate) struct Writer {
    tally: Arc<Mutex<Tally>>,
    task: JoinHandle<()>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Writer {
    pub(crate) fn start(cluster: Arc<Cluster>) -> Self {
        let tally = Arc::<Mutex<Tally>>::default();
        let task = tokio::spawn(write(cluster, tally.clone()));
        Writer { tally, task }
    }

    pub(crate) fn tally(&self) -> Tally {
        self.tally.lock().clone()
    }
}

/// Counts the acknowledged transactions that are missing on `member`.
pub(crate) async fn count_missing(
    cluster: &Cluster,
    member: usize,
    acknowledged: &Numbers,
) -> anyhow::Result<u64> {
    let session = Session::open(
        cluster,
        cluster.members()[member].postgres,
        "demo",
        CONNECT_TIMEOUT,
    )
    .await?;
    let count = async {
        let select = "SELECT count(*) FROM demo_writes WHERE number BETWEEN $1 AND $2";
        let mut found = 0;
        for (first, last) in &acknowledged.0 {
            let row = session.client.query_one(select, &[first, last]).await?;
            found += row.get::<_, i64>(0).unsigned_abs();
        }
        anyhow::Ok(acknowledged.len() - found)
    };
    timeout(COUNT_TIMEOUT, count)
        .await
        .with_context(|| format!("{} did not count its rows in time", cluster.name(member)))?
}

/// Names of the standbys that `member` streams to.
pub(crate) async fn streaming_standbys(
    cluster: &Cluster,
    member: usize,
) -> anyhow::Result<Vec<String>> {
    let session = Session::open(
        cluster,
        cluster.members()[member].postgres,
        "demo",
        CONNECT_TIMEOUT,
    )
    .await?;
    let query = "SELECT application_name FROM pg_stat_replication WHERE state = 'streaming'";
    let rows = timeout(STATEMENT_TIMEOUT, session.client.query(query, &[])).await??;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}

/// A session and the task that drives its connection.
struct Session {
    client: Client,
    driver: JoinHandle<()>,
    /// True after a warning. With "canceling wait for synchronous replication", a commit succeeds although no standby has it.
    warned: Arc<AtomicBool>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

impl Session {
    async fn open(
        cluster: &Cluster,
        address: SocketAddr,
        application_name: &str,
        within: Duration,
    ) -> anyhow::Result<Self> {
        let (client, mut connection) = cluster.connect(address, application_name, within).await?;
        let warned = Arc::<AtomicBool>::default();
        let flag = warned.clone();
        let driver = tokio::spawn(async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                match message {
                    Ok(AsyncMessage::Notice(notice))
                        if notice.parsed_severity() == Some(Severity::Warning) =>
                    {
                        flag.store(true, Ordering::SeqCst);
                    }
                    Ok(_) => {}
                    Err(_) => return,
                }
            }
        });
        Ok(Session {
            client,
            driver,
            warned,
        })
    }
}

async fn write(cluster: Arc<Cluster>, tally: Arc<Mutex<Tally>>) {
    let mut number = 0;
    loop {
        let session = async {
            let writing = Writing::start(&cluster).await?;
            loop {
                number += 1;
                let mut pending = Pending::new(&tally);
                let port = writing
                    .insert(number)
                    .await
                    .inspect_err(|error| pending.settle(error))?;
                let is_server = |member: &MemberLayout| i32::from(member.postgres.port()) == port;
                let member = cluster
                    .members()
                    .iter()
                    .position(is_server)
                    .context("an unknown server has responded")?;
                if tally.lock().last.is_none_or(|last| last.member != member) {
                    cluster
                        .events
                        .add(WRITER, format!("writes to {}", cluster.name(member)));
                }
                pending.acknowledge(number, member);
            }
        };
        let Err(error): anyhow::Result<Infallible> = session.await;
        // Until its first row, the writer waits for the cluster to be created.
        if number > 0 {
            tally.lock().errors += 1;
            cluster.events.add(WRITER, format!("{error:#}"));
        }
        sleep(RETRY_DELAY).await;
    }
}

struct Writing {
    session: Session,
    insert: Statement,
}

impl Writing {
    async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let session = Session::open(cluster, cluster.router(), WRITER, HELD_TIMEOUT).await?;
        let prepare = async {
            session
                .client
                .batch_execute(
                    "CREATE TABLE IF NOT EXISTS demo_writes \
                     (number bigint PRIMARY KEY, at timestamptz NOT NULL DEFAULT clock_timestamp())",
                )
                .await?;
            session
                .client
                .prepare(
                    "INSERT INTO demo_writes (number) VALUES ($1) RETURNING inet_server_port()",
                )
                .await
        };
        let insert = timeout(HELD_TIMEOUT, prepare)
            .await
            .context("no answer in time")??;
        Ok(Writing { session, insert })
    }

    /// Commits one row, and returns the port of the server.
    async fn insert(&self, number: i64) -> anyhow::Result<i32> {
        let Session { client, warned, .. } = &self.session;
        let row = timeout(HELD_TIMEOUT, client.query_one(&self.insert, &[&number]))
            .await
            .context("no answer in time")??;
        anyhow::ensure!(!warned.load(Ordering::SeqCst), "committed with a warning");
        Ok(row.try_get(0)?)
    }
}

/// A transaction in flight. Its outcome counts as unknown if it is dropped unsettled.
struct Pending<'a> {
    tally: &'a Mutex<Tally>,
    settled: bool,
}

impl<'a> Pending<'a> {
    fn new(tally: &'a Mutex<Tally>) -> Self {
        Pending {
            tally,
            settled: false,
        }
    }

    fn acknowledge(&mut self, number: i64, member: usize) {
        self.settled = true;
        self.tally
            .lock()
            .acknowledge(number, member, Instant::now());
    }

    /// An ERROR means that nothing was committed. A FATAL error may have interrupted a commit that was waiting for its standby.
    fn settle(&mut self, error: &anyhow::Error) {
        self.settled = error
            .downcast_ref::<tokio_postgres::Error>()
            .and_then(tokio_postgres::Error::as_db_error)
            .is_some_and(|error| error.parsed_severity() == Some(Severity::Error));
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if !self.settled {
            self.tally.lock().unknown += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn ranges_hold_what_was_pushed(numbers: std::collections::BTreeSet<i16>) {
            let mut ranges = Numbers::default();
            for number in &numbers {
                ranges.push(i64::from(*number));
            }
            let back: Vec<i64> = ranges.0.iter().flat_map(|(first, last)| *first..=*last).collect();
            prop_assert_eq!(ranges.len(), numbers.len() as u64);
            prop_assert_eq!(back, numbers.into_iter().map(i64::from).collect::<Vec<_>>());
            prop_assert!(ranges.0.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
        }
    }

    #[test]
    fn outage_is_the_longest_gap_that_ends_after_the_fault() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let mut tally = Tally::default();
        for (number, ms) in (0..).zip([0, 10, 900, 910, 1000, 1005, 4005, 4010, 4500]) {
            tally.acknowledge(number, 0, at(ms));
        }
        assert_eq!(tally.outage_since(at(1002)), Duration::from_millis(3000));
        assert_eq!(tally.outage_since(at(4008)), Duration::from_millis(490));
        assert_eq!(tally.outage_since(at(4500)), Duration::ZERO);
        assert_eq!(tally.waiting(at(4700)), Duration::from_millis(200));
    }

    #[test]
    fn dropped_transactions_are_unknown() {
        let tally = Mutex::default();
        drop(Pending::new(&tally));
        Pending::new(&tally).acknowledge(7, 1);
        let tally = tally.lock();
        assert_eq!((tally.unknown, tally.acknowledged.len()), (1, 1));
    }
}
