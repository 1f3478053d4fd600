//! Activates the watchdog device before the server may accept writes. A member whose required device is unusable does not lead.

mod machine;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

use primacy_config::{GlobalConfig, Watchdog, WatchdogMode};

use crate::decision::{DemotionMode, LocalStep, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::lease::deadlines::device_timeout;
use crate::lease::state::Lease;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::time::Moment;

/// Time between checks while the activation waits for a lease renewal.
const RENEWAL_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the device's timeout, or `None` if it would be zero or shorter than `loop_wait`.
pub(crate) fn timeout(config: &Watchdog, global: &GlobalConfig) -> Option<Duration> {
    let timeout = device_timeout(config, global.lease_time());
    (timeout >= global.loop_wait && !timeout.is_zero()).then_some(timeout)
}

/// Returns the step, if any, that must come before this member becomes or remains the primary.
pub(crate) fn before_leading(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let config = &s.local.watchdog;
    if s.global.pause || config.mode == WatchdogMode::Off || s.memory.watchdog.active {
        return None;
    }
    let Some(problem) = problem(s) else {
        let Lease::Held { until, .. } = s.lease else {
            return None;
        };
        // Counted from its activation, the device must not outlast the lease.
        let timeout =
            timeout(config, s.global)?.min(Duration::from_secs(until.since(s.now).as_secs()));
        if timeout >= s.global.loop_wait {
            why.record(
                Rule::LeaderWatchdogInactive,
                format!("{} is not active yet", config.device),
            );
            why.summary("activating the watchdog");
            return Some(Step::Local(LocalStep::ActivateWatchdog { timeout }));
        }
        why.record(
            Rule::LeaderWatchdogInactive,
            "the watchdog is activated after the next renewal",
        );
        return match s.is_primary() {
            true => None,
            false => Some(Step::WaitUntil(s.now + RENEWAL_POLL_INTERVAL)),
        };
    };
    if config.mode != WatchdogMode::Required {
        return None;
    }
    why.record(
        Rule::LeaderWatchdog,
        format!("watchdog.mode is required: {problem}"),
    );
    if s.is_primary() || s.may_be_promoted() {
        why.summary("Demoting self because watchdog could not be activated");
        return Some(demote(s, DemotionMode::Immediate));
    }
    why.summary("Not promoting self because watchdog could not be activated");
    Some(Step::Store(StoreStep::ReleaseLeader { optime: None }))
}

/// Why this member may not lead, as far as the watchdog is concerned.
pub(crate) fn failover_limitation(s: &Situation<'_>) -> Option<String> {
    (s.local.watchdog.mode == WatchdogMode::Required && !s.memory.watchdog.active)
        .then(|| problem(s))
        .flatten()
}

fn problem(s: &Situation<'_>) -> Option<String> {
    problem_of(
        &s.local.watchdog,
        s.global,
        s.server.watchdog_usable,
        s.memory.watchdog.failed_at,
        s.now,
    )
}

/// Returns why the device cannot be used.
pub(crate) fn problem_of(
    config: &Watchdog,
    global: &GlobalConfig,
    usable: bool,
    failed_at: Option<Moment>,
    now: Moment,
) -> Option<String> {
    if timeout(config, global).is_none() {
        return Some(format!(
            "ttl {} s less safety_margin {} s is less than loop_wait {} s",
            global.lease_time().as_secs(),
            config.safety_margin,
            global.loop_wait.as_secs()
        ));
    }
    if !usable {
        return Some(format!("{} is not there, or not writable", config.device));
    }
    let ago = now.since(failed_at?);
    (ago < global.ttl).then(|| {
        format!(
            "{} could not be activated {} s ago, less than ttl {} s",
            config.device,
            ago.as_secs(),
            global.ttl.as_secs()
        )
    })
}
