//! Keeps the watchdog device in step with the lease, independently of the passes.

use std::time::Duration;

use primacy_config::WatchdogMode;

use crate::decision::Job;
use crate::lease::deadlines::Countdown;
use crate::lease::state::Lease;
use crate::machine::{Action, Machine, StepOutcome};
use crate::time::Moment;
use crate::watchdog;

impl Machine {
    /// Pings the device only when the lease was extended. Closes it when the server cannot accept writes, in pause, or if the mode is off.
    /// In all other cases, the countdown deliberately continues.
    pub(crate) fn keep_watchdog(&mut self, now: Moment, actions: &mut Vec<Action>) {
        if !self.memory.watchdog.active {
            return;
        }
        if self.global.pause
            || self.local.watchdog.mode == WatchdogMode::Off
            || self.accepts_no_commits(now)
        {
            self.memory.watchdog.active = false;
            self.forget_countdown();
            actions.push(Action::DisableWatchdog);
            return;
        }
        let Lease::Held { until, .. } = self.lease else {
            return;
        };
        if self.heartbeat.watched_until != Some(until) {
            let timeout = self.begin_countdown(until, now);
            actions.push(Action::PingWatchdog { timeout, until });
        }
    }

    pub(crate) fn watchdog_activated(&mut self, outcome: &StepOutcome, now: Moment) {
        let active = *outcome == StepOutcome::Done;
        self.memory.watchdog.active = active;
        self.memory.watchdog.failed_at = (!active).then_some(now);
        self.forget_countdown();
        if active && let Lease::Held { until, .. } = self.lease {
            self.begin_countdown(until, now);
        }
    }

    /// Records that the device begins to count for a lease that ends at `until`. Returns its timeout.
    fn begin_countdown(&mut self, until: Moment, now: Moment) -> Duration {
        // After a late response, the remaining lease may be shorter than the device's timeout.
        let left = until.since(now).min(self.watchdog_limit());
        let timeout = watchdog::timeout(&self.local.watchdog, &self.global)
            .map_or(left, |timeout| timeout.min(left));
        let needed = self.renewal_interval() + self.within_short_lease(self.global.retry_timeout);
        self.memory.watchdog.countdown = Some(Countdown::new(&self.global, now, timeout, needed));
        self.heartbeat.watched_until = Some(until);
        timeout
    }

    fn forget_countdown(&mut self) {
        self.memory.watchdog.countdown = None;
        self.heartbeat.watched_until = None;
    }

    /// The mode is `required`, and the device cannot be used.
    pub fn watchdog_failed(&self, now: Moment) -> bool {
        self.local.watchdog.mode == WatchdogMode::Required
            && !self.memory.watchdog.active
            && watchdog::problem_of(
                &self.local.watchdog,
                &self.global,
                self.server.watchdog_usable,
                self.memory.watchdog.failed_at,
                now,
            )
            .is_some()
    }

    /// Returns whether the server is currently unable to acknowledge commits.
    fn accepts_no_commits(&self, now: Moment) -> bool {
        let stopping = self
            .job
            .as_ref()
            .is_some_and(|job| matches!(job.job, Job::Stop { .. }) && job.no_backends);
        let recovering = self
            .server
            .wal
            .as_ref()
            .is_some_and(|wal| !wal.is_primary())
            && !self.may_accept_writes()
            && !self.lease.is_held(now);
        stopping || recovering || !self.server.process.is_alive()
    }
}
