//! Measures the lag of replicas in time, from the recent WAL positions of the primary.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::Observation;

const WAL_PAGE_SIZE: u64 = 8192;

/// The WAL writer flushes whole pages, so a position at the end of a page may be inside a record. No replica can replay that record until
/// the rest is flushed, which takes 15 s on an idle primary. Such a position counts as this much lower, which covers all but huge records.
const PARTIAL_RECORD_MARGIN: u64 = 8 * WAL_PAGE_SIZE;

/// Returns the position up to which flushed WAL consists of whole records.
pub(crate) fn whole_records(flushed: u64) -> u64 {
    match flushed % WAL_PAGE_SIZE {
        0 => flushed.saturating_sub(PARTIAL_RECORD_MARGIN),
        _ => flushed,
    }
}

pub(super) struct Positions {
    max_lag: Duration,
    /// The oldest sample comes first.
    samples: VecDeque<(Instant, u64)>,
}

impl Positions {
    pub(super) fn new(max_lag: Duration) -> Self {
        let samples = VecDeque::new();
        Positions { max_lag, samples }
    }

    pub(super) fn clear(&mut self) {
        self.samples.clear();
    }

    pub(super) fn record(&mut self, primary: Observation) {
        let last = self.samples.back().copied();
        if last.is_some_and(|(at, _)| at >= primary.at) {
            return;
        }
        let position = whole_records(primary.position);
        self.samples
            .push_back((primary.at, position.max(last.map_or(0, |(_, it)| it))));
        // A replica's observation may be older than the primary's, so keep more than `max_lag`.
        while self
            .samples
            .get(1)
            .is_some_and(|(at, _)| *at + 2 * self.max_lag < primary.at)
        {
            self.samples.pop_front();
        }
    }

    /// Returns whether a replica lags. Between half of `max_lag` and `max_lag`, the previous result stays.
    pub(super) fn lags(&self, replica: Observation, previous: Option<bool>) -> Option<bool> {
        let position_before = |age: Duration| {
            let count = self
                .samples
                .partition_point(|(at, _)| *at + age <= replica.at);
            Some(self.samples[count.checked_sub(1)?].1)
        };
        if position_before(self.max_lag).is_some_and(|position| replica.position < position) {
            return Some(true);
        }
        let oldest = self.samples.front().map(|(_, position)| *position);
        match position_before(self.max_lag / 2).or(oldest) {
            Some(position) if replica.position >= position => Some(false),
            _ => previous,
        }
    }
}
