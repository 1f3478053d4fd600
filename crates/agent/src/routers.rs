//! The routers that poll this agent, and their drain before a planned stop. Nothing is stored, and nothing runs without a router.

mod absence;
mod primary;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use primacy_ha::{Drain, DrainReport, Lease};
use primacy_model::routing::{
    DrainNotice, DrainPhase, HbaHistory, RouterSessions, RouterStatus, RoutingRequest,
};
use primacy_model::{Evidence, JournalEvent, MemberName, Problem, ProblemKind, Severity, State};
use primacy_postgres::{HbaCheck, Server, Survey};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

pub(crate) use self::primary::PRIMARY_MAX_AGE;
use crate::clock;
use crate::journal::Journal;
use crate::published::StatusSnapshot;

/// Maximum time from a response to the router's next request. A router that is dead or frozen delays a stop for this long.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Time from the agent's start until each router has called again.
const RETURN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of open requests. The other half of the API's connections remains for members and health checks.
pub(crate) const MAX_POLLS: usize = 256;
/// Maximum time for the routers to list their sessions. It allows for one lost response.
const LISTING_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for the routers to open a new connection. They give a login up after 5 s.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(6);
/// Time between two steps of a drain while no request arrives.
const STEP_INTERVAL: Duration = Duration::from_millis(25);
/// Time between two reads of `pg_hba.conf`. Routers look for new rules equally often.
const HBA_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for one query and a few small files.
const HBA_TIMEOUT: Duration = Duration::from_secs(4);
/// Processor time to read the state of a session and to end its backend, in milliseconds. 500 sessions took 6 s on two slow cores.
const SESSION_COST_MS: u64 = 24;

static CORES: LazyLock<u64> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |it| it.get() as u64));

#[derive(Clone, Default)]
pub(crate) struct Routers(Arc<Shared>);

struct Started(Instant);

impl Default for Started {
    fn default() -> Self {
        Self(Instant::now())
    }
}

#[derive(Default)]
struct Shared {
    started: Started,
    /// By the id of the router's process.
    known: Mutex<BTreeMap<String, Router>>,
    /// Wakes its waiters after each request.
    requested: Notify,
    attendance: Mutex<absence::Attendance>,
    notices: watch::Sender<Notices>,
    /// Held while the routers are asked for their sessions.
    listing: tokio::sync::Mutex<()>,
    /// Held during a search for the primary.
    primary_test: Arc<tokio::sync::Mutex<()>>,
    /// Signals that the writes of a router's clients have stopped, or work again.
    outages: Notify,
}

/// The parts of a response that are not in the status snapshot.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Notices {
    pub(crate) drain: Option<DrainNotice>,
    pub(crate) hba_ok: bool,
    pub(crate) hba_history: HbaHistory,
    pub(crate) listing: Option<u64>,
    pub(crate) trial: Option<u64>,
    /// The member that has last passed the health check of a primary, and when.
    pub(crate) primary: Option<(String, Instant)>,
    /// `hba_ok` is not current yet.
    pub(crate) awaits_hba: bool,
}

#[derive(Default)]
struct Router {
    request: RoutingRequest,
    /// The drain in the response that `request` confirms.
    seen: Option<DrainNotice>,
    /// `seq` and drain of the last response.
    sent: Option<(u64, Option<DrainNotice>)>,
    open_polls: usize,
    last_poll_ended: Option<Instant>,
}

/// Returns why the clients of a router cannot write.
fn outage(request: &RoutingRequest) -> Option<&String> {
    match &request.writes {
        Evidence::Refuted(error) => Some(error),
        _ => request.outage.as_ref(),
    }
}

/// An open request. The router is forgotten if no other one follows its end.
pub(crate) struct Poll<'a> {
    routers: &'a Routers,
    id: String,
}

impl Poll<'_> {
    pub(crate) fn other_sessions(&self) -> u64 {
        let known = self.routers.known();
        let others = known.iter().filter(|(id, _)| **id != self.id);
        others
            .map(|(_, it)| it.request.sessions.on_primary_port())
            .fold(0, u64::saturating_add)
    }

    pub(crate) fn respond(self, seq: u64, drain: Option<DrainNotice>) {
        if let Some(router) = self.routers.0.known.lock().get_mut(&self.id) {
            router.sent = Some((seq, drain));
        }
    }
}

impl Drop for Poll<'_> {
    fn drop(&mut self) {
        if let Some(router) = self.routers.0.known.lock().get_mut(&self.id) {
            router.open_polls -= 1;
            router.last_poll_ended = Some(Instant::now());
        }
    }
}

impl Routers {
    /// Records a request. Returns `None` if too many are open.
    pub(crate) fn poll(&self, request: RoutingRequest, caller: IpAddr) -> Option<Poll<'_>> {
        let mut known = self.known();
        if known.values().map(|it| it.open_polls).sum::<usize>() >= MAX_POLLS {
            return None;
        }
        self.0
            .attendance
            .lock()
            .record(caller, &request, Instant::now());
        let id = request.router.clone();
        let router = known.entry(id.clone()).or_default();
        let confirmed = router.sent.filter(|(seq, _)| request.seen == Some(*seq));
        router.seen = confirmed.and_then(|(_, drain)| drain);
        let faults = |it: &RoutingRequest| (outage(it).is_some(), it.problem.is_some());
        if faults(&router.request) != faults(&request) {
            self.0.outages.notify_one();
        }
        router.request = request;
        router.open_polls += 1;
        self.0.requested.notify_waiters();
        Some(Poll { routers: self, id })
    }

    fn known(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, Router>> {
        let mut known = self.0.known.lock();
        let is_recent = |at: Instant| at.elapsed() < REQUEST_TIMEOUT;
        known.retain(|_, it| it.open_polls > 0 || it.last_poll_ended.is_some_and(is_recent));
        known
    }

    fn each<T>(&self, read: impl Fn(&Router) -> T) -> Vec<T> {
        self.known().values().map(read).collect()
    }

    pub(crate) fn notices(&self) -> watch::Receiver<Notices> {
        self.0.notices.subscribe()
    }

    fn announce(&self, change: impl FnOnce(&mut Notices)) {
        self.0.notices.send_if_modified(|notices| {
            let before = notices.clone();
            change(notices);
            *notices != before
        });
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.each(|it| it.request.address.clone())
    }

    pub(crate) fn statuses(&self) -> Vec<RouterStatus> {
        self.each(|it| RouterStatus {
            address: it.request.address.clone(),
            sessions: it.request.sessions.clone(),
            setup: it.request.setup.clone(),
            hold_ms: (it.request.sessions.on_primary_port())
                .saturating_sub(it.request.sessions.resting)
                .saturating_mul(SESSION_COST_MS)
                / *CORES,
        })
    }

    /// Asks each router for its sessions.
    pub(crate) async fn sessions(&self) -> Vec<RouterSessions> {
        let routers = self.clone();
        // The request must end even if the caller leaves.
        let task = tokio::spawn(async move {
            let _turn = routers.0.listing.lock().await;
            let number = clock::now().0.as_micros() as u64;
            let list = |it: &Router| {
                it.request
                    .list
                    .clone()
                    .filter(|(of, _)| *of == number)
                    .map(|(_, list)| list)
            };
            routers.announce(|it| it.listing = Some(number));
            let _ = timeout(LISTING_TIMEOUT, async {
                while routers
                    .each(|it| it.request.v >= 2 && list(it).is_none())
                    .contains(&true)
                {
                    sleep(STEP_INTERVAL).await;
                }
            })
            .await;
            let lists = routers.each(|it| RouterSessions {
                address: it.request.address.clone(),
                sessions: list(it),
            });
            routers.announce(|it| it.listing = None);
            lists
        });
        task.await.unwrap_or_default()
    }

    /// Makes each router open a new connection to this member, and waits until [`Self::problems`] has the results.
    pub(crate) async fn test_connections(&self) {
        let routers = self.clone();
        // The request must end even if the caller leaves.
        let task = tokio::spawn(async move {
            let number = clock::now().0.as_micros() as u64;
            let is_pending = |it: &Router| it.request.tried.is_some_and(|tried| tried < number);
            routers.announce(|it| it.trial = it.trial.max(Some(number)));
            let _ = timeout(TRIAL_TIMEOUT, async {
                while routers.each(is_pending).contains(&true) {
                    sleep(STEP_INTERVAL).await;
                }
            })
            .await;
            routers.announce(|it| it.trial = it.trial.filter(|later| *later > number));
        });
        let _ = task.await;
    }

    /// Returns whether the transactions of the routers' clients commit on the primary, which may be another member. Routers report the
    /// last 5 s, and are forgotten soon after their last request. A router that cannot reach the primary says nothing about it.
    pub(crate) fn writes(&self) -> Evidence {
        let reports = self.each(|it| it.request.writes.clone());
        match reports.contains(&Evidence::Confirmed) {
            true => Evidence::Confirmed,
            false => reports.into_iter().fold(Evidence::Unknown, Evidence::or),
        }
    }

    /// Returns whether a router reports that it cannot use this member.
    pub(crate) fn has_obstacle(&self) -> bool {
        self.each(|it| it.request.problem.is_some()).contains(&true)
    }

    /// Waits until a router's clients can no longer write or log in, or can again. It serves one caller.
    pub(crate) async fn outages_changed(&self) {
        self.0.outages.notified().await;
    }

    pub(crate) fn problems(
        &self,
        status: &StatusSnapshot,
        survey: Option<&Survey>,
    ) -> Vec<Problem> {
        // All agents report it alike, because the router may not reach the leader's.
        let stopped = self.each(|Router { request, .. }| {
            let text = format!("{} (router {})", outage(request)?, request.address);
            let problem = Problem::new(ProblemKind::RouterNoWrites, &status.scope, text);
            Some(problem.about(&request.address))
        });
        let stopped = stopped.into_iter().flatten();
        stopped.chain(self.obstacles(status, survey)).collect()
    }

    /// Returns why routers cannot use this member. A server that does not run has a problem of its own.
    fn obstacles(&self, status: &StatusSnapshot, survey: Option<&Survey>) -> Vec<Problem> {
        if status.state != State::Running {
            return Vec::new();
        }
        let name = &status.name;
        let problem = |Router { request, .. }: &Router| {
            let (address, reason) = (&request.address, request.problem.as_ref()?);
            let text = format!("the router at {address} cannot use {name}: {reason}");
            let mut problem = Problem::new(ProblemKind::RouterCannotUse, name, text);
            if status.lease_until.is_some() {
                problem.severity = Severity::Critical;
            }
            Some(problem)
        };
        let refusal = |Router { request, .. }: &Router| {
            let remedy = request
                .refused_login
                .as_ref()
                .filter(|_| request.problem.is_none())?;
            let text = format!(
                "{name} has refused a client of the router at {}: {remedy}",
                request.address
            );
            Some(Problem::new(ProblemKind::RouterLoginRefused, name, text))
        };
        let logged_in = survey.map_or(&[][..], |it| &it.router_hosts);
        let lost = self
            .0
            .attendance
            .lock()
            .problem(&status.scope, name, logged_in, Instant::now());
        self.each(problem)
            .into_iter()
            .chain(self.each(refusal))
            .flatten()
            .chain(lost)
            .collect()
    }

    /// Starts the task that keeps `hba_ok` current while routers are known.
    pub(crate) fn watch_hba(&self, server: Server) {
        self.announce(|it| it.awaits_hba = true);
        let routers = self.clone();
        tokio::spawn(async move {
            let mut check = HbaCheck::default();
            loop {
                let requested = routers.0.requested.notified();
                if routers.known().is_empty() {
                    routers.announce(|it| it.awaits_hba = true);
                    requested.await;
                }
                let deadline = clock::within(HBA_TIMEOUT);
                let is_quoted = server.has_quoted_keyword(&mut check, deadline).await;
                routers.announce(|it| {
                    it.hba_ok = is_quoted.map_or(it.hba_ok, |is_quoted| !is_quoted);
                    it.hba_history = check.history.clone();
                    it.awaits_hba = false;
                });
                sleep(HBA_INTERVAL).await;
            }
        });
    }
}

/// The drain of a job whose stop is planned.
pub(crate) struct PlannedDrain {
    pub(crate) routers: Routers,
    pub(crate) timeout: Duration,
    pub(crate) journal: Arc<Journal>,
    pub(crate) member: MemberName,
}

/// Ends the hold of the routers when it is dropped: after PostgreSQL has exited, or when the stop is cancelled.
pub(crate) struct Hold<'a>(&'a PlannedDrain);

impl PlannedDrain {
    pub(crate) fn hold(&self) -> Hold<'_> {
        Hold(self)
    }
}

impl Hold<'_> {
    /// Returns when PostgreSQL may get the signal, at the latest after [`Drain::longest`].
    pub(crate) async fn drain(&self, lease: &watch::Receiver<Lease>) {
        let (plan, routers) = (self.0, &self.0.routers);
        let began = clock::now();
        // An agent that has just started does not know its routers yet. A failing lease needs its rest for the shutdown.
        let is_failing =
            |it: &Lease| matches!(it, Lease::Held { failing_since, .. } if failing_since.is_some());
        let returned = routers.0.started.0 + RETURN_TIMEOUT.min(plan.timeout);
        let _ = timeout_at(returned, lease.clone().wait_for(is_failing)).await;
        if routers.known().is_empty() {
            return;
        }
        let mut drain = Drain::new(began, plan.timeout);
        let mut held_since = began;
        loop {
            let requested = routers.0.requested.notified();
            let reports = routers.each(|it| DrainReport {
                seen: it.seen,
                oldest: Duration::from_millis(it.request.oldest_ms),
                drained: it.request.drained,
                holding: it
                    .request
                    .holding
                    .map(|(round, ms)| (round, Duration::from_millis(ms))),
            });
            if drain.notice().phase == DrainPhase::Wait {
                held_since = clock::now();
            }
            drain.step(clock::now(), *lease.borrow(), &reports);
            routers.announce(|it| it.drain = Some(drain.notice()));
            if drain.notice().phase == DrainPhase::Stop {
                break;
            }
            let _ = timeout(STEP_INTERVAL, requested).await;
        }
        let is_drained = |it: &Router| it.request.drained == Some(drain.notice().round);
        let busy = routers.each(|it| if is_drained(it) { 0 } else { it.request.busy });
        let text = format!(
            "the drain took {:.3} s (routers: {}, sessions that are still busy: {})",
            clock::now().since(began).as_secs_f64(),
            busy.len(),
            busy.iter().copied().fold(0, u64::saturating_add),
        );
        tracing::info!("{text}");
        let held = clock::now()
            .since(held_since)
            .try_into()
            .unwrap_or_default();
        plan.journal
            .keep_event(&plan.member, text, Some(JournalEvent::Drained { held }));
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.0.routers.announce(|it| it.drain = None);
    }
}
