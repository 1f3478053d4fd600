//! The deadlines of a leader that gets no confirmation of its lease.
//!
//! The server must accept no writes when the lease expires, and must have stopped before a watchdog device resets the host. Until then,
//! the leader first waits for the store, then for failsafe promises, and then for a clean shutdown:
//!
//! ```text
//! renewal ── renewal_timeout ──> ask the members ─> demote ─> stop_waiting ─> kill or reset
//! ```
//!
//! A leader decides only between requests, so no request may outlast `stop_waiting`.

use std::time::Duration;

use primacy_config::{GlobalConfig, Watchdog};

use crate::machine::RENEWAL_RETRY;
use crate::time::Moment;

/// Time before lease expiry at which the agent kills a server that may still accept writes. SIGKILL takes milliseconds; the rest
/// covers scheduling delays.
pub(crate) const KILL_MARGIN: Duration = Duration::from_millis(500);
/// Maximum time for the responses to a request for failsafe promises: two attempts of two seconds.
pub(crate) const PROMISE_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the time for which a watchdog device may count under a lease of this duration.
pub(crate) fn device_timeout(config: &Watchdog, lease: Duration) -> Duration {
    match u64::try_from(config.safety_margin) {
        Ok(margin) => lease.saturating_sub(Duration::from_secs(margin)),
        Err(_) => Duration::from_secs(lease.as_secs() / 2),
    }
}

/// The countdown of a watchdog device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Countdown {
    /// When the device resets the host, unless it is pinged or closed.
    pub(crate) reset: Moment,
    /// The part of it that is reserved for a clean shutdown.
    shutdown: Duration,
}

impl Countdown {
    /// Begins a countdown. The shutdown gets what remains after `needed`, the time until one renewal has failed.
    pub(crate) fn new(
        global: &GlobalConfig,
        now: Moment,
        timeout: Duration,
        needed: Duration,
    ) -> Self {
        Countdown {
            reset: now + timeout,
            shutdown: timeout.saturating_sub(needed).min(global.retry_timeout),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadlines {
    /// When the first renewal without a confirmation was sent, or will be.
    renewal: Moment,
    /// When a leader whose renewals fail begins a clean shutdown, unless promises have extended its lease.
    pub(crate) demote: Moment,
    /// When the agent kills the server.
    pub(crate) kill: Moment,
    reset: Option<Moment>,
}

impl Deadlines {
    /// `until` is the end of the lease.
    pub(crate) fn new(
        global: &GlobalConfig,
        until: Moment,
        renewal: Moment,
        device: Option<Countdown>,
    ) -> Self {
        let (timeout, kill) = (global.retry_timeout, until - KILL_MARGIN);
        // The leader waits beyond `retry_timeout` while the lease has time for another attempt and a clean shutdown.
        let for_lease = (renewal + timeout).max(until - 2 * timeout).min(kill);
        let for_device = device.map(|it| it.reset - it.shutdown);
        Deadlines {
            renewal,
            demote: for_device.map_or(for_lease, |it| it.min(for_lease)),
            kill,
            reset: device.map(|it| it.reset),
        }
    }

    fn end(&self) -> Moment {
        self.reset.map_or(self.kill, |reset| reset.min(self.kill))
    }

    /// Returns the latest end of a request that is sent now. It leaves half of the shutdown's time.
    fn stop_waiting(&self, now: Moment) -> Moment {
        let from = now.max(self.demote);
        // A device that has not fired in time may ignore its timeout.
        let end = if self.end() > now {
            self.end()
        } else {
            self.kill
        };
        from + end.since(from) / 2
    }

    /// Returns the deadline of a request to the store that usually gets `timeout`.
    pub(crate) fn of_request(&self, now: Moment, timeout: Duration) -> Moment {
        // A reset is worse than a kill, so with a device the shutdown keeps all of its time.
        let due = self.reset.map(|_| self.demote.max(now + RENEWAL_RETRY));
        let wanted = due.map_or(now + timeout, |due| due.min(now + timeout));
        // A short lease has no time for a clean shutdown anyway.
        match self.demote < self.kill {
            true => wanted.min(self.stop_waiting(now)),
            false => now + timeout,
        }
    }

    /// Returns the deadline of a request for promises.
    pub(crate) fn of_promises(&self, now: Moment) -> Moment {
        (now + PROMISE_TIMEOUT).min(self.stop_waiting(now))
    }

    /// Returns the time after which a leader that may ask for promises gives a renewal up. It is up to a quarter less than `timeout`, if
    /// a watchdog device would otherwise shorten the time of the members.
    pub(crate) fn renewal_timeout(&self, timeout: Duration) -> Duration {
        if self.reset.is_none() {
            return timeout;
        }
        let latest = self.stop_waiting(self.renewal) - PROMISE_TIMEOUT;
        latest.since(self.renewal).clamp(timeout * 3 / 4, timeout)
    }
}

#[cfg(test)]
mod tests {
    use primacy_config::TimingLimits;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    const RENEWED: Moment = Moment(Duration::from_secs(1000));

    /// Returns the deadlines after a renewal at `RENEWED`.
    fn after_a_renewal(global: &GlobalConfig, safety_margin: Option<i64>) -> Deadlines {
        let device = safety_margin.map(|safety_margin| {
            let config = Watchdog {
                safety_margin,
                ..Watchdog::default()
            };
            let timeout = device_timeout(&config, global.ttl);
            Countdown::new(
                global,
                RENEWED,
                timeout,
                global.loop_wait + global.retry_timeout,
            )
        });
        Deadlines::new(
            global,
            RENEWED + global.ttl,
            RENEWED + global.loop_wait,
            device,
        )
    }

    #[test]
    fn a_device_shortens_neither_the_promises_nor_a_request_before_the_renewal() {
        let global = GlobalConfig::default();
        let deadlines = after_a_renewal(&global, Some(5));
        let asked = deadlines.renewal + deadlines.renewal_timeout(global.retry_timeout);
        assert_eq!(deadlines.of_promises(asked).since(asked), PROMISE_TIMEOUT);
        let sent = deadlines.renewal;
        assert_eq!(
            deadlines.of_request(sent, global.retry_timeout),
            sent + global.retry_timeout
        );
    }

    proptest! {
        #[test]
        fn the_deadlines_are_in_order(
            ttl in 1u64..200, loop_wait in 1u64..60, retry_timeout in 1u64..60, margin in prop::option::of(-1i64..20), sent in 0u64..200_000,
        ) {
            let dynamic = json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout});
            let (global, _) = GlobalConfig::from_dynamic(dynamic.as_object().unwrap(), TimingLimits::EMBEDDED);
            let it = after_a_renewal(&global, margin);
            prop_assume!(it.end() > it.renewal);
            let failed = it.renewal + global.retry_timeout;
            prop_assert!(it.demote <= it.end() && it.kill < RENEWED + global.ttl && it.end() <= it.kill);
            prop_assert!(it.demote >= failed.min(it.end()), "the store gets all of retry_timeout");
            prop_assert!(it.renewal + it.renewal_timeout(global.retry_timeout) <= failed);
            let sent = RENEWED + Duration::from_millis(sent);
            if failed < it.end() && sent < it.end() {
                prop_assert!(it.demote < it.end(), "time remains for a clean shutdown");
                for deadline in [it.of_request(sent, global.retry_timeout), it.of_promises(sent)] {
                    prop_assert!(sent < deadline && deadline < it.end());
                }
            }
        }
    }
}
