//! The data path: one read and one write for each request and each response. A timer runs only while a session is held or changed.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::time::Sleep;

use super::link::Link;
use super::pipe::READ_BYTES;
use super::registry::Phase;
use super::{Session, TERMINATE};
use crate::routes::Order;

/// The time for which a changed session must be idle before it is probed, so that a probe rarely delays a request.
const PROBE_DELAY: Duration = Duration::from_millis(20);
/// Minimum time between two such probes of a session.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Why the relay has returned.
pub(super) enum Stop {
    NewOrder,
    /// The router has work to do in the session.
    Boundary,
    ClientLeft,
    ServerEnded,
    LostStatement,
    HoldTimeout,
    Cancel,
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
        let mut timer = None;
        poll_fn(|cx| {
            if new_order.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Stop::NewOrder);
            }
            let now = Instant::now();
            let stop = self.forward(cx, link, order, is_holding, wants_boundary, now);
            let phase = self.publish(now);
            if let Some(stop) = stop {
                return Poll::Ready(stop);
            }
            if phase == Phase::Held && cancel.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Stop::Cancel);
            }
            match phase {
                Phase::Held => {
                    poll_timer(cx, &mut timer, self.hold_deadline(now)).map(|()| Stop::HoldTimeout)
                }
                Phase::Idle if !is_holding && let Some(earliest) = self.earliest_probe() => {
                    poll_timer(cx, &mut timer, earliest.max(self.idle_since + PROBE_DELAY))
                        .map(|()| Stop::Boundary)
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
        order: Order,
        is_holding: bool,
        wants_boundary: bool,
        now: Instant,
    ) -> Option<Stop> {
        loop {
            let tracker = &mut self.tracker;
            let has_responded =
                self.responses
                    .pump(cx, &mut link.socket, &mut self.client, true, |bytes, _| {
                        tracker.responses(bytes)
                    });
            if has_responded {
                link.server.note_contact();
            }
            if self.responses.outgoing.has_failed {
                return Some(Stop::ClientLeft);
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
            if self.is_at_boundary()
                && (wants_boundary || has_responded && !is_holding && self.has_urgent_work(now))
            {
                return Some(Stop::Boundary);
            }
            let tracker = &mut self.tracker;
            let may_read = !tracker.exchange.is_blocked || self.requests.kept.len() < READ_BYTES;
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
            if tracker.exchange.uses_lost_statement {
                return Some(Stop::LostStatement);
            }
            if !has_requested && !has_responded {
                let has_last_request =
                    tracker.exchange.is_blocked && self.requests.kept.ends_with(TERMINATE);
                return (self.requests.has_ended
                    && self.requests.outgoing.is_empty()
                    && !has_last_request)
                    .then_some(Stop::ClientLeft);
            }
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
        !state.is_pinned()
            && (self.routines_version != Some(self.database.version())
                || self.database.is_due(self.router.sessions.millis(now))
                // Only a probe finds out which statements `DEALLOCATE` has removed.
                || state.statements.is_half_full() && self.earliest_probe().is_some_and(|earliest| earliest <= now))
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

    fn publish(&mut self, now: Instant) -> Phase {
        let exchange = &self.tracker.exchange;
        let phase = match self.is_at_boundary() {
            _ if exchange.is_opaque => Phase::Opaque,
            true if exchange.is_blocked => Phase::Held,
            true => Phase::Idle,
            false => Phase::Busy,
        };
        if phase != self.entry.phase() || exchange.transactions != self.transactions {
            self.transactions = exchange.transactions;
            self.idle_since = now;
            self.entry
                .busy_since
                .store(self.router.sessions.millis(now), Relaxed);
            self.entry.set_phase(phase);
        }
        if matches!(phase, Phase::Busy | Phase::Opaque) || self.requests.kept.is_empty() {
            self.end_hold(now);
        }
        let obstacle = self.tracker.exchange.state.known_obstacle();
        if obstacle != self.obstacle {
            self.obstacle = obstacle;
            *self.entry.obstacle.lock() = obstacle;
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
