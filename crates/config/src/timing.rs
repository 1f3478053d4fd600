use std::time::Duration;

use crate::scalar::{parse_int, python_repr};
use crate::{ConfigError, DcsSection, GlobalConfig, Map, Warning, settings};

/// Maximum of each duration in the dynamic configuration, in seconds. It is over three years, and lets no deadline overflow.
pub(crate) const MAX_SECONDS: i64 = 100_000_000;

/// The smallest timings that a store allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimingLimits {
    /// Whole seconds.
    pub ttl: i64,
    /// Whole seconds.
    pub loop_wait: i64,
    /// Whole seconds.
    pub retry_timeout: i64,
}

impl TimingLimits {
    /// Patroni's limits, for every store that Patroni members may share.
    pub const PATRONI: TimingLimits = TimingLimits {
        ttl: 20,
        loop_wait: 1,
        retry_timeout: 3,
    };
    /// Limits for the embedded store. All its members run Primacy, and leases need no margin for a slow external service.
    pub const EMBEDDED: TimingLimits = TimingLimits {
        ttl: 4,
        loop_wait: 1,
        retry_timeout: 1,
    };

    /// The limits of the store.
    pub fn of(store: &DcsSection) -> TimingLimits {
        match store {
            DcsSection::Raft(_) => TimingLimits::EMBEDDED,
            _ => TimingLimits::PATRONI,
        }
    }
}

/// The longest lease that the store grants to this member, with the configured timings that may not fit into it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseLimit {
    granted: Duration,
    loop_wait: Duration,
    retry_timeout: Duration,
}

/// Returns the time between two renewals of a lease of `leader_ttl`, which is also the timeout of each. After a failed renewal, half of
/// the lease is left for another attempt and for failsafe promises.
pub fn renewal_interval(lease: Duration) -> Duration {
    Duration::from_secs((lease.as_secs() / 4).max(1))
}

/// Parses `leader_ttl`. Returns `None` unless it is shorter than `ttl`.
pub(crate) fn leader_ttl(dynamic: &Map, warnings: &mut Vec<Warning>) -> Option<Duration> {
    let value = dynamic.get("leader_ttl").filter(|it| !it.is_null())?;
    let (least, ttl) = (TimingLimits::EMBEDDED.ttl, get(dynamic, "ttl"));
    let given = parse_int(value);
    let Some(seconds) = given.filter(|it| *it > 0 && least.max(*it) < ttl) else {
        warnings.push(Warning(format!(
            "leader_ttl={} has no effect: expected a whole number of seconds from {least} to less than ttl={ttl}",
            python_repr(value)
        )));
        return None;
    };
    if seconds < least {
        warnings.push(Warning(format!(
            "leader_ttl={seconds} can't be smaller than {least}, adjusting..."
        )));
    }
    Some(Duration::from_secs(seconds.max(least).unsigned_abs()))
}

impl GlobalConfig {
    /// Returns the shortest lease that a previous agent of this member may have held.
    pub fn shortest_lease(&self) -> Duration {
        self.lease_time().min(self.leader_ttl.unwrap_or(self.ttl))
    }

    /// Returns how long a lease lasts after a renewal was sent. Waits for other members use `ttl`, because their leases may be longer.
    pub fn lease_time(&self) -> Duration {
        self.ttl.min(self.lease_limit().unwrap_or(self.ttl))
    }

    pub fn lease_limit(&self) -> Option<Duration> {
        self.limited.map(|limit| limit.granted)
    }

    /// Sets the longest lease that the store grants. If `loop_wait + 2*retry_timeout` exceeds it, both shrink in proportion.
    pub fn limit_lease(&mut self, granted: Option<Duration>) -> Option<Warning> {
        if let Some(limit) = self.limited.take() {
            (self.loop_wait, self.retry_timeout) = (limit.loop_wait, limit.retry_timeout);
        }
        let granted = granted?;
        self.limited = Some(LeaseLimit {
            granted,
            loop_wait: self.loop_wait,
            retry_timeout: self.retry_timeout,
        });
        let [lease, loop_wait, retry_timeout] =
            [granted, self.loop_wait, self.retry_timeout].map(|time| time.as_secs());
        let needed = retry_timeout.saturating_mul(2).saturating_add(loop_wait);
        if needed <= lease {
            return None;
        }
        let [new_loop_wait, new_retry_timeout] =
            [loop_wait, retry_timeout].map(|time| (time.saturating_mul(lease) / needed).max(1));
        self.loop_wait = Duration::from_secs(new_loop_wait);
        self.retry_timeout = Duration::from_secs(new_retry_timeout);
        Some(Warning(format!(
            "The store grants leases of only {lease} s, less than loop_wait + 2*retry_timeout. Adjusting loop_wait from {loop_wait} \
             to {new_loop_wait} and retry_timeout from {retry_timeout} to {new_retry_timeout}"
        )))
    }
}

/// The timings, in the order in which they are checked.
pub(crate) const KEYS: [&str; 3] = ["ttl", "loop_wait", "retry_timeout"];

/// Fails if a configured timing is not a number.
pub(crate) fn check(dynamic: &Map) -> Result<(), ConfigError> {
    let mut given = KEYS
        .into_iter()
        .filter_map(|key| Some((key, dynamic.get(key)?)));
    match given.find(|(_, value)| parse_int(value).is_none()) {
        None => Ok(()),
        Some((key, value)) => Err(ConfigError::invalid(
            key,
            python_repr(value),
            "a whole number of seconds, without a unit",
        )),
    }
}

/// Keeps timings within their limits and enforces `loop_wait + 2*retry_timeout <= ttl`, so that a leader that cannot reach the store steps
/// down before its lease expires. Non-numeric values count as the default.
pub(crate) fn clamp(dynamic: &mut Map, limits: TimingLimits, warnings: &mut Vec<Warning>) {
    let least = [
        ("loop_wait", limits.loop_wait),
        ("retry_timeout", limits.retry_timeout),
        ("ttl", limits.ttl),
    ];
    for (key, least) in least {
        let value = get(dynamic, key);
        if value < least {
            warnings.push(Warning(format!(
                "{key}={value} can't be smaller than {least}, adjusting..."
            )));
            dynamic.insert(key.into(), least.into());
        } else if value > MAX_SECONDS {
            warnings.push(too_long(key));
            dynamic.insert(key.into(), MAX_SECONDS.into());
        }
    }
    let [ttl, loop_wait, retry_timeout] = KEYS.map(|key| get(dynamic, key));
    let rule = "Violated the rule \"loop_wait + 2*retry_timeout <= ttl\"";
    if retry_timeout
        .saturating_mul(2)
        .saturating_add(limits.loop_wait)
        > ttl
    {
        let (new_loop_wait, new_retry_timeout) = (limits.loop_wait, (ttl - limits.loop_wait) / 2);
        warnings.push(Warning(format!(
            "{rule}, where ttl={ttl}. Adjusting loop_wait from {loop_wait} to {new_loop_wait} \
             and retry_timeout from {retry_timeout} to {new_retry_timeout}"
        )));
        dynamic.insert("loop_wait".into(), new_loop_wait.into());
        dynamic.insert("retry_timeout".into(), new_retry_timeout.into());
    } else if retry_timeout.saturating_mul(2).saturating_add(loop_wait) > ttl {
        let new_loop_wait = ttl - 2 * retry_timeout;
        warnings.push(Warning(format!(
            "{rule}, where ttl={ttl} and retry_timeout={retry_timeout}. \
             Adjusting loop_wait from {loop_wait} to {new_loop_wait}"
        )));
        dynamic.insert("loop_wait".into(), new_loop_wait.into());
    }
}

pub(crate) fn too_long(key: &str) -> Warning {
    Warning(format!(
        "{key} can't be larger than {MAX_SECONDS} seconds, adjusting..."
    ))
}

/// Returns a timing in seconds, or its default if the value is not a number.
pub(crate) fn get(dynamic: &Map, key: &str) -> i64 {
    let given = dynamic.get(key).and_then(parse_int);
    given.unwrap_or_else(|| {
        settings::default_of_known(key)
            .and_then(parse_int)
            .unwrap_or(0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    fn clamped(timings: [i64; 3], limits: TimingLimits) -> ([i64; 3], usize) {
        let [ttl, loop_wait, retry_timeout] = timings;
        let given = json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout});
        let mut dynamic = given.as_object().cloned().unwrap_or_default();
        let mut warnings = Vec::new();
        clamp(&mut dynamic, limits, &mut warnings);
        (KEYS.map(|key| get(&dynamic, key)), warnings.len())
    }

    #[test]
    fn timings_are_brought_into_the_rule() {
        for (given, limits, expected, warnings) in [
            ([30, 10, 10], TimingLimits::PATRONI, [30, 10, 10], 0),
            ([20, 10, 10], TimingLimits::PATRONI, [20, 1, 9], 1),
            ([20, 11, 5], TimingLimits::PATRONI, [20, 10, 5], 1),
            ([5, 0, 1], TimingLimits::PATRONI, [20, 1, 3], 3),
            ([5, 1, 2], TimingLimits::EMBEDDED, [5, 1, 2], 0),
            ([4, 2, 1], TimingLimits::EMBEDDED, [4, 2, 1], 0),
            ([1, 1, 1], TimingLimits::EMBEDDED, [4, 1, 1], 1),
            ([4, 1, 2], TimingLimits::EMBEDDED, [4, 1, 1], 1),
        ] {
            assert_eq!(clamped(given, limits), (expected, warnings), "{given:?}");
        }
    }

    #[test]
    fn leader_ttl_is_between_its_minimum_and_ttl() {
        for (given, expected, warnings) in [
            (json!({"ttl": 10}), None, 1),
            (json!({"leader_ttl": null}), None, 0),
            (json!({"leader_ttl": "5"}), Some(5), 0),
            (json!({"leader_ttl": 1}), Some(4), 1),
            (json!({"leader_ttl": 0}), None, 1),
            (json!({"leader_ttl": 30}), None, 1),
            (json!({"leader_ttl": "5s"}), None, 1),
            (json!({"leader_ttl": 15, "ttl": 10}), Some(15), 1),
        ] {
            let mut dynamic = given.as_object().cloned().unwrap_or_default();
            dynamic.insert("retry_timeout".into(), 5.into());
            let (global, found) = GlobalConfig::from_dynamic(&dynamic, TimingLimits::PATRONI);
            let seconds = global.leader_ttl.map(|it| it.as_secs());
            assert_eq!((seconds, found.len()), (expected, warnings), "{given}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn the_rule_holds_whatever_is_given(
            given in [-5i64..200, -5i64..200, -5i64..200],
            embedded: bool,
        ) {
            let limits = if embedded { TimingLimits::EMBEDDED } else { TimingLimits::PATRONI };
            let ([ttl, loop_wait, retry_timeout], _) = clamped(given, limits);
            prop_assert!(loop_wait + 2 * retry_timeout <= ttl);
            prop_assert!(ttl >= limits.ttl && loop_wait >= limits.loop_wait);
            prop_assert!(retry_timeout >= limits.retry_timeout);
        }
    }
}
