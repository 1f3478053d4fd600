//! Measures the lag between two sites in seconds, on one clock. Commit timestamps would show an idle primary as lag.

use std::collections::VecDeque;
use std::time::Duration;

use primacy_model::Lsn;

use crate::time::Moment;

/// Number of samples at which every second one is dropped.
const MAX_SAMPLES: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct LagMeter {
    /// The primary's positions that the standby has not reached, each with the time at which it was first seen.
    ahead: VecDeque<(Moment, Lsn)>,
    /// Until the standby has reached a sample, its lag may be older than all of them.
    has_reached_one: bool,
}

impl LagMeter {
    /// Takes the latest positions with their times, and returns the age of the oldest WAL that the standby lacks.
    pub(super) fn measure(
        &mut self,
        primary: (Moment, Lsn),
        (at, standby): (Moment, Lsn),
    ) -> Option<Duration> {
        // A failover may have discarded WAL.
        self.ahead.retain(|it| it.1 <= primary.1);
        if self.ahead.len() >= MAX_SAMPLES {
            self.ahead = self.ahead.iter().copied().step_by(2).collect();
        }
        self.ahead.push_back(primary);
        self.has_reached_one |= self.ahead.iter().any(|it| it.1 <= standby);
        self.ahead.retain(|it| it.1 > standby);
        let oldest = self.ahead.front().map_or(at, |it| it.0);
        self.has_reached_one.then(|| at.since(oldest))
    }
}
