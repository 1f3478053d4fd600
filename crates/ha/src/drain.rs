//! Brings the sessions of all routers to the end of a transaction before a planned stop.
//!
//! A hold delays every client, so it starts only when no transaction is old, and ends early if one does not finish. That transaction may
//! need a second connection. No router can prolong a drain beyond [`Drain::longest`].

use std::time::Duration;

use primacy_config::GlobalConfig;
use primacy_model::Observation;
use primacy_model::routing::{DrainNotice, DrainPhase, LONG_TRANSACTION_AGE};

use crate::decision::{DemotionMode, Job, StopMode, StopReason};
use crate::lease::state::Lease;
use crate::server::state::JobInFlight;
use crate::time::Moment;
use crate::upgrade::state::UpgradeJob;

/// Maximum time of a hold before the deadline. A transaction that is already this old would probably outlast it.
const HOLD_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time of every second hold, in which the routers finish one transaction after the other.
const PASSING_HOLD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time of the last hold, after which the stop ends the open transactions.
const LAST_HOLD_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between two holds, in which the held clients catch up.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time that routers hold beyond the agent's limit, so that the next notice arrives first.
const NOTICE_MARGIN: Duration = Duration::from_millis(500);
/// Maximum time that routers hold for a server that still accepts logins after it should have got the signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest request of a router that still responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DrainReport {
    /// The notice that the router had received before this request.
    pub seen: Option<DrainNotice>,
    /// The age of its oldest open transaction.
    pub oldest: Duration,
    /// The round in which none of its sessions is busy.
    pub drained: Option<u64>,
    /// The round in which sessions are still busy, and the age of their youngest transaction.
    pub holding: Option<(u64, Duration)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Drain {
    deadline: Moment,
    timeout: Duration,
    holds: u32,
    round: u64,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Wait { not_before: Moment },
    Hold { until: Moment },
    LastHold { until: Moment },
    Stop,
}

impl Drain {
    /// Returns the `drain_timeout` for the stop within this job, or `None` if that stop must not wait for clients.
    pub fn timeout_for(
        job: &JobInFlight,
        server: &Observation,
        global: &GlobalConfig,
    ) -> Option<Duration> {
        let timeout = match job.job {
            Job::Upgrade(UpgradeJob::Exchange { .. }) if server.wal.is_none() => return None,
            // Commits of the new version may wait for this standby, so its readers get only the last hold.
            Job::Upgrade(_) => global.drain_timeout.min(Duration::from_millis(1)),
            _ => global.drain_timeout,
        };
        (is_planned(&job.job, job.is_optional) && server.probes.is_answered() && !timeout.is_zero())
            .then_some(timeout)
    }

    /// Returns the longest duration of a drain with this `drain_timeout`.
    pub fn longest(timeout: Duration) -> Duration {
        match timeout.is_zero() {
            true => Duration::ZERO,
            false => timeout.saturating_add(LAST_HOLD_TIMEOUT),
        }
    }

    pub fn new(now: Moment, timeout: Duration) -> Self {
        Drain {
            deadline: now + timeout,
            timeout,
            holds: 0,
            // A router's report of an earlier drain, also of an earlier agent, must not match a round of this one.
            round: milliseconds(now.0),
            stage: Stage::Wait { not_before: now },
        }
    }

    /// Advances by at most one phase. Call it after each report, and regularly.
    pub fn step(&mut self, now: Moment, lease: Lease, reports: &[DrainReport]) {
        if matches!(lease, Lease::Held { failing_since, .. } if failing_since.is_some()) {
            // The rest of the lease is needed for a clean shutdown.
            self.deadline = self.deadline.min(now);
        }
        let notice = Some(self.notice());
        let is_young = |it: &DrainReport| it.seen == notice && it.oldest < HOLD_TIMEOUT;
        let is_drained = reports.iter().all(|it| it.drained == Some(self.round));
        // A transaction that has outlasted the whole drain is unlikely to end in the last hold.
        let is_overdue =
            |(round, age)| round == self.round && age >= self.timeout.max(LONG_TRANSACTION_AGE);
        let is_futile = reports
            .iter()
            .all(|it| it.drained == Some(self.round) || it.holding.is_some_and(is_overdue));
        self.stage = match self.stage {
            _ if reports.is_empty() => Stage::Stop,
            Stage::Wait { not_before }
                if now >= self.deadline || now >= not_before && reports.iter().all(is_young) =>
            {
                self.round += 1;
                self.holds += 1;
                let until = now + self.hold_timeout();
                match until + RETRY_DELAY <= self.deadline {
                    true => Stage::Hold { until },
                    false => Stage::LastHold {
                        until: now + LAST_HOLD_TIMEOUT,
                    },
                }
            }
            Stage::Hold { .. } | Stage::LastHold { .. } if is_drained => Stage::Stop,
            Stage::Hold { until } if now >= until => Stage::Wait {
                not_before: now + RETRY_DELAY,
            },
            Stage::LastHold { until } if now >= until || is_futile => Stage::Stop,
            stage => stage,
        };
    }

    pub fn notice(&self) -> DrainNotice {
        let (phase, limit) = match self.stage {
            Stage::Wait { .. } => (DrainPhase::Wait, Duration::ZERO),
            Stage::Hold { .. } => (DrainPhase::Hold, self.hold_timeout() + NOTICE_MARGIN),
            Stage::LastHold { .. } => (DrainPhase::Hold, LAST_HOLD_TIMEOUT + NOTICE_MARGIN),
            Stage::Stop => (DrainPhase::Stop, STOP_TIMEOUT),
        };
        DrainNotice {
            round: self.round,
            phase,
            max_ms: milliseconds(limit),
            passes: matches!(self.stage, Stage::Hold { .. }) && self.passes(),
        }
    }

    /// Only every second hold lets requests pass. They would keep it from ending if the open transactions are merely slow.
    fn passes(&self) -> bool {
        self.holds.is_multiple_of(2)
    }

    fn hold_timeout(&self) -> Duration {
        if self.passes() {
            PASSING_HOLD_TIMEOUT
        } else {
            HOLD_TIMEOUT
        }
    }
}

fn is_planned(job: &Job, is_requested: bool) -> bool {
    match job {
        Job::Stop {
            reason: StopReason::Upgrade,
            mode,
            ..
        } => *mode == StopMode::Fast,
        Job::Stop { reason, .. } => matches!(
            reason,
            StopReason::Shutdown
                | StopReason::Demotion(DemotionMode::Graceful | DemotionMode::DemoteCluster)
        ),
        // A standby also restarts to follow a new leader, whose commits may wait for it.
        Job::Restart { .. } => is_requested,
        Job::CreateReplica { reinitialize, .. } => *reinitialize,
        Job::Upgrade(UpgradeJob::Exchange { .. }) => true,
        _ => false,
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use primacy_model::routing::DrainPhase::{Hold, Stop, Wait};

    use super::*;

    /// A router, as a function of the time in milliseconds and of the current notice. `None` if it is forgotten.
    type Router = fn(u64, DrainNotice) -> Option<DrainReport>;

    /// Returns the report of a router with one transaction from `began` to `ends`.
    fn transaction(began: i64, ends: u64, now: u64, notice: DrainNotice) -> Option<DrainReport> {
        let age = now.saturating_add_signed(-began);
        Some(DrainReport {
            seen: Some(notice),
            oldest: Duration::from_millis(if now < ends { age } else { 0 }),
            drained: (notice.phase == Hold && now >= ends).then_some(notice.round),
            holding: (notice.phase == Hold && now < ends)
                .then_some((notice.round, Duration::from_millis(age))),
        })
    }

    const IDLE: Router = |now, notice| transaction(0, 0, now, notice);
    const STUCK: Router = |now, notice| transaction(-5000, u64::MAX, now, notice);

    /// Returns the times at which the phases begin. A step follows every 10 ms.
    fn phases(seconds: u64, failing_at: u64, routers: &[Router]) -> Vec<(u64, DrainPhase)> {
        let at = |ms| Moment(Duration::from_millis(ms));
        let timeout = Duration::from_secs(seconds);
        let mut drain = Drain::new(at(0), timeout);
        let mut phases = Vec::new();
        for now in (0..=milliseconds(Drain::longest(timeout))).step_by(10) {
            let before = drain.notice();
            let reports: Vec<_> = routers.iter().filter_map(|it| it(now, before)).collect();
            let lease = Lease::Held {
                until: at(30_000),
                failing_since: (now >= failing_at).then(|| at(failing_at)),
            };
            drain.step(at(now), lease, &reports);
            if drain.notice() != before {
                phases.push((now, drain.notice().phase));
            }
        }
        phases
    }

    #[test]
    fn a_drain_holds_only_while_it_can_succeed() {
        let check = |name: &str, seconds, routers: &[Router], expected: &[(u64, DrainPhase)]| {
            assert_eq!(phases(seconds, u64::MAX, routers), expected, "{name}");
        };
        check("no router", 10, &[], &[(0, Stop)]);
        check("idle", 10, &[IDLE, IDLE], &[(0, Hold), (10, Stop)]);
        check(
            "an old statement delays nobody else",
            10,
            &[IDLE, |now, it| transaction(-2000, 4000, now, it)],
            &[(4000, Hold), (4010, Stop)],
        );
        check(
            "a young transaction needs a second connection",
            10,
            &[|now, it| transaction(0, 1100, now, it)],
            &[(0, Hold), (1000, Wait), (2000, Hold), (2010, Stop)],
        );
        check(
            "a transaction never ends",
            10,
            &[IDLE, STUCK],
            &[(10_000, Hold), (10_010, Stop)],
        );
        check(
            "the last hold waits for a younger transaction",
            10,
            &[STUCK, |now, it| transaction(9000, 11_000, now, it)],
            &[(10_000, Hold), (11_000, Stop)],
        );
        check(
            "a router of release 0.2.0",
            10,
            &[|now, it| {
                STUCK(now, it).map(|it| DrainReport {
                    holding: None,
                    ..it
                })
            }],
            &[(10_000, Hold), (13_000, Stop)],
        );
        check(
            "a router reports an earlier round",
            5,
            &[|now, it| {
                let drained = Some(it.round.wrapping_sub(1));
                IDLE(now, it).map(|it| DrainReport { drained, ..it })
            }],
            &[
                (0, Hold),
                (1000, Wait),
                (2000, Hold),
                (4000, Wait),
                (5000, Hold),
                (8000, Stop),
            ],
        );
        check(
            "a frozen router is forgotten",
            10,
            &[IDLE, |now, _| (now < 500).then(DrainReport::default)],
            &[(500, Hold), (510, Stop)],
        );
    }

    #[test]
    fn a_failing_lease_starts_the_last_round() {
        assert_eq!(phases(60, 2000, &[STUCK]), [(2000, Hold), (5000, Stop)]);
    }

    #[test]
    fn only_planned_stops_drain() {
        let stop = |reason| Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: None,
            reason,
        };
        let demotion = |mode| stop(StopReason::Demotion(mode));
        let restart = Job::Restart {
            upstream: None,
            timeout: Duration::ZERO,
        };
        for (job, is_requested, expected) in [
            (stop(StopReason::Shutdown), false, true),
            (stop(StopReason::Upgrade), false, true),
            (stop(StopReason::StaleData), false, false),
            (demotion(DemotionMode::Graceful), false, true),
            (demotion(DemotionMode::DemoteCluster), false, true),
            (demotion(DemotionMode::Offline), false, false),
            (demotion(DemotionMode::Immediate), false, false),
            (demotion(DemotionMode::ImmediateNoLock), false, false),
            (restart.clone(), true, true),
            (restart, false, false),
        ] {
            assert_eq!(is_planned(&job, is_requested), expected, "{job:?}");
        }
    }
}
