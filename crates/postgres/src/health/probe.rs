//! Detects a running server that does not respond. A postmaster that is suspended, or whose storage hangs, still has a process and may
//! still serve existing sessions.
//!
//! 1. A round runs up to three probes concurrently: a new connection, a query on the pooled session, and a write with fsync next to the
//!    server's files. A refusal counts as a response.
//! 2. The query also shows whether WAL is written while commits wait for it, and whether the walsenders that they need are halted.
//! 3. [`Silences`] counts the time since the oldest unanswered request of each probe.
//! 4. The disk probe runs on its own thread, which may hang forever. At most one such thread exists. Its errors count as a response, and
//!    only [`crate::health::writes`] reports them.
//! 5. Some rounds also test a login. A server whose files or shared memory are damaged responds at once, and refuses every session.
//! 6. The query also finds walsenders that cannot exit. They are ended here, because the rounds run in every role and replication mode,
//!    also while a step of the HA loop waits for such a walsender.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use primacy_model::{PostmasterIdentity, Probes, Process};
use primacy_net::Duplex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::health::silences::{
    CONNECTION_TIMEOUT, DISK_TIMEOUT, Progress, QUERY_TIMEOUT, Silences,
};
use crate::health::writes::{SIGNS, Signs};
use crate::process::{activity, postmaster};
use crate::replication::standbys::STUCK_WALSENDERS;
use crate::settings::{LocalAddress, Settings};
use crate::{Error, Server};

/// Time between rounds while all probes succeed.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The same for a primary with synchronous standbys, which is replaced after a shorter hang.
const SYNCHRONOUS_INTERVAL: Duration = Duration::from_secs(2);
/// Time between rounds while a probe gets no response. It is short, so that recovery is noticed quickly.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two trials of the disks, each of which costs an fsync.
const DISK_INTERVAL: Duration = Duration::from_secs(4);
/// Time between two tests of the connection and the login while they succeed, and the postmaster sleeps. A connection costs a process.
const LOGIN_INTERVAL: Duration = Duration::from_secs(20);
/// The step in which the clock advances while a request is open. A longer step shows that the agent itself was frozen.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

/// This SQLSTATE shows that all connections are in use, but not whether they make progress.
const TOO_MANY_CONNECTIONS: &str = "53300";
/// The GSSENCRequest message. A new backend responds with one byte before it checks authentication, limits, or the database. Disconnecting
/// at that point leaves no entry in the server log, whereas a server with TLS logs an abandoned SSLRequest.
const GSS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];
/// The columns with the flush position, the number of processes that wait for a WAL write, and the walsenders of the synchronous standbys.
/// The wait event names cover all versions.
const PROGRESS: &str = "CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_current_wal_flush_lsn()::text END, \
     (SELECT count(*) FROM pg_stat_activity \
      WHERE wait_event_type = 'IO' AND lower(wait_event) IN ('walsync', 'walwrite', 'walinitsync', 'walinitwrite') \
         OR wait_event_type = 'LWLock' AND wait_event IN ('WALWrite', 'WALWriteLock', 'WALBufMapping', 'WALBufMappingLock')), \
     (SELECT string_agg(concat_ws(',', pid, sent_lsn, sync_state), ' ' ORDER BY pid) FROM pg_stat_get_wal_senders() \
      WHERE sync_state IN ('sync', 'quorum'))";

/// The result of one probe in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult<T = ()> {
    Responded(T),
    /// The probe timed out, or a login failed with a system error.
    TimedOut,
    /// The probe could not be sent; its previous state still applies.
    Skipped,
}

/// What the query has shown.
#[derive(Default)]
struct Answer {
    progress: Progress,
    signs: Option<Signs>,
    has_synchronous_standbys: bool,
}

/// The probes of one postmaster.
struct Watch<'a, F> {
    server: &'a Server,
    postmaster: PostmasterIdentity,
    since: Instant,
    silences: Mutex<Silences>,
    changed: &'a F,
}

impl<F: Fn()> Watch<'_, F> {
    /// Repeats the rounds until the postmaster exits or is suspended.
    async fn run(&self, disk: &mut DiskProbe) {
        let (mut next_login, mut next_disk) = (self.since, self.since);
        while self.applies() {
            let (began, open) = (Instant::now(), self.silences.lock().open);
            let is_regular = began >= next_login;
            if is_regular {
                next_login = began + LOGIN_INTERVAL;
            }
            let connects = is_regular
                || !open.is_answered()
                || !activity::sleeps_without_signals(self.postmaster.pid);
            let disk = async {
                if began >= next_disk || open.disk.is_some() {
                    next_disk = began + DISK_INTERVAL;
                    // A slow disk must not delay the other probes. The next round finds its response.
                    let trial = disk.ask(self.server, began + TICK_INTERVAL);
                    self.request(|it| &mut it.disk, trial).await;
                }
            };
            let ask = Box::pin(self.ask(connects, is_regular || open.login.is_some()));
            let (answer, ()) = self.counting(async { tokio::join!(ask, disk) }).await;
            let is_answered = self.silences.lock().open.is_answered();
            let interval = match is_answered {
                true if answer.has_synchronous_standbys => SYNCHRONOUS_INTERVAL,
                true => ROUND_INTERVAL,
                false => RETRY_INTERVAL,
            };
            let next = Instant::now() + interval;
            let rest = async {
                // This may need a login, which must not delay the next round.
                if let Some(signs) = answer.signs.filter(|_| self.server.probes().is_answered()) {
                    self.server.try_transactions(signs, next).await;
                }
                sleep_until(next).await;
            };
            if is_answered {
                rest.await;
                self.advance(interval);
            } else {
                self.counting(rest).await;
            }
        }
    }

    /// A server that has exited or was suspended is not hung.
    fn applies(&self) -> bool {
        self.server.last_postmaster() == Some(self.postmaster)
            && !self.server.was_suspended(self.since)
    }

    /// Runs the probes that need PostgreSQL.
    async fn ask(&self, connects: bool, logs_in: bool) -> Answer {
        let (server, began) = (self.server, Instant::now());
        let address = Address::of(&server.settings(), began + CONNECTION_TIMEOUT).await;
        let connection = self.request(|it| &mut it.connection, async {
            match address.as_ref().filter(|_| connects) {
                Some(it) => probe_connection(it, Instant::now() + CONNECTION_TIMEOUT).await,
                None => ProbeResult::Skipped,
            }
        });
        let mut answer = Answer::default();
        let query = self.request(|it| &mut it.query, async {
            match server.probe_query(began + QUERY_TIMEOUT).await {
                ProbeResult::Responded(found) => {
                    answer = found;
                    self.silences.lock().answer(answer.progress.clone());
                    ProbeResult::Responded(())
                }
                // The query may need a new session, which also depends on name resolution.
                ProbeResult::TimedOut if address.is_some() => ProbeResult::TimedOut,
                _ => ProbeResult::Skipped,
            }
        });
        let results = <[ProbeResult; 2]>::from(tokio::join!(connection, query));
        // The test of a login shares the session, and must not prolong a round that shows a hang.
        if logs_in && !results.contains(&ProbeResult::TimedOut) {
            let fails = server.fails_logins(Instant::now() + DISK_TIMEOUT).await;
            let login = &mut self.silences.lock().open.login;
            *login = fails.then(|| login.unwrap_or_default());
        }
        answer
    }

    /// Starts the clock of a probe unless it runs already, and stops it at the response.
    async fn request(
        &self,
        probe: fn(&mut Probes) -> &mut Option<Duration>,
        request: impl Future<Output = ProbeResult>,
    ) -> ProbeResult {
        let before = *probe(&mut self.silences.lock().open);
        probe(&mut self.silences.lock().open).get_or_insert_default();
        let result = request.await;
        if result == ProbeResult::Responded(())
            || result == ProbeResult::Skipped && before.is_none()
        {
            *probe(&mut self.silences.lock().open) = None;
        }
        result
    }

    /// Advances the clock for as long as `work` takes.
    async fn counting<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            let began = Instant::now();
            let result = timeout(TICK_INTERVAL, &mut work).await;
            self.advance(began.elapsed().min(2 * TICK_INTERVAL));
            if let Ok(result) = result {
                return result;
            }
        }
    }

    fn advance(&self, time: Duration) {
        let late = {
            let mut silences = self.silences.lock();
            let was_late = |it: &Silences| it.late().unanswered().map(|it| it.1.as_secs()).max();
            let before = was_late(&silences);
            silences.advance(time);
            // Reading all processes is costly, so it happens once in each second of a hang.
            if was_late(&silences) > before && !silences.open.is_saturated {
                silences.open.is_saturated = activity::is_saturated(self.postmaster.pid);
            }
            silences.late()
        };
        let applies = late.is_answered() || self.applies();
        let late = if applies { late } else { Probes::default() };
        self.server.publish_probes(late, self.changed);
    }
}

/// Returns the halted walsenders among those of the synchronous standbys, if no commit can succeed without them.
fn halted(walsenders: &str) -> Vec<String> {
    let is_halted = |sender: &&str| {
        let pid = sender.split(',').next().and_then(|it| it.parse().ok());
        pid.is_some_and(activity::is_halted)
    };
    let (halted, working): (Vec<_>, Vec<_>) = walsenders.split_whitespace().partition(is_halted);
    let has_substitute = working.iter().any(|it| it.ends_with("quorum"));
    let needed = halted.into_iter().filter(|_| !has_substitute);
    needed.map(str::to_owned).collect()
}

impl Server {
    /// Returns the latest probe results without contacting the server.
    pub fn probes(&self) -> Probes {
        let stalled_transfer = self.memory(|memory| memory.stalled_transfer);
        let answers = self.inner.probes.lock();
        Probes {
            stalled_transfer,
            refused_logins: self.refused_logins(),
            ..*answers
        }
    }

    /// Probes the server and tests logins whenever a postmaster runs. Never returns. Calls `changed` when a probe or a login starts to fail
    /// or recovers.
    pub async fn probe(&self, changed: impl Fn() + Send + Sync) {
        tokio::join!(
            self.repeat_rounds(&changed),
            self.test_logins(&changed),
            self.retry_archive(&changed)
        );
    }

    async fn repeat_rounds(&self, changed: &(impl Fn() + Sync)) {
        let mut disk = DiskProbe::default();
        loop {
            match self.last_postmaster() {
                Some(postmaster) if !self.is_suspended() => {
                    let watch = Watch {
                        server: self,
                        postmaster,
                        since: Instant::now(),
                        silences: Mutex::default(),
                        changed,
                    };
                    watch.run(&mut disk).await;
                    self.publish_probes(Probes::default(), changed);
                }
                Some(_) => sleep(RETRY_INTERVAL).await,
                None => {
                    self.forget_write_trials();
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    fn publish_probes(&self, probes: Probes, changed: &impl Fn()) {
        let before = std::mem::replace(&mut *self.inner.probes.lock(), probes);
        let names = |probes: Probes| Vec::from_iter(probes.unanswered().map(|(name, _)| name));
        let unanswered = names(probes);
        if names(before) != unanswered {
            match unanswered.is_empty() {
                true if self.last_postmaster().is_none() || self.is_suspended() => {}
                true => tracing::info!("PostgreSQL answers all probes again"),
                false => tracing::warn!("PostgreSQL does not answer: {}", unanswered.join(", ")),
            }
            changed();
        }
    }

    /// Returns the last known postmaster if it is alive, without disk I/O.
    pub(crate) fn last_postmaster(&self) -> Option<PostmasterIdentity> {
        self.memory(|memory| memory.postmaster)
            .filter(|identity| postmaster::is_alive(*identity))
    }

    /// Returns the state of the last known postmaster, without disk I/O.
    pub(crate) fn last_process(&self) -> Process {
        postmaster::current_state(self.memory(|memory| memory.postmaster))
    }

    async fn probe_query(&self, deadline: Instant) -> ProbeResult<Answer> {
        let sql = format!("SELECT {PROGRESS}, {STUCK_WALSENDERS}, {SIGNS}");
        match self.query_prepared(&sql, deadline).await {
            Ok(rows) => {
                let field = |index| rows.first().and_then(|row| row.get(index));
                if let Some(pids) = field(3) {
                    self.end_stuck_walsenders(pids, deadline).await;
                }
                ProbeResult::Responded(Answer {
                    progress: Progress {
                        flushed: field(0).and_then(|text| text.parse().ok()),
                        is_awaited: field(1).is_some_and(|count| count != "0"),
                        halted: halted(field(2).unwrap_or_default()),
                    },
                    signs: rows.first().and_then(|row| Signs::read(row, 4)),
                    has_synchronous_standbys: field(2).is_some(),
                })
            }
            Err(Error::Refused { code, .. }) if code != TOO_MANY_CONNECTIONS => {
                ProbeResult::Responded(Answer::default())
            }
            Err(Error::NoAnswer { .. }) => ProbeResult::TimedOut,
            // The session could not be opened or was lost. The connection probe covers this case.
            Err(_) => ProbeResult::Skipped,
        }
    }
}

/// Returns whether the local postmaster starts a process for a new connection.
pub(crate) async fn responds_locally(settings: &Settings, deadline: Instant) -> bool {
    match Address::of(settings, deadline).await {
        Some(address) => probe_connection(&address, deadline).await == ProbeResult::Responded(()),
        None => false,
    }
}

/// The server's resolved address. Resolving it separately keeps a DNS timeout from counting against the server.
enum Address {
    Unix(std::path::PathBuf),
    Tcp(Vec<SocketAddr>),
}

impl Address {
    async fn of(settings: &Settings, deadline: Instant) -> Option<Self> {
        match &settings.local {
            LocalAddress::Unix(directory) => Some(Address::Unix(
                directory.join(format!(".s.PGSQL.{}", settings.port)),
            )),
            LocalAddress::Tcp(host) => {
                let lookup = tokio::net::lookup_host((host.as_str(), settings.port));
                let found = timeout_at(deadline, lookup).await.ok()?.ok()?;
                Some(Address::Tcp(found.collect()))
            }
        }
    }

    async fn connect(&self) -> io::Result<Box<dyn Duplex>> {
        Ok(match self {
            Address::Unix(path) => Box::new(UnixStream::connect(path).await?),
            Address::Tcp(addresses) => Box::new(TcpStream::connect(addresses.as_slice()).await?),
        })
    }
}

/// Whether the PostgreSQL server at this address responds to a new connection. A refused connection is no response.
pub async fn responds_to_connections(host: &str, port: u16, deadline: Instant) -> bool {
    let ask = async { greet(primacy_net::connect_at_once(host, port, deadline).await?).await };
    matches!(timeout_at(deadline, ask).await, Ok(Ok(())))
}

/// Waits for the first byte of a postmaster, which needs no login.
pub(crate) async fn greet(mut stream: TcpStream) -> io::Result<()> {
    stream.write_all(&GSS_REQUEST).await?;
    stream.read_exact(&mut [0]).await.map(drop)
}

async fn probe_connection(address: &Address, deadline: Instant) -> ProbeResult {
    let ask = async {
        let mut stream = address.connect().await?;
        stream.write_all(&GSS_REQUEST).await?;
        stream.read(&mut [0]).await
    };
    match timeout_at(deadline, ask).await {
        // The listen backlog is full: the postmaster does not accept connections.
        Ok(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => ProbeResult::TimedOut,
        // A byte, a closed connection, and a refusal by the kernel all count as a response.
        Ok(_) => ProbeResult::Responded(()),
        Err(_) => ProbeResult::TimedOut,
    }
}

/// Tracks the thread of an unfinished disk probe.
#[derive(Default)]
struct DiskProbe {
    pending: Option<oneshot::Receiver<()>>,
}

impl DiskProbe {
    async fn ask(&mut self, server: &Server, deadline: Instant) -> ProbeResult {
        let mut pending = match self.pending.take() {
            Some(pending) => pending,
            None => {
                let (done, pending) = oneshot::channel();
                if server.spawn_disk_trial(done, ()).is_err() {
                    return ProbeResult::Skipped;
                }
                pending
            }
        };
        match timeout_at(deadline, &mut pending).await {
            Ok(_) => ProbeResult::Responded(()),
            Err(_) => {
                self.pending = Some(pending);
                ProbeResult::TimedOut
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_disk_that_hangs_holds_one_thread() {
        let mut probe = DiskProbe::default();
        let (done, pending) = oneshot::channel();
        probe.pending = Some(pending);
        let soon = || Instant::now() + Duration::from_millis(10);
        let nowhere = &Server::new(Settings::new("pg1", "demo", "/nonexistent"));
        assert_eq!(probe.ask(nowhere, soon()).await, ProbeResult::TimedOut);
        assert_eq!(probe.ask(nowhere, soon()).await, ProbeResult::TimedOut);
        done.send(()).unwrap();
        assert_eq!(probe.ask(nowhere, soon()).await, ProbeResult::Responded(()));
        assert!(probe.pending.is_none());
    }

    #[tokio::test]
    async fn a_refused_connection_is_an_answer_and_silence_is_not() {
        let deadline = || Instant::now() + Duration::from_millis(300);
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = Address::Tcp(vec![listener.local_addr().unwrap()]);
        assert_eq!(
            probe_connection(&address, deadline()).await,
            ProbeResult::TimedOut
        );
        drop(listener);
        assert_eq!(
            probe_connection(&address, deadline()).await,
            ProbeResult::Responded(())
        );
    }
}
