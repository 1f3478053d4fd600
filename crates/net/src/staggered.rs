//! Goes through a list of addresses so that a host that drops packets costs a fraction of a second.
//!
//! The attempts overlap, so several hosts may receive one. Use this only for connections, reads, and requests whose copies the server
//! recognizes. For any other write, first find a host that responds, and then send the write to that host alone.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::timeout;

/// Time for which an attempt runs before the next one begins beside it. It is the minimum that RFC 8305 recommends.
const NEXT_ATTEMPT_DELAY: Duration = Duration::from_millis(100);

/// Attempts that begin in their order. A slow attempt is never cancelled, because all hosts may be equally slow.
pub struct Staggered<F> {
    waiting: VecDeque<F>,
    running: FuturesUnordered<F>,
}

impl<F: Future> Staggered<F> {
    pub fn new(attempts: impl IntoIterator<Item = F>) -> Self {
        Staggered {
            waiting: attempts.into_iter().collect(),
            running: FuturesUnordered::new(),
        }
    }

    pub fn push(&mut self, attempt: F) {
        self.waiting.push_back(attempt);
    }

    /// Begins further attempts until any attempt ends, and returns its result. Returns `None` after the last result.
    pub async fn next(&mut self) -> Option<F::Output> {
        while let Some(attempt) = self.waiting.pop_front() {
            self.running.push(attempt);
            if let Ok(result) = timeout(NEXT_ATTEMPT_DELAY, self.running.next()).await {
                return result;
            }
        }
        self.running.next().await
    }
}

impl<T, E, F: Future<Output = Result<T, E>>> Staggered<F> {
    /// Returns the first success, and cancels the other attempts.
    ///
    /// # Errors
    /// All failures, in the order in which they occurred.
    pub async fn first_success(mut self) -> Result<T, Vec<E>> {
        let mut failures = Vec::new();
        while let Some(result) = self.next().await {
            match result {
                Ok(value) => return Ok(value),
                Err(failure) => failures.push(failure),
            }
        }
        Err(failures)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_silent_host_costs_one_delay() {
        // The milliseconds and the result of each attempt, and of all.
        for (hosts, expected) in [
            (vec![(5, Ok('a')), (1, Ok('b'))], (5, Ok('a'))),
            (vec![(5, Err('a')), (1, Ok('b'))], (6, Ok('b'))),
            (
                vec![(9000, Err('a')), (9000, Err('b')), (1, Ok('c'))],
                (201, Ok('c')),
            ),
            (vec![(900, Ok('a')), (900, Ok('b'))], (900, Ok('a'))),
            (
                vec![(900, Err('a')), (1, Err('b'))],
                (900, Err(vec!['b', 'a'])),
            ),
        ] {
            let began = Instant::now();
            let attempts = hosts.into_iter().map(async |(millis, result)| {
                sleep(Duration::from_millis(millis)).await;
                result
            });
            let result = Staggered::new(attempts).first_success().await;
            assert_eq!((began.elapsed().as_millis(), result), expected);
        }
    }
}
