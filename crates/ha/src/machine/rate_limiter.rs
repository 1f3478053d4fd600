//! Limits the rate of journal entries.
//!
//! The journal is bounded, and an hour of "not the healthiest" once a second must not evict older entries. Entries that differ only in
//! their values are of one *kind*, and each kind is rate-limited. The next entry of a kind reports how many were omitted.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::time::Moment;

/// Window of the rate limit. Six entries an hour suffice to show that a state persists.
const WINDOW: Duration = Duration::from_secs(600);
/// Maximum steps, results, or events of one kind per window. A flapping cluster stays within it; a retry every second does not.
pub(super) const MAX_PER_WINDOW: u32 = 5;
/// The same for entries with a typed event. `why` needs them for each change of leader, also in a bad ten minutes.
pub(super) const MAX_EVENTS_PER_WINDOW: u32 = 20;

/// Maximum number of tracked kinds. No single situation produces as many.
const KINDS_MAX: usize = 256;

/// Counts of the recent entries of each kind.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    kinds: BTreeMap<String, Count>,
    /// The kind of the last pass without a step.
    pub(super) rest: String,
    /// The last step requested the leader lock.
    pub(super) requested_lock: bool,
}

#[derive(Debug)]
struct Count {
    since: Moment,
    times: u32,
    withheld: u32,
    rest: bool,
}

impl RateLimiter {
    /// Returns `None` if the entry must be omitted, or else the number of entries omitted before it.
    pub(super) fn admit(
        &mut self,
        kind: String,
        most: u32,
        rest: bool,
        now: Moment,
    ) -> Option<u32> {
        if self.kinds.len() >= KINDS_MAX {
            let oldest = self.kinds.iter().min_by_key(|(_, count)| count.since);
            if let Some(oldest) = oldest.map(|(kind, _)| kind.clone()) {
                self.kinds.remove(&oldest);
            }
        }
        let count = self.kinds.entry(kind).or_insert(Count {
            since: now,
            times: 0,
            withheld: 0,
            rest,
        });
        if now.since(count.since) >= WINDOW {
            count.since = now;
            count.times = 0;
        }
        if count.times >= most {
            count.withheld += 1;
            return None;
        }
        count.times += 1;
        Some(std::mem::take(&mut count.withheld))
    }

    /// Resets the limits for reasons to wait, after the leader or the store's reachability has changed.
    pub(crate) fn begin_episode(&mut self) {
        self.rest.clear();
        self.kinds.retain(|_, count| !count.rest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_beyond_the_limit_are_counted() {
        let mut limiter = RateLimiter::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        let mut admitted = Vec::new();
        for second in 0..3600 {
            if let Some(withheld) = limiter.admit("not the healthiest".into(), 1, true, at(second))
            {
                admitted.push((second, withheld));
            }
        }
        assert_eq!(admitted.len(), 6);
        assert_eq!(admitted[..2], [(0, 0), (600, 599)]);
        // After a leader change, the reasons are recorded again.
        limiter.begin_episode();
        assert_eq!(
            limiter.admit("not the healthiest".into(), 1, true, at(3600)),
            Some(0)
        );
    }

    #[test]
    fn remembered_kinds_are_bounded() {
        let mut limiter = RateLimiter::default();
        for number in 0..10 * KINDS_MAX {
            let now = Moment(Duration::from_secs(number as u64));
            limiter.admit(format!("kind {number}"), 1, false, now);
        }
        assert!(limiter.kinds.len() <= KINDS_MAX);
    }
}
