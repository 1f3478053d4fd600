//! Renews the lease on a timer of its own, so that no pass can delay it, and sets the deadline of the fence.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{DataDirectory, JournalKind, Process, Readiness};

use super::deadlines::{Deadlines, KILL_MARGIN};
use super::state::Lease;
use crate::bootstrap::state::BootstrapPhase;
use crate::decision::{DemotionMode, Job, LogLevel, Reason, Step};
use crate::leader::state::Demotion;
use crate::machine::{Action, FenceOrder, Machine, Pass, RENEWAL_RETRY, RenewalResult};
use crate::rules::Rule;
use crate::time::Moment;

/// The name of the step in the journal.
const KILL: &str = "kill PostgreSQL";

impl Machine {
    /// Renews the lease on schedule, and kills the server shortly before the lease expires. Killing too early is safer than acknowledging a
    /// commit too late.
    pub(crate) fn keep_lease(&mut self, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        self.follow_short_lease(now);
        self.ask_for_promises(now, wall, actions);
        let Lease::Held {
            until,
            failing_since,
        } = self.lease
        else {
            self.cancel_unentitled_start(actions);
            return;
        };
        if now + KILL_MARGIN >= until {
            self.lease = Lease::None;
            self.leave_failsafe();
            self.passes.rerun_requested = true;
            if self.must_stop_on_lease_loss() {
                let reason = Reason {
                    rule: Rule::LeaseExpired,
                    text: format!(
                        "the leader lease expires in {:.1} s and could not be renewed",
                        until.since(now).as_secs_f64()
                    ),
                };
                let outcome = "the leader lock could not be renewed in time: killed PostgreSQL";
                self.journal_forced(KILL, outcome, reason, wall, actions);
                actions.push(Action::KillNow);
                self.begin_demotion(DemotionMode::Offline);
            }
            self.cancel_unentitled_start(actions);
            return;
        }
        if failing_since.is_some()
            && let Some(deadlines) = self.deadlines()
            && self.passes.observing_since < deadlines.demote
        {
            self.passes.next = self.passes.next.min(deadlines.demote);
        }
        if !self.heartbeat.renewing && now >= self.heartbeat.next_renewal {
            self.heartbeat.renewing = true;
            self.choose_lease(now);
            self.heartbeat.next_renewal = now + self.renewal_interval();
            let deadline = (now + self.renewal_timeout()).min(until - KILL_MARGIN);
            actions.push(Action::Renew {
                adopting: false,
                sent: now,
                deadline,
            });
        }
    }

    /// Returns the deadlines of this leader, in case the store confirms nothing from now on.
    pub(crate) fn deadlines(&self) -> Option<Deadlines> {
        let Lease::Held {
            until,
            failing_since,
        } = self.lease
        else {
            return None;
        };
        let heartbeat = &self.heartbeat;
        let renewal = failing_since.unwrap_or(match heartbeat.renewing {
            true => heartbeat.next_renewal - self.renewal_interval(),
            false => heartbeat.next_renewal,
        });
        let device = self.memory.watchdog.countdown;
        Some(Deadlines::new(&self.global, until, renewal, device))
    }

    /// Returns how long a pass may wait for the store.
    pub(crate) fn store_deadline(&self, now: Moment) -> Moment {
        let timeout = self.global.retry_timeout;
        let deadline = self.deadlines().map(|it| it.of_request(now, timeout));
        deadline.map_or(now + timeout, |it| it.max(now + RENEWAL_RETRY))
    }

    /// Returns the maximum time for one renewal. Failsafe promises are requested after it.
    pub(crate) fn renewal_timeout(&self) -> Duration {
        let timeout = self.within_short_lease(self.global.retry_timeout);
        let deadlines = self.deadlines().filter(|_| self.may_ask_for_promises());
        deadlines.map_or(timeout, |it| it.renewal_timeout(timeout))
    }

    /// Returns the end of a lease whose grant or renewal was sent at this time.
    pub(crate) fn lease_end(&self, sent: Moment) -> Moment {
        sent + self.heartbeat.requested_ttl.min(self.global.lease_time())
    }

    /// Applies the store's limit to the present timings, and moves all deadlines forward that these no longer permit.
    pub(crate) fn limit_lease(
        &mut self,
        limit: Option<Duration>,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        if let Some(warning) = self.global.limit_lease(limit) {
            actions.push(Action::Log(LogLevel::Warning, warning.to_string()));
        }
        // Any request from now on may shorten the lease in the store, even if its response is lost.
        let end = now + self.global.lease_time();
        if let Lease::Held { until, .. } = &mut self.lease {
            *until = end.min(*until);
        }
        let next = now + self.global.loop_wait;
        self.heartbeat.next_renewal = self.heartbeat.next_renewal.min(next);
        // Passes renew the member key.
        self.passes.next_regular = self.passes.next_regular.min(next);
        self.passes.next = self.passes.next.min(next);
    }

    pub(crate) fn renewed(
        &mut self,
        sent: Moment,
        result: RenewalResult,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        self.heartbeat.renewing = false;
        let adopting = self.pass == Pass::Acting(Step::AdoptLease);
        if adopting {
            self.pass = Pass::Idle;
            self.passes.rerun_requested = true;
        }
        match result {
            RenewalResult::Renewed => {
                if adopting {
                    self.memory.sync.write_outcome_unknown = true;
                }
                // A late response does not restore a lease that was released or has expired.
                if adopting || self.lease != Lease::None {
                    if self.failsafe_holds(now) {
                        self.heartbeat.regained_at = Some(now);
                        self.passes.rerun_requested = true;
                    }
                    self.leave_failsafe();
                    self.lease = Lease::Held {
                        until: self.lease_end(sent),
                        failing_since: None,
                    };
                    self.confirm_lease(actions);
                    self.heartbeat.next_renewal = sent + self.renewal_interval();
                }
            }
            RenewalResult::Expired if self.survives_expiry(now) => {}
            RenewalResult::Expired => {
                self.lease = Lease::None;
                self.leave_failsafe();
                self.passes.rerun_requested = true;
                actions.push(Action::Log(
                    LogLevel::Error,
                    "failed to update leader lock".into(),
                ));
                if self.must_stop_on_lease_loss() {
                    // Another member may lead from now on.
                    let reason = Reason {
                        rule: Rule::LeaseLost,
                        text: "the leader key has expired, or another member holds it".into(),
                    };
                    let outcome = "the leader lock is lost: killed PostgreSQL";
                    self.journal_forced(KILL, outcome, reason, wall, actions);
                    actions.push(Action::KillNow);
                    self.begin_demotion(DemotionMode::ImmediateNoLock);
                }
            }
            RenewalResult::Failed(_) if self.failsafe_holds(now) => {
                // The first failures were already logged. The next regular renewal is early enough, because the promises are renewed meanwhile.
                self.forget_expiry();
            }
            RenewalResult::Failed(reason) => {
                let text = format!("the leader lock could not be renewed: {reason}");
                self.record(JournalKind::Event, text.clone(), now, wall, actions);
                actions.push(Action::Log(LogLevel::Warning, text));
                if adopting {
                    self.retry_later(now);
                }
                self.heartbeat.next_renewal = now + RENEWAL_RETRY;
                if let Lease::Held { failing_since, .. } = &mut self.lease {
                    let since = *failing_since.get_or_insert(sent);
                    self.passes.rerun_requested |= now.since(since) >= self.global.retry_timeout;
                }
            }
        }
    }

    /// Sets the fence to the lease's deadline. After the lease is lost, the last deadline stays until the server is known to accept no
    /// writes. An agent that cannot stop the server must not disarm the fence.
    pub(crate) fn set_fence(&mut self, now: Moment, actions: &mut Vec<Action>) {
        let wanted = match self.lease {
            // A pause that the store has not confirmed may be stale, so it does not cancel the previous agent's deadline.
            _ if self.global.pause && !self.is_being_promoted() => (self.memory.store_seen
                || self.heartbeat.fence.is_some())
            .then_some(FenceOrder::Disarm),
            // The fence stays armed while a primary starts, so that the server is covered even if the agent dies.
            _ if !self.server.process.is_alive() && !self.restarts_primary() => {
                self.heartbeat.fence.map(|_| FenceOrder::Disarm)
            }
            Lease::Held { until, .. } => Some(FenceOrder::Until(until)),
            Lease::None if self.is_primary_without_fence() => {
                Some(FenceOrder::AtMost(now + self.global.shortest_lease()))
            }
            Lease::None if self.may_accept_writes() => self.heartbeat.fence,
            Lease::None => self.heartbeat.fence.map(|_| FenceOrder::Disarm),
        };
        if let Some(order) = wanted.filter(|_| wanted != self.heartbeat.fence) {
            self.heartbeat.fence = wanted;
            actions.push(Action::SetFence(order));
        }
    }

    /// Returns whether a primary runs without a fence deadline from this agent. A previous agent may have left it, or an operator may have
    /// promoted it. If this agent froze before it got the lease or stopped the server, nothing would stop it. A server that is being
    /// bootstrapped needs no lock.
    fn is_primary_without_fence(&self) -> bool {
        let is_armed = matches!(
            self.heartbeat.fence,
            Some(FenceOrder::Until(_) | FenceOrder::AtMost(_))
        );
        let first = self.memory.bootstrapping.is_some()
            || self.server.unfinished_bootstrap
            || matches!(
                self.job.as_ref().map(|job| &job.job),
                Some(Job::Bootstrap | Job::PostBootstrap)
            );
        // An unresponsive server counts as a primary unless its files show otherwise.
        let primary = match &self.server.wal {
            Some(wal) => wal.is_primary() || self.server.promoting,
            None => {
                !self.server.recovery_signal
                    && self.server.data_directory == DataDirectory::Valid
                    && matches!(self.server.process, Process::Running(_))
            }
        };
        primary && !is_armed && !first
    }

    /// Returns true unless the server is known to be read-only. An unresponsive server may be a primary, or complete a promotion
    /// when it continues. A standby that reports that it is starting is read-only.
    pub(crate) fn may_accept_writes(&self) -> bool {
        let starting_standby =
            self.server.recovery_signal && self.server.readiness == Readiness::Rejecting;
        let is_unknown = self.server.wal.is_none()
            && self.server.data_directory == DataDirectory::Valid
            && !starting_standby;
        self.server.process.is_alive()
            && (is_unknown
                || self.memory.role.accepts_writes()
                || self.server.wal.as_ref().is_some_and(|wal| wal.is_primary())
                || self.is_being_promoted())
    }

    /// Returns whether a promotion is requested, or about to be, and has not completed.
    fn is_being_promoted(&self) -> bool {
        self.memory
            .is_being_promoted(&self.server, self.job.as_ref())
    }

    /// In pause, a primary keeps running without the lock. A promotion must still stop: it may take minutes, and another member may lead by
    /// then.
    fn must_stop_on_lease_loss(&self) -> bool {
        self.may_accept_writes() && (!self.global.pause || self.is_being_promoted())
    }

    /// Returns whether the current job starts or restarts the server as a primary.
    pub(crate) fn restarts_primary(&self) -> bool {
        matches!(
            self.job.as_ref().map(|job| &job.job),
            Some(Job::StartPrimary { .. } | Job::Restart { upstream: None, .. })
        )
    }

    /// A server may be started as a primary only under the lease, or in pause.
    pub(crate) fn may_start_primary(&self, now: Moment) -> bool {
        self.global.pause || self.lease.is_held(now)
    }

    /// Cancels the start of a primary after the lease is lost. There may be no process to kill yet. A postmaster that is spawned anyway is
    /// killed when the job reports it.
    fn cancel_unentitled_start(&mut self, actions: &mut Vec<Action>) {
        if self.global.pause || !self.restarts_primary() {
            return;
        }
        let Some(job) = self.job.as_mut().filter(|job| !job.cancelling) else {
            return;
        };
        job.cancelling = true;
        actions.push(Action::Log(
            LogLevel::Error,
            "the leader lock is lost while PostgreSQL is being started as a primary".into(),
        ));
        actions.push(Action::CancelJob);
        if self.server.process.is_alive() {
            actions.push(Action::KillNow);
        }
        self.begin_demotion(DemotionMode::Offline);
    }

    pub(crate) fn begin_demotion(&mut self, mode: DemotionMode) {
        if self.memory.bootstrapping.is_some() {
            // Abandon this bootstrap, because another member may create the cluster meanwhile.
            self.memory.bootstrapping = Some(BootstrapPhase::Failed);
        }
        self.memory.demotion = Some(Demotion {
            mode,
            stopped: false,
            final_wal: None,
            released_at: None,
        });
        let catch_up = self
            .memory
            .catch_up
            .as_ref()
            .filter(|_| mode == DemotionMode::Graceful);
        let is_resumed = mode == DemotionMode::Graceful && !self.memory.joined;
        let resumed = self.memory.handover.take().filter(|_| is_resumed);
        self.memory.handover = catch_up.and_then(crate::CatchUp::handover).or(resumed);
        self.memory.divergence.demoted();
    }
}
