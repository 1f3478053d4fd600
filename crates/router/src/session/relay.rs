//! The data path: one read and one write for each request and each response. A timer runs only while a session is held or changed.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::time::Sleep;

use super::link::Link;
use super::obstacle::Obstacle;
use super::pipe::READ_BYTES;
use super::registry::Phase;
use super::releasing::Visit;
use super::tracker::{Errand, Objection};
use super::transaction::Course;
use super::{Session, TERMINATE};
use crate::routes::{Order, Port};
use crate::wire::{self, request};

/// The time for which a changed session must be idle before it is probed, so that a probe rarely delays a request.
const PROBE_DELAY: Duration = Duration::from_millis(20);
/// Minimum time between two such probes of a session.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of transactions without a change after which a session is probed although it is never idle.
const PROBE_TRANSACTIONS: u32 = 8;
/// Maximum time for which a drain waits for the request that asks for the id of an inserted row.
const ID_TIMEOUT: Duration = Duration::from_millis(250);

/// Why the relay has returned.
pub(super) enum Stop {
    NewOrder,
    /// The router has work to do in the session.
    Boundary,
    ClientLeft,
    ServerEnded,
    Errand(Errand),
    Objection(Objection),
    /// The held request may pass the drain.
    Pass,
    /// A sweep has a request for the idle session.
    Visit(Visit),
    /// The reader is in a transaction on the primary, and writers need its connection or its locks.
    Evicted,
    /// The transaction has stayed open on a replica that lags.
    Outdated,
    HoldTimeout,
    Cancel,
}

/// What an order means for the relay at the moment.
#[derive(Clone, Copy)]
struct Duty {
    order: Order,
    is_holding: bool,
    wants_boundary: bool,
    /// The client may still ask for the id of its last row, which only this backend knows.
    allows_id: bool,
}

impl Session {
    /// Relays under `order`. `is_settled` says that the session has done what the order demands at a boundary.
    pub(super) async fn relay(&mut self, link: &mut Link, order: Order, is_settled: bool) -> Stop {
        let is_holding = !(order == Order::Relay && self.knows_routines()
            || matches!(order, Order::Leave { .. }) && is_settled);
        let wants_boundary = is_holding && !is_settled && order != Order::Hold;
        let mut orders = link.orders.clone();
        let mut new_order = pin!(orders.changed());
        let entry = self.entry.clone();
        let mut cancel = pin!(entry.cancel.notified());
        let mut pass = pin!(entry.pass.notified());
        let mut visited = pin!(entry.visited.notified());
        let mut evicted = pin!(entry.evicted.notified());
        let mut timer = None;
        poll_fn(|cx| {
            if new_order.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Stop::NewOrder);
            }
            let now = Instant::now();
            let id_deadline = self.ordered_at + ID_TIMEOUT;
            let allows_id =
                wants_boundary && matches!(order, Order::Drain { .. }) && now < id_deadline;
            let stop = self.forward(
                cx,
                link,
                Duty {
                    order,
                    is_holding,
                    wants_boundary,
                    allows_id,
                },
                now,
            );
            let phase = self.publish(link, now);
            if let Some(stop) = stop {
                return Poll::Ready(stop);
            }
            if phase == Phase::Held && cancel.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Stop::Cancel);
            }
            if phase == Phase::Held
                && (pass.as_mut().poll(cx).is_ready() || entry.may_pass.load(Acquire))
            {
                return Poll::Ready(Stop::Pass);
            }
            while self.port == Port::Read && evicted.as_mut().poll(cx).is_ready() {
                // The transaction that was meant may just have ended.
                if self.router.sessions.may_evict(&entry) {
                    return Poll::Ready(Stop::Evicted);
                }
                evicted.set(entry.evicted.notified());
            }
            while phase == Phase::Idle && !is_holding && visited.as_mut().poll(cx).is_ready() {
                if let Some(visit) = entry.visit.lock().take() {
                    return Poll::Ready(Stop::Visit(visit));
                }
                visited.set(entry.visited.notified());
            }
            match phase {
                Phase::Idle | Phase::Held if allows_id => {
                    poll_timer(cx, &mut timer, id_deadline).map(|()| Stop::Boundary)
                }
                Phase::Held => {
                    poll_timer(cx, &mut timer, self.hold_deadline(now)).map(|()| Stop::HoldTimeout)
                }
                Phase::Idle if !is_holding && let Some(earliest) = self.earliest_probe() => {
                    poll_timer(cx, &mut timer, earliest.max(self.idle_since + PROBE_DELAY))
                        .map(|()| Stop::Boundary)
                }
                Phase::InTransaction
                    if order == (Order::Leave { lags: true })
                        && let Some(deadline) = self.lag_deadline(now) =>
                {
                    match deadline <= now {
                        true => Poll::Ready(Stop::Outdated),
                        false => poll_timer(cx, &mut timer, deadline).map(|()| Stop::Outdated),
                    }
                }
                _ => Poll::Pending,
            }
        })
        .await
    }

    /// Forwards in both directions until neither can continue.
    fn forward(
        &mut self,
        cx: &mut Context<'_>,
        link: &mut Link,
        duty: Duty,
        now: Instant,
    ) -> Option<Stop> {
        let Duty {
            order,
            is_holding,
            wants_boundary,
            allows_id,
        } = duty;
        self.tracker.exchange.policy.identifies_commits =
            self.router.config.commit_outcome && link.server.proves_outcomes();
        loop {
            let tracker = &mut self.tracker;
            let has_responded =
                self.responses
                    .pump(cx, &mut link.socket, &mut self.client, true, |bytes, _| {
                        tracker.responses(bytes)
                    });
            if has_responded {
                link.server.note_contact();
                self.report_writes(link);
            }
            if self.responses.outgoing.has_failed {
                return Some(Stop::ClientLeft);
            }
            if let Some(objection) = self.tracker.exchange.objection.take() {
                return Some(Stop::Objection(objection));
            }
            // Responses that have already arrived are valid, even from a server that is gone.
            if self.responses.has_ended || order == Order::Gone && !has_responded {
                return Some(Stop::ServerEnded);
            }
            if order == Order::Gone {
                continue;
            }
            if link.orders.has_changed().unwrap_or(false) {
                return Some(Stop::NewOrder);
            }
            let exchange = &mut self.tracker.exchange;
            let is_excused =
                self.pass == Some(exchange.transactions) || allows_id && exchange.state.awaits_id;
            exchange.may_begin_one = is_excused;
            if self.is_at_boundary()
                && (wants_boundary && !is_excused
                    || has_responded && !is_holding && self.has_urgent_work(now))
            {
                return Some(Stop::Boundary);
            }
            let tracker = &mut self.tracker;
            let is_stopped = tracker.exchange.is_blocked || tracker.exchange.errand.is_some();
            debug_assert!(
                *link.orders.borrow() != Order::Gone || link.orders.has_changed().unwrap_or(true),
                "a write to a server that is gone"
            );
            let may_read = !is_stopped || self.requests.kept.len() < READ_BYTES;
            let has_requested = self.requests.pump(
                cx,
                &mut self.client,
                &mut link.socket,
                may_read,
                |bytes, has_ended| match has_ended && !bytes.ends_with(TERMINATE) {
                    true => 0,
                    false => tracker.requests(bytes, is_holding),
                },
            );
            if tracker.exchange.errand.is_some() {
                if tracker.is_answered() && self.requests.outgoing.is_empty() {
                    return tracker.exchange.errand.take().map(Stop::Errand);
                }
                // Within a batch, the server keeps its responses until it is asked for them.
                if tracker.exchange.take_unflushed() {
                    wire::put(self.requests.outgoing.queue(), request::FLUSH, &[]);
                    continue;
                }
            }
            if !has_requested && !has_responded {
                let has_last_request = is_stopped && self.requests.kept.ends_with(TERMINATE);
                return (self.requests.has_ended
                    && self.requests.outgoing.is_empty()
                    && !has_last_request)
                    .then_some(Stop::ClientLeft);
            }
        }
    }

    fn report_writes(&mut self, link: &Link) {
        let (writing, writes) = (&mut self.tracker.exchange.writing, &link.server.writes);
        if self.port != Port::Primary {
            return;
        }
        if std::mem::take(&mut writing.has_committed) {
            writes.note_commit();
        }
        if let Some(error) = writing.error.take() {
            writes.note_error(*error, &self.identity.database);
        }
        // A standby leader accepts no commits.
        if std::mem::take(&mut writing.may_have_committed)
            && self.tracker.exchange.state.is_active
            && link.server.timeline() > 0
        {
            self.mark_commit(&link.server);
        }
    }

    fn is_at_boundary(&self) -> bool {
        self.tracker.is_at_boundary()
            && self.requests.outgoing.is_empty()
            && !self.tracker.exchange.has_terminated
    }

    /// Returns whether there is work that cannot wait until the session is idle.
    fn has_urgent_work(&self, now: Instant) -> bool {
        let state = &self.tracker.exchange.state;
        let needs_routines = self.routines_version != Some(self.entry.database.version())
            || self.entry.database.comparisons() >= self.words_expire_at
            || self.entry.database.is_due(self.router.sessions.millis(now));
        // Only a probe finds out which statements `DEALLOCATE` has removed.
        let needs_probe =
            state.statements.is_half_full() || state.unchanging_transactions >= PROBE_TRANSACTIONS;
        let may_probe = || {
            self.earliest_probe()
                .is_some_and(|earliest| earliest <= now)
        };
        !state.is_pinned() && (needs_routines || needs_probe && may_probe())
    }

    /// Returns when the session may be probed, if its state is not known.
    pub(super) fn earliest_probe(&self) -> Option<Instant> {
        let state = &self.tracker.exchange.state;
        // A probe that lacks a privilege would fail again, and fill the server's log.
        let has_failed = self.failed_probe == Some(self.transactions);
        (state.is_changed && !state.is_pinned() && !has_failed).then(|| {
            self.probed
                .map_or(self.idle_since, |probed| probed + PROBE_INTERVAL)
        })
    }

    pub(super) fn publish(&mut self, link: &Link, now: Instant) -> Phase {
        let exchange = &self.tracker.exchange;
        let phase = match self.is_at_boundary() {
            _ if exchange.is_opaque => Phase::Opaque,
            true if exchange.is_blocked => Phase::Held,
            true => Phase::Idle,
            false if exchange.has_open_request() => Phase::Busy,
            false => Phase::InTransaction,
        };
        let is_open = |phase| matches!(phase, Phase::Busy | Phase::InTransaction | Phase::Opaque);
        let (before, is_next) = (
            self.entry.phase(),
            exchange.transactions != self.transactions,
        );
        if phase != before || is_next {
            self.transactions = exchange.transactions;
            // `now` may precede the last response, and a sweep relies on a time after it.
            self.idle_since = if is_open(phase) { now } else { Instant::now() };
            let micros = self.router.sessions.micros(now);
            if is_next || !is_open(before) {
                self.entry.busy_since.store(micros / 1000, Relaxed);
            }
            self.entry.phase_since.store(micros, Relaxed);
            self.entry.set_phase(phase);
        }
        self.entry.ignores_cancels.store(
            matches!(exchange.course, Course::Lost(_) | Course::Committed),
            Relaxed,
        );
        let state = &exchange.state;
        // A client with an open request learns of a lost transaction at once. An idle one may be working on another connection.
        let transaction_lock = (state.transaction_lock)
            .filter(|_| phase == Phase::InTransaction && self.requests.kept.is_empty());
        let obstacle = state.known_obstacle().or(transaction_lock);
        if obstacle != self.obstacle {
            self.obstacle = obstacle;
            *self.entry.obstacle.lock() = obstacle.map(|it| (it, state.explain(it)));
        }
        // A replica grants only table locks that exclude no other session, such as those of pg_dump.
        let is_exclusive = |it| it != Obstacle::TableLock || self.port == Port::Primary;
        let holds_lock = state.may_hold_lock() || transaction_lock.is_some_and(is_exclusive);
        if std::mem::replace(&mut self.holds_lock, holds_lock) != holds_lock {
            self.entry
                .program
                .set_holder(&self.entry.key, holds_lock.then_some(&link.server));
        }
        if is_open(phase) || self.requests.kept.is_empty() {
            self.end_hold(now);
        }
        phase
    }
}

fn poll_timer(
    cx: &mut Context<'_>,
    timer: &mut Option<Pin<Box<Sleep>>>,
    deadline: Instant,
) -> Poll<()> {
    let timer = timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline.into())));
    if timer.deadline() != deadline.into() {
        timer.as_mut().reset(deadline.into());
    }
    timer.as_mut().poll(cx)
}
