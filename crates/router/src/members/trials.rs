//! Finds out whether the router can open a new connection to a server.
//!
//! The control connection does not show that: a stateful firewall, `max_connections`, or a lack of ports or file descriptors affects only
//! new ones. The login of a client shows it. Without one, the router makes a *trial*, a login with its own role.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::control::{CONNECT_TIMEOUT, Failure};
use super::directory::Link;
use crate::routes::{Order, Port, Routes, Server};

/// Time between two trials while all is well. Each costs the server a process, and lines in its log with `log_connections`.
const TRIAL_INTERVAL: Duration = Duration::from_secs(30);

/// Minimum time between two trials while they fail.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time after which a login counts as slow. Most need no further test, because they have ended by then.
const SLOW_LOGIN_DELAY: Duration = Duration::from_millis(250);

/// Maximum time for the TCP handshake. It allows for one lost packet, and keeps the kernel's longer retries from hiding a repair.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time for which a fault must last before the router reports it. It outlasts a few lost packets, and a reload of `pg_hba.conf`.
pub(crate) const REPORT_DELAY: Duration = Duration::from_secs(3);

/// Maximum time between two attempts of clients that keep trying. One attempt can take [`CONNECT_TIMEOUT`].
const ATTEMPT_MAX_AGE: Duration = Duration::from_secs(6);

/// A superuser gets a reserved connection, so its login does not show that applications would get one. The count includes the trial.
const IS_FULL: &str = "SELECT count(*) > current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int \
    - coalesce(current_setting('reserved_connections', true)::int, 0) FROM pg_stat_activity WHERE backend_type = 'client backend'";

/// Why a trial has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// No client can connect either.
    Unreachable(String),
    /// The server is reachable. It may still admit a client: the cause can be the router's own role, or a limit that comes and goes.
    Refused(String),
}

/// Trials that have failed in a row.
struct Failures {
    last: Fault,
    count: u32,
    since: Instant,
    until: Instant,
}

impl Failures {
    fn have_lasted(&self) -> bool {
        self.until >= self.since + REPORT_DELAY
    }
}

#[derive(Default)]
struct State {
    failures: Option<Failures>,
    /// The end of the last trial or successful login.
    observed_at: Option<Instant>,
    /// The time since which a trial is wanted, unless a client logs in first.
    doubted_at: Option<Instant>,
    /// The first and the last attempt on the primary port that no successful login has followed.
    attempts: Option<(Instant, Instant)>,
    /// The numbers of the agent's last request for a trial, and of the last one that has a result.
    requested: u64,
    answered: u64,
}

impl State {
    fn is_due(&self, now: Instant) -> bool {
        self.failures.is_some()
            || self
                .doubted_at
                .is_some_and(|at| now >= at + SLOW_LOGIN_DELAY)
            || self.observed_at.is_none_or(|at| now >= at + TRIAL_INTERVAL)
    }

    /// Records a trial that began after the request `number`. A failure answers the request only when it has lasted.
    fn record(&mut self, number: u64, began: Instant, now: Instant, result: Result<(), Fault>) {
        let earlier = self.failures.take();
        // A client has logged in during the trial.
        let is_disproved =
            matches!(result, Err(Fault::Unreachable(_))) && self.observed_at > Some(began);
        self.failures = result.err().filter(|_| !is_disproved).map(|last| Failures {
            last,
            count: earlier.as_ref().map_or(1, |it| it.count.saturating_add(1)),
            since: earlier.map_or(began, |it| it.since),
            until: now,
        });
        (self.observed_at, self.doubted_at) = (Some(now), None);
        if self.failures.as_ref().is_none_or(Failures::have_lasted) {
            self.answered = number;
        }
    }
}

/// What the router knows about new connections to one server.
#[derive(Default)]
pub(crate) struct Trials {
    state: Mutex<State>,
    request: Notify,
}

impl Trials {
    /// Records that a client begins a login.
    pub(crate) fn note_attempt(&self, port: Port) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        state.doubted_at.get_or_insert(now);
        if port == Port::Primary {
            let earlier = state.attempts.filter(|it| now < it.1 + ATTEMPT_MAX_AGE);
            state.attempts = Some((earlier.map_or(now, |it| it.0), now));
        }
    }

    /// Records that the server has admitted a client.
    pub(crate) fn note_login(&self) {
        let mut state = self.state.lock();
        (state.observed_at, state.doubted_at, state.attempts) = (Some(Instant::now()), None, None);
        (state.failures).take_if(|it| matches!(it.last, Fault::Unreachable(_)));
    }

    /// Returns whether clients keep trying to log in, and none succeeds.
    pub(crate) fn clients_fail(&self) -> bool {
        let attempts = self.state.lock().attempts;
        attempts.is_some_and(|(first, last)| {
            first.elapsed() >= REPORT_DELAY && last.elapsed() < ATTEMPT_MAX_AGE
        })
    }

    /// Requests a trial, unless that number has requested one before. Returns the last number that has a result.
    pub(super) fn answer(&self, number: Option<u64>) -> u64 {
        let mut state = self.state.lock();
        if let Some(number) = number.filter(|it| *it != state.requested) {
            state.requested = number;
            self.request.notify_one();
        }
        state.answered
    }

    /// Returns the error of the trials, if they have failed for [`REPORT_DELAY`]. One timeout is enough, because `check` waits for it.
    pub(super) fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        let failures = state.failures.as_ref().filter(|it| it.have_lasted())?;
        let (Fault::Unreachable(error) | Fault::Refused(error)) = &failures.last;
        Some(format!("a new connection fails: {error}"))
    }

    /// Returns the fault if it has lasted, and more than one trial has shown it.
    pub(crate) fn fault(&self) -> Option<Fault> {
        let state = self.state.lock();
        let failures = state.failures.as_ref()?;
        (failures.have_lasted() && failures.count > 1).then(|| failures.last.clone())
    }
}

/// Makes the trials of a server whose control connection has just been opened. It never returns.
pub(super) async fn repeat<T>(routes: &Routes, server: &Server) -> T {
    let (trials, name) = (&server.trials, &server.name);
    {
        let mut state = trials.state.lock();
        (state.failures, state.observed_at) = (None, Some(Instant::now()));
    }
    let (mut log, mut timeline) = (Link::default(), server.timeline());
    loop {
        log.record(
            format_args!("new connections to PostgreSQL on {name}"),
            trials.problem(),
        );
        // A silent server would fail the trial, and one that stops would log it as `FATAL`.
        let is_silent = server.order(Port::Primary) == Order::Hold;
        let is_stopping = routes.read(|state| state.topology.is_stopping(name));
        let began = Instant::now();
        let due = {
            let mut state = trials.state.lock();
            if std::mem::replace(&mut timeline, server.timeline()) != timeline {
                state.doubted_at.get_or_insert(began);
            }
            (state.requested != state.answered || !is_silent && state.is_due(began))
                .then_some(state.requested)
        };
        let Some(number) = due.filter(|_| !is_stopping) else {
            let _ = timeout(SLOW_LOGIN_DELAY, trials.request.notified()).await;
            continue;
        };
        let result = Box::pin(try_once(server)).await;
        let has_failed = result.is_err();
        (trials.state.lock()).record(number, began, Instant::now(), result);
        if has_failed {
            sleep_until(began + RETRY_INTERVAL).await;
        }
    }
}

async fn try_once(server: &Server) -> Result<(), Fault> {
    let address = format!("{}:{}", server.host, server.port);
    let unreachable =
        |error: &dyn ToString| Fault::Unreachable(format!("{address}: {}", error.to_string()));
    // The driver's error does not show whether the network has failed. PostgreSQL logs no error for a connection without data.
    let handshake = async || {
        let stream = primacy_net::connect_to(&address, HANDSHAKE_TIMEOUT).await;
        stream.map(drop).map_err(|error| unreachable(&error))
    };
    let watch = async {
        sleep(SLOW_LOGIN_DELAY).await;
        handshake().await
    };
    let result = tokio::select! {
        biased;
        result = timeout(CONNECT_TIMEOUT, is_full(server)) => result,
        Err(fault) = watch => return Err(fault),
    };
    match result {
        Ok(Ok(false)) => Ok(()),
        Ok(Ok(true)) => Err(Fault::Refused(
            "all connections are in use (max_connections)".into(),
        )),
        Ok(Err(failure)) => {
            if !failure.is_running {
                handshake().await?;
            }
            Err(Fault::Refused(failure.text))
        }
        Err(_) => Err(unreachable(&"the login timed out")),
    }
}

/// Logs in, and returns whether only reserved connections were free.
async fn is_full(server: &Server) -> Result<bool, Failure> {
    let (client, connection) = server.connector.log_in(&server.host, server.port).await?;
    // Without its client, the connection sends `Terminate` and ends.
    let query = async move { client.query_typed_one(IS_FULL, &[]).await?.try_get(0) };
    Ok(tokio::join!(query, connection).0?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_failure_is_reported() {
        let (trials, start) = (Trials::default(), Instant::now());
        let lost = Fault::Unreachable("timed out".into());
        let fail = |from, to| {
            let [from, to] = [from, to].map(|it| start + Duration::from_secs(it));
            (trials.state.lock()).record(7, from, to, Err(lost.clone()));
            (
                trials.answer(Some(7)),
                trials.problem().is_some(),
                trials.fault(),
            )
        };
        assert_eq!(fail(100, 102), (0, false, None));
        assert_eq!(fail(102, 104), (7, true, Some(lost.clone())));
        trials.note_login();
        assert_eq!((trials.problem(), trials.fault()), (None, None));
        assert_eq!(fail(110, 115), (7, true, None));
    }
}
