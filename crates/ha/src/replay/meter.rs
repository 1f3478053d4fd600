//! Measures the rate of replay. Only a backlog shows it: without one, replay is as slow as the primary's writes.

use std::time::Duration;

use primacy_model::Lsn;

use super::{Replay, ReplayRates};
use crate::time::Moment;

/// Time between two observations of a backlog.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time over which a rate is calculated.
const MIN_WINDOW: Duration = Duration::from_millis(200);
/// A rate covers between one and two such periods, so that a short stall hardly changes it.
const WINDOW: Duration = Duration::from_secs(3);
/// Replay lags if it would take this long, and has not caught up for as long. Most bursts of writes cause less.
const LAG: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayMeter {
    pub current: Replay,
    /// The lag has lasted. That ends only when replay has caught up.
    pub is_lagging: bool,
    behind_since: Option<Moment>,
    /// The starts of the current window and of the next one.
    windows: Option<(Sample, Sample)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Sample {
    at: Moment,
    received: Lsn,
    replayed: Lsn,
}

impl ReplayMeter {
    /// Returns a meter with the result of another member's.
    pub(crate) fn showing(current: Replay) -> Self {
        ReplayMeter {
            current,
            ..Self::default()
        }
    }

    /// Records a backlog that ends at `received`. The rates in `replay` apply until this meter has its own.
    pub fn observe(&mut self, replay: Replay, received: Lsn, now: Moment) {
        let replayed = Lsn(received.0.saturating_sub(replay.backlog));
        let sample = Sample {
            at: now,
            received,
            replayed,
        };
        // The end of a slow replay is measured too.
        let is_busy = replay.is_busy() || replay.is_behind() && self.behind_since.is_some();
        self.windows = match self.windows {
            _ if !is_busy => None,
            Some((_, next)) if replayed < next.replayed => Some((sample, sample)),
            Some((_, next)) if now.since(next.at) >= WINDOW => Some((next, sample)),
            windows => windows.or(Some((sample, sample))),
        };
        let rates = self
            .windows
            .and_then(|(start, _)| sample.rates_since(start));
        self.current = Replay {
            rates: rates.or(replay.rates),
            ..replay
        };
        let time = self.current.time();
        self.behind_since = (!time.is_zero()).then(|| self.behind_since.unwrap_or(now));
        self.is_lagging = (self.behind_since)
            .is_some_and(|since| self.is_lagging || time.min(now.since(since)) >= LAG);
    }

    /// Returns when the server should be observed again.
    pub(crate) fn next_sample(&self, now: Moment) -> Option<Moment> {
        self.windows.map(|_| now + SAMPLE_INTERVAL)
    }
}

impl Sample {
    fn rates_since(self, start: Sample) -> Option<ReplayRates> {
        let elapsed = self.at.since(start.at);
        let rate = |from: Lsn, to| (from.behind(to) as f64 / elapsed.as_secs_f64()) as u64;
        (elapsed >= MIN_WINDOW).then(|| ReplayRates {
            replayed: rate(start.replayed, self.replayed),
            received: rate(start.received, self.received),
        })
    }
}
