//! The largest lag of a cluster since the console started, in constant memory.

use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

/// Points of the chart. When they are used up, each two become one.
pub(super) const POINTS: usize = 120;
/// Time between the first points. It is twice the time between two samples, so that a late sample leaves no gap.
const FIRST_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct LagHistory {
    pub(super) since: Timestamp,
    start: Instant,
    interval: Duration,
    /// The maximum of each interval in bytes, if it is known.
    pub(super) points: Vec<Option<u64>>,
}

impl Default for LagHistory {
    fn default() -> Self {
        LagHistory {
            since: Timestamp::now(),
            start: Instant::now(),
            interval: FIRST_INTERVAL,
            points: Vec::new(),
        }
    }
}

impl LagHistory {
    pub(super) fn record(&mut self, bytes: Option<u64>, now: Instant) {
        let age = now - self.start;
        while age >= self.interval * POINTS as u32 {
            let pairs = self.points.chunks(2);
            self.points = pairs.map(|it| it.iter().copied().max().flatten()).collect();
            self.interval *= 2;
        }
        let index = (age.as_millis() / self.interval.as_millis()) as usize;
        self.points.resize(self.points.len().max(index + 1), None);
        self.points[index] = self.points[index].max(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_survives_a_week() {
        let mut history = LagHistory::default();
        let start = history.start;
        history.record(Some(9), start);
        history.record(Some(1), start + Duration::from_secs(3));
        history.record(Some(2), start + Duration::from_secs(7 * 86_400));
        assert!(history.points.len() <= POINTS);
        assert_eq!(Vec::from_iter(history.points.into_iter().flatten()), [9, 2]);
    }
}
