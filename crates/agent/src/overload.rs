//! Notices that the leader's agent gets too little processor time to renew its lease, so that optional work can give way.
//!
//! A late renewal alone may be the store's fault, and then `check` is needed most. So the kernel must confirm the lack. The state is
//! global, because it is that of the process.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use primacy_model::{Cluster, MemberName, Problem, ProblemKind};
use primacy_net::HttpClient;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::clock::within;
use crate::peers::{ASK_TIMEOUT, route};
use crate::published::StatusSnapshot;

/// The share of `ttl` after which a renewal is late. A shorter stall does not endanger the lease, and must not suspend `check`.
const LATE_SHARE: f64 = 0.1;
/// Each snapshot converts the lease's deadline from another clock, so the deadline varies by less than this.
const CLOCK_MARGIN: Duration = Duration::from_millis(50);
/// Time between the two readings of a measurement.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A starved agent waits this many times as long for a processor as it runs.
const MIN_WAIT_RATIO: u64 = 20;
/// Time for which an overload counts. Without the optional work, the symptom ends before its cause.
const OVERLOAD_MAX_AGE: Duration = Duration::from_secs(60);
/// The `ttl` that leaves a starved agent time for a TLS handshake. It is Patroni's default.
const AMPLE_TTL: Duration = Duration::from_secs(30);

static LAST_STARVED: LazyLock<watch::Sender<Option<Instant>>> = LazyLock::new(Default::default);

fn is_recent(at: Option<Instant>) -> bool {
    at.is_some_and(|it| it.elapsed() < OVERLOAD_MAX_AGE)
}

pub(crate) fn is_overloaded() -> bool {
    is_recent(*LAST_STARVED.borrow())
}

/// Returns whether the agent is overloaded, or would notice that too late to open connections.
pub(crate) fn is_at_risk(ttl: Duration) -> bool {
    is_overloaded()
        || ttl < AMPLE_TTL && rustix::process::getpriority_process(None).is_ok_and(|nice| nice >= 0)
}

/// Runs optional work. Drops it, and returns `None`, if the agent is overloaded or becomes so.
pub(crate) async fn unless_overloaded<T>(work: impl Future<Output = T>) -> Option<T> {
    let mut starved = LAST_STARVED.subscribe();
    tokio::select! {
        biased;
        () = async { drop(starved.wait_for(|it| is_recent(*it)).await) } => None,
        result = work => Some(result),
    }
}

/// `saturation` is the result of [`primacy_postgres::Server::saturation`].
pub(crate) fn problem(name: &str, saturation: Option<usize>) -> Option<Problem> {
    let text = match is_overloaded() {
        true => format!(
            "the CPU of {name} is overloaded, and its agent renews the leader lease late. Limit concurrent queries, set \
             LimitNICE=-15 in the agent's unit, or raise ttl"
        ),
        false => format!(
            "the CPU of {name} is overloaded: {} processes of PostgreSQL compete for it, and the agent's queries time out. \
             Limit concurrent queries",
            saturation?
        ),
    };
    Some(Problem::new(ProblemKind::Overloaded, name, text))
}

/// Keeps a connection to each member open, so that a failsafe request needs no TLS handshake.
///
/// Members keep a connection only after a pulse with a query. They may close it at any time, so `client` must serve only requests that
/// are repeated.
pub(crate) fn keep_connections(client: &HttpClient, me: &MemberName, cluster: &Cluster) {
    let others = cluster.members.iter().filter(|it| it.name != *me);
    let urls = others.filter_map(|it| route(it.data.api_url.as_ref()?, "pulse?keep"));
    for url in urls.filter(|it| it.starts_with("https:")) {
        let client = client.clone();
        tokio::spawn(async move { client.get(&url, within(ASK_TIMEOUT)).await });
    }
}

/// Runs for as long as the agent does.
pub(crate) async fn watch_renewals(mut status: watch::Receiver<Arc<StatusSnapshot>>) {
    while status.wait_for(|it| it.lease_until.is_some()).await.is_ok() {
        let before = Arc::clone(&status.borrow());
        let known = before.lease_until.map(|it| it + CLOCK_MARGIN);
        let is_settled =
            |it: &Arc<StatusSnapshot>| it.lease_until.is_none() || it.lease_until > known;
        let renewed = timeout(
            before.global.loop_wait + before.global.ttl.mul_f64(LATE_SHARE),
            status.wait_for(is_settled),
        );
        match renewed.await.map(|it| it.is_ok()) {
            Ok(true) => continue,
            Ok(false) => return,
            Err(_) => {}
        }
        let first = thread_times();
        sleep(SAMPLE_INTERVAL).await;
        if is_starved(&first, &thread_times()) {
            LAST_STARVED.send_replace(Some(Instant::now()));
        }
    }
}

/// The nanoseconds for which each thread has run, and has waited for a processor.
type ThreadTimes = BTreeMap<OsString, (u64, u64)>;

fn thread_times() -> ThreadTimes {
    let threads = std::fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten();
    let times = threads.filter_map(|thread| {
        let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let mut numbers = text.split_whitespace().map_while(|it| it.parse().ok());
        Some((thread.file_name(), (numbers.next()?, numbers.next()?)))
    });
    times.collect()
}

fn is_starved(first: &ThreadTimes, second: &ThreadTimes) -> bool {
    let (mut ran, mut waited) = (0, 0);
    for (thread, now) in second {
        let before = first.get(thread).unwrap_or(now);
        ran += now.0.saturating_sub(before.0);
        waited += now.1.saturating_sub(before.1);
    }
    Duration::from_nanos(waited) >= SAMPLE_INTERVAL / 2 && waited / MIN_WAIT_RATIO >= ran
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_an_idle_nor_a_working_agent_is_starved() {
        let times = |ran: u64, waited: u64| {
            ThreadTimes::from([("1".into(), (ran * 1_000_000, waited * 1_000_000))])
        };
        for (ran, waited, expected) in [(0, 10, false), (100, 400, false), (6, 480, true)] {
            assert_eq!(
                is_starved(&times(50, 9000), &times(50 + ran, 9000 + waited)),
                expected
            );
        }
    }
}
