//! A watch based on blocking queries. Each query returns all keys below the prefix, and the watch reports the differences.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::api::{self, Api};
use super::renewals::{Renewals, is_record};
use super::{KIND, relative, transaction};
use crate::watch::{Events, LastRead, RETRY_DELAY, Retries};
use crate::{Entry, WatchEvent};

/// Maximum time that one query waits for a change. A query that goes unanswered is noticed after it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time for a query. Consul adds up to a sixteenth of the wait time as jitter, and the rest covers network delay.
const QUERY_TIMEOUT: Duration = Duration::from_secs(37);

pub(super) async fn run(api: Arc<Api>, renewals: Arc<Renewals>, prefix: String, events: Events) {
    let mut state = State::default();
    let mut retries = Retries::new(KIND);
    // The changes in the next response may be old.
    let mut was_interrupted = false;
    loop {
        let asked = Instant::now();
        let limit = asked + QUERY_TIMEOUT;
        let query = api.wait_for_change(relative(&prefix), state.index, WAIT_TIMEOUT, limit);
        match query.await {
            Ok(response) => {
                let index = api::index(&response).unwrap_or(0);
                let is_new = index != state.index;
                for event in state.changes(index, transaction::entries(&response.json())) {
                    match event {
                        WatchEvent::Put(entry) if is_record(&entry.key) => {
                            if !was_interrupted {
                                renewals.changed(&entry);
                            }
                        }
                        WatchEvent::Delete { key } if is_record(&key) => {}
                        event => events.report(event).await,
                    }
                }
                was_interrupted = false;
                if !is_new && asked.elapsed() < RETRY_DELAY {
                    retries.wait("blocking queries return at once").await;
                }
            }
            Err(reason) => {
                was_interrupted = true;
                retries.wait(&reason).await;
            }
        }
    }
}

/// What the last query has shown.
#[derive(Default)]
struct State {
    index: u64,
    last: LastRead,
}

impl State {
    /// Takes the result of a query, and returns how it differs from the last one.
    fn changes(&mut self, index: u64, entries: Vec<Entry>) -> Vec<WatchEvent> {
        let previous = std::mem::replace(&mut self.index, index);
        // The first query, or Consul was restored from a snapshot, and its indexes begin again.
        if previous == 0 || index < previous {
            self.last = LastRead::default();
        }
        self.last.changes(entries)
    }
}

#[cfg(test)]
mod tests {
    use primacy_model::Version;

    use super::*;

    #[test]
    fn differences_are_reported_in_their_order() {
        let entry = |key: &str, index| Entry {
            key: key.into(),
            value: Vec::new(),
            version: Version(index),
            lease: None,
        };
        let mut state = State::default();
        let first = vec![entry("/a", 3), entry("/b", 4), entry("/c", 5)];
        assert_eq!(state.changes(5, first), [WatchEvent::Resync]);
        let second = vec![entry("/a", 8), entry("/b", 4), entry("/d", 7)];
        let expected = [
            WatchEvent::Delete { key: "/c".into() },
            WatchEvent::Put(entry("/d", 7)),
            WatchEvent::Put(entry("/a", 8)),
        ];
        assert_eq!(state.changes(8, second.clone()), expected);
        assert_eq!(state.changes(8, second.clone()), []);
        assert_eq!(state.changes(2, second), [WatchEvent::Resync]);
    }
}
