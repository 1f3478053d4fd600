//! Detects a running server that does not respond. A postmaster that is suspended, or whose storage hangs, still has a process and may
//! still serve existing sessions.
//!
//! 1. Each round runs three probes concurrently, each with its own timeout: a new connection, a query on the pooled session, and a write
//!    with fsync next to the server's files. A refusal counts as a response.
//! 2. The query also shows whether processes wait for a WAL write while the flush position does not advance.
//! 3. The time without a response accumulates per probe. Each round adds at most the maximum length of a round, so a frozen agent or a
//!    suspended host does not make the server appear hung.
//! 4. The disk probe runs on its own thread, which may hang forever. At most one such thread exists. Its errors count as a response, and
//!    only [`crate::health::writes`] reports them.
//! 5. Some rounds also test a login. A server whose files or shared memory are damaged responds at once, and refuses every session.
//! 6. The query also finds walsenders that cannot exit. They are ended here, because the rounds run in every role and replication mode,
//!    also while a step of the HA loop waits for such a walsender.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use primacy_model::{Lsn, PostmasterIdentity, Probes, Process};
use primacy_net::Duplex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::health::writes::{SIGNS, Signs};
use crate::process::postmaster;
use crate::replication::standbys::STUCK_WALSENDERS;
use crate::settings::{LocalAddress, Settings};
use crate::{Error, Server};

/// Time between rounds while all probes succeed. Each round costs the server a new process, a query, and an fsync.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// Time between rounds while a probe gets no response. It is short, so that recovery is noticed quickly.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two tests of the login while it succeeds. Each reads the inputs of a login, and logs in if they have changed.
const LOGIN_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum time for the first byte on a new connection. The postmaster needs milliseconds, or longer if it has a connection backlog.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for the query, including the wait for the pooled session.
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum time for the write and fsync. A busy disk takes seconds.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum that one round adds to the time without a response: the length of a round plus the interval before it.
const MAX_ROUND_TIME: Duration = Duration::from_secs(8);

/// This SQLSTATE shows that all connections are in use, but not whether they make progress.
const TOO_MANY_CONNECTIONS: &str = "53300";
/// The GSSENCRequest message. A new backend responds with one byte before it checks authentication, limits, or the database. Disconnecting
/// at that point leaves no entry in the server log, whereas a server with TLS logs an abandoned SSLRequest.
const GSS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 48];
/// The columns with the flush position and the number of processes that wait for a WAL write. The wait event names cover all versions.
const PROGRESS: &str = "CASE WHEN pg_is_in_recovery() THEN NULL ELSE pg_current_wal_flush_lsn()::text END, \
     (SELECT count(*) FROM pg_stat_activity \
      WHERE wait_event_type = 'IO' AND lower(wait_event) IN ('walsync', 'walwrite', 'walinitsync', 'walinitwrite') \
         OR wait_event_type = 'LWLock' AND wait_event IN ('WALWrite', 'WALWriteLock', 'WALBufMapping', 'WALBufMappingLock'))";

/// The result of one probe in one round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult<T = ()> {
    Responded(T),
    /// The probe timed out, or a login failed with a system error.
    TimedOut,
    /// The probe could not be sent; its previous state still applies.
    Skipped,
}

/// The result of the [`PROGRESS`] query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
struct Progress {
    /// `None` in recovery, and when the query was refused.
    flushed: Option<Lsn>,
    /// A process waits for a WAL write.
    awaited: bool,
    signs: Option<Signs>,
}

/// The results of one round.
#[derive(Clone, Copy, Debug)]
struct Round {
    connection: ProbeResult,
    query: ProbeResult<Progress>,
    disk: ProbeResult,
    login: ProbeResult,
}

/// The accumulated results of all rounds.
#[derive(Default)]
struct Tally {
    probes: Probes,
    flushed: Option<Lsn>,
}

impl Tally {
    /// Adds a round. `elapsed` is the time since the previous round ended, and `lasted` is the duration of this round.
    fn add(&mut self, round: Round, elapsed: Duration, lasted: Duration) {
        let (elapsed, lasted) = (elapsed.min(MAX_ROUND_TIME), lasted.min(MAX_ROUND_TIME));
        // The first failed round counts only its own duration, because the probe succeeded before it.
        let longer = |before: Option<Duration>| match before {
            Some(before) => before + elapsed,
            None => lasted,
        };
        let next = |before: Option<Duration>, answer: ProbeResult| match answer {
            ProbeResult::Responded(()) => None,
            ProbeResult::TimedOut => Some(longer(before)),
            ProbeResult::Skipped => before.map(|before| longer(Some(before))),
        };
        let probes = &mut self.probes;
        probes.connection = next(probes.connection, round.connection);
        probes.disk = next(probes.disk, round.disk);
        probes.login = next(probes.login, round.login);
        let (query, progress) = match round.query {
            ProbeResult::Responded(progress) => (ProbeResult::Responded(()), Some(progress)),
            ProbeResult::TimedOut => (ProbeResult::TimedOut, None),
            ProbeResult::Skipped => (ProbeResult::Skipped, None),
        };
        probes.query = next(probes.query, query);
        let moved = progress.is_some_and(|progress| progress.flushed != self.flushed);
        if let Some(progress) = progress {
            self.flushed = progress.flushed;
        }
        probes.wal_still = if moved {
            Duration::ZERO
        } else {
            probes.wal_still + elapsed
        };
        probes.wal = match progress {
            _ if moved => None,
            Some(progress) if !progress.awaited || progress.flushed.is_none() => None,
            Some(_) => Some(longer(probes.wal)),
            None => probes.wal.map(|before| longer(Some(before))),
        };
    }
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
        let mut probed: Option<PostmasterIdentity> = None;
        let mut tally = Tally::default();
        let mut ended = Instant::now();
        let mut next_login = ended;
        loop {
            let running = self.last_postmaster();
            if running != probed {
                probed = running;
                tally = Tally::default();
            }
            let (before, mut signs) = (tally.probes, None);
            if self.is_suspended() {
                tally = Tally::default();
            } else if running.is_some() {
                let began = Instant::now();
                let logs_in = began >= next_login || before.login.is_some();
                if logs_in {
                    next_login = began + LOGIN_INTERVAL;
                }
                let round = self.round(&mut disk, logs_in).await;
                let now = Instant::now();
                // A server that exited or was suspended during the round is not hung.
                if self.last_postmaster() == probed && !self.was_suspended(began) {
                    tally.add(round, now - ended, now - began);
                }
                if let ProbeResult::Responded(progress) = round.query {
                    signs = progress.signs;
                }
            } else {
                self.forget_write_trials();
            }
            ended = Instant::now();
            *self.inner.probes.lock() = tally.probes;
            let names = |probes: &Probes| probes.unanswered().map(|(name, _)| name).collect();
            let (was, is): (Vec<_>, Vec<_>) = (names(&before), names(&tally.probes));
            if was != is {
                match is.is_empty() {
                    true => tracing::info!("PostgreSQL answers all probes again"),
                    false => tracing::warn!("PostgreSQL does not answer: {}", is.join(", ")),
                }
                changed();
            }
            let interval = match is.is_empty() {
                true => ROUND_INTERVAL,
                false => RETRY_INTERVAL,
            };
            // This may need a login, which must not delay the next round.
            if let Some(signs) = signs.filter(|_| is.is_empty()) {
                self.try_transactions(signs, ended + interval).await;
            }
            sleep_until(ended + interval).await;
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

    async fn round(&self, disk: &mut DiskProbe, logs_in: bool) -> Round {
        let settings = self.settings();
        let began = Instant::now();
        let ask = async {
            let address = Address::of(&settings, began + CONNECTION_TIMEOUT).await;
            let query = self.probe_query(began + QUERY_TIMEOUT);
            let Some(address) = address else {
                // The query may need a new session, which also depends on name resolution.
                let query = match query.await {
                    ProbeResult::TimedOut => ProbeResult::Skipped,
                    answer => answer,
                };
                return (ProbeResult::Skipped, query);
            };
            tokio::join!(
                probe_connection(&address, Instant::now() + CONNECTION_TIMEOUT),
                query
            )
        };
        // The test of a login shares the session, and must not prolong a round that shows a hang.
        let ask = async {
            let (connection, query) = ask.await;
            let login = if connection == ProbeResult::TimedOut || query == ProbeResult::TimedOut {
                ProbeResult::Skipped
            } else if logs_in && self.fails_logins(Instant::now() + DISK_TIMEOUT).await {
                ProbeResult::TimedOut
            } else {
                ProbeResult::Responded(())
            };
            (connection, query, login)
        };
        let ((connection, query, login), disk) =
            tokio::join!(Box::pin(ask), disk.ask(self, began + DISK_TIMEOUT));
        Round {
            connection,
            query,
            disk,
            login,
        }
    }

    async fn probe_query(&self, deadline: Instant) -> ProbeResult<Progress> {
        let sql = format!("SELECT {PROGRESS}, {STUCK_WALSENDERS}, {SIGNS}");
        match self.query_prepared(&sql, deadline).await {
            Ok(rows) => {
                let field = |index| rows.first().and_then(|row| row.get(index));
                if let Some(pids) = field(2) {
                    self.end_stuck_walsenders(pids, deadline).await;
                }
                ProbeResult::Responded(Progress {
                    flushed: field(0).and_then(|text| text.parse().ok()),
                    awaited: field(1).is_some_and(|count| count != "0"),
                    signs: rows.first().and_then(|row| Signs::read(row, 3)),
                })
            }
            Err(Error::Refused { code, .. }) if code != TOO_MANY_CONNECTIONS => {
                ProbeResult::Responded(Progress::default())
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

    const SECOND: Duration = Duration::from_secs(1);

    fn round(connection: ProbeResult, query: ProbeResult<Progress>, disk: ProbeResult) -> Round {
        Round {
            connection,
            query,
            disk,
            login: ProbeResult::Responded(()),
        }
    }

    fn progress(flushed: u64, awaited: bool) -> ProbeResult<Progress> {
        ProbeResult::Responded(Progress {
            flushed: Some(Lsn(flushed)),
            awaited,
            signs: None,
        })
    }

    #[test]
    fn rounds_without_an_answer_add_up_and_an_answer_ends_them() {
        let mut tally = Tally::default();
        let silent = round(
            ProbeResult::TimedOut,
            progress(1, false),
            ProbeResult::Responded(()),
        );
        tally.add(silent, 5 * SECOND, 3 * SECOND);
        assert_eq!(
            tally.probes.connection,
            Some(3 * SECOND),
            "there was an answer before"
        );
        tally.add(silent, 4 * SECOND, 3 * SECOND);
        assert_eq!(tally.probes.connection, Some(7 * SECOND));
        assert_eq!(tally.probes.disk, None);
        tally.add(
            round(
                ProbeResult::Responded(()),
                progress(1, false),
                ProbeResult::Responded(()),
            ),
            SECOND,
            SECOND,
        );
        assert!(tally.probes.is_answered());
    }

    #[test]
    fn a_frozen_agent_reports_no_hang() {
        let mut tally = Tally::default();
        let hour = 3600 * SECOND;
        let silent = round(
            ProbeResult::TimedOut,
            ProbeResult::TimedOut,
            ProbeResult::TimedOut,
        );
        tally.add(silent, hour, hour);
        tally.add(silent, hour, hour);
        assert_eq!(tally.probes.connection, Some(2 * MAX_ROUND_TIME));
        assert_eq!(tally.probes.query, Some(2 * MAX_ROUND_TIME));
        assert_eq!(tally.probes.disk, Some(2 * MAX_ROUND_TIME));
    }

    #[test]
    fn exhausted_connections_neither_begin_a_hang_nor_end_one() {
        let mut tally = Tally::default();
        let unasked = round(
            ProbeResult::Responded(()),
            ProbeResult::Skipped,
            ProbeResult::Responded(()),
        );
        tally.add(unasked, SECOND, SECOND);
        assert!(tally.probes.is_answered());
        tally.add(
            round(
                ProbeResult::Responded(()),
                ProbeResult::TimedOut,
                ProbeResult::Responded(()),
            ),
            SECOND,
            SECOND,
        );
        tally.add(unasked, SECOND, SECOND);
        assert_eq!(tally.probes.query, Some(2 * SECOND));
    }

    #[test]
    fn wal_hangs_only_while_a_commit_waits_without_progress() {
        let mut tally = Tally::default();
        let wal = |flushed, awaited| {
            round(
                ProbeResult::Responded(()),
                progress(flushed, awaited),
                ProbeResult::Responded(()),
            )
        };
        tally.add(wal(10, true), SECOND, SECOND);
        assert_eq!(tally.probes.wal, None, "never seen before: it moved");
        tally.add(wal(11, true), SECOND, SECOND);
        assert_eq!(
            tally.probes.wal, None,
            "slow is not hung: a checkpoint, a load"
        );
        tally.add(wal(11, false), SECOND, SECOND);
        assert_eq!(tally.probes.wal, None, "idle");
        assert_eq!(tally.probes.wal_still, SECOND);
        tally.add(wal(11, true), 2 * SECOND, SECOND);
        tally.add(wal(11, true), 2 * SECOND, SECOND);
        assert_eq!(tally.probes.wal, Some(3 * SECOND));
        assert_eq!(tally.probes.wal_still, 5 * SECOND);
        tally.add(wal(12, true), SECOND, SECOND);
        assert_eq!(tally.probes.wal, None);
        assert_eq!(tally.probes.wal_still, Duration::ZERO);
    }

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
