//! Reports a store that grants longer leases than `leader_ttl` requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use primacy_config::TimingLimits;
use primacy_model::{Problem, ProblemKind};

/// What the grants have shown about the shortest lease of a store.
#[derive(Default)]
pub(crate) struct Minimum {
    problem: Mutex<Option<Problem>>,
    has_warned: AtomicBool,
}

impl Minimum {
    /// Records a grant. `option` is the store's setting for its minimum. Returns true for the first lease of `ttl` that was prolonged.
    pub(crate) fn record(&self, requested: Duration, granted: Duration, option: &str) -> bool {
        let is_longer = granted > requested;
        // No `ttl` is this short on an external store.
        let is_short = requested.as_secs() < TimingLimits::PATRONI.ttl.unsigned_abs();
        *self.problem.lock() = (is_longer && is_short).then(|| {
            let text = format!(
                "the store keeps the leader key for at least {} s, so leader_ttl ({} s) stops the primary earlier than a failover can \
                 begin. Raise leader_ttl, or lower {option}",
                granted.as_secs_f64(),
                requested.as_secs_f64()
            );
            Problem::new(ProblemKind::LeaderTtl, Problem::STORE, text)
        });
        is_longer && !is_short && !self.has_warned.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.problem.lock().iter().cloned().collect()
    }
}
