//! Timing for a promotion that PostgreSQL has accepted but not finished. No client can write meanwhile. Without the agent's help,
//! PostgreSQL could wait indefinitely for queries, or sleep after a missed signal.

use std::time::Duration;

use crate::machine::Machine;

/// Time between two signals to a startup process that may have missed the last one.
pub const PROMOTION_WAKE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for a promotion before its blockers are terminated. An unblocked promotion takes a tenth of it.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether to terminate the blockers of a promotion that was requested `elapsed` ago.
pub fn ends_promotion_blockers(elapsed: Duration) -> bool {
    elapsed >= BLOCKED_TIMEOUT
}

impl Machine {
    /// Returns whether a promotion may give up on an archive that does not respond. It must not if the server gets its WAL from there,
    /// or lacks more than `maximum_lag_on_failover`: the archive may then have much more.
    pub fn may_skip_archive(&self) -> bool {
        let (Some(wal), Some(view)) = (&self.server.wal, &self.view) else {
            return false;
        };
        wal.receive_lsn >= wal.replay_lsn
            && wal.position().behind(view.status.optime) <= self.global.maximum_lag_on_failover
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promotion_is_woken_several_times_before_anything_is_ended() {
        let attempt = |number: u32| ends_promotion_blockers(PROMOTION_WAKE_INTERVAL * number);
        assert_eq!([1, 4, 5, 600].map(attempt), [false, false, true, true]);
    }
}
