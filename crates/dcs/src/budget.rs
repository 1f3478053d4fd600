//! How a call uses the time until its deadline.

use std::future::Future;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

/// Minimum time for one attempt. A shorter one only adds load.
const SHORTEST_ATTEMPT: Duration = Duration::from_secs(1);

/// Time for which rounds follow each other quickly. It covers an election in the store, for which a failover may be waiting.
const ELECTION_TIME: Duration = Duration::from_secs(3);

/// Delay between two rounds during that time. Afterwards it doubles up to the longest delay, plus a random part.
const FIRST_DELAY: Duration = Duration::from_millis(100);
const LONGEST_DELAY: Duration = Duration::from_secs(1);
const JITTER_MILLIS: u64 = 800;

/// Time after the deadline of a call in which its last attempts report why they failed.
pub(crate) const LAST_RESULTS_TIMEOUT: Duration = Duration::from_millis(50);

/// The delays between the rounds of one call.
pub(crate) struct Backoff {
    next: Duration,
    began: Instant,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Backoff {
            next: FIRST_DELAY,
            began: Instant::now(),
        }
    }

    /// Returns when to begin the next round. `None`: the deadline leaves no time for one.
    pub(crate) fn next_round(&mut self, deadline: Instant) -> Option<Instant> {
        let mut delay = self.next;
        if self.began.elapsed() >= ELECTION_TIME {
            delay += Duration::from_millis(rand::random_range(0..JITTER_MILLIS));
            self.next = (self.next * 2).min(LONGEST_DELAY);
        }
        Some(Instant::now() + delay).filter(|begin| *begin < deadline)
    }
}

/// Concurrent attempts of one request; the first success counts. A slow attempt is not cancelled when the next starts, or no request would
/// succeed against a uniformly slow store.
pub(crate) struct Attempts<F> {
    pending: FuturesUnordered<F>,
}

impl<F: Future> Attempts<F> {
    pub(crate) fn new() -> Self {
        Attempts {
            pending: FuturesUnordered::new(),
        }
    }

    pub(crate) fn add(&mut self, attempt: F) {
        self.pending.push(attempt);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Waits for the next result, until `until` at most. `None` at once if nothing is pending.
    pub(crate) async fn next(&mut self, until: Instant) -> Option<F::Output> {
        timeout_at(until, self.pending.next()).await.ok().flatten()
    }
}

/// Returns how many of `count` endpoints to ask within `budget`, and the time for each attempt.
pub(crate) fn share(budget: Duration, count: usize) -> (usize, Duration) {
    let each = |count: usize| budget / u32::try_from(count.max(1)).unwrap_or(u32::MAX);
    let mut kept = count.max(1);
    while kept > 1 && each(kept) < SHORTEST_ATTEMPT {
        kept -= 1;
    }
    if kept < count {
        return (kept, each(kept));
    }
    // With so few endpoints, each can be asked more than once.
    let attempts = match count {
        0 | 1 => 3,
        2 => 2,
        _ => 1,
    };
    let attempts = (1..=attempts)
        .rev()
        .find(|attempts| each(kept) / *attempts >= SHORTEST_ATTEMPT)
        .unwrap_or(1);
    (kept, each(kept) / attempts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rounds_slow_down_only_after_an_election() {
        let (began, mut backoff, mut rounds) = (Instant::now(), Backoff::new(), Vec::new());
        while let Some(at) = backoff.next_round(began + Duration::from_secs(10)) {
            tokio::time::sleep_until(at).await;
            rounds.push(at - began);
        }
        let early = rounds.partition_point(|at| *at <= ELECTION_TIME);
        assert!(early >= 29 && rounds.len() - early <= 10, "{rounds:?}");
    }

    #[test]
    fn shares_of_the_budget() {
        let share = |seconds: u64, count| {
            let (kept, each) = share(Duration::from_secs(seconds), count);
            (kept, each.as_millis())
        };
        assert_eq!(share(10, 1), (1, 3333));
        assert_eq!(share(10, 2), (2, 2500));
        assert_eq!(share(10, 3), (3, 3333));
        assert_eq!(share(10, 5), (5, 2000));
        assert_eq!(share(3, 5), (3, 1000));
        assert_eq!(share(1, 3), (1, 1000));
        assert_eq!(share(0, 3), (1, 0));
    }
}
