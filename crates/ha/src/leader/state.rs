//! The progress of a promotion and of a demotion.

use std::time::Duration;

use primacy_model::Timeline;

use crate::decision::DemotionMode;
use crate::server::final_wal::FinalWal;
use crate::time::Moment;

/// The progress of a demotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Demotion {
    pub mode: DemotionMode,
    /// PostgreSQL has stopped.
    pub stopped: bool,
    /// Where the WAL ends, if that is known.
    pub final_wal: Option<FinalWal>,
    /// When the key was released, or known to be lost.
    pub released_at: Option<Moment>,
}

/// The steps before and after a promotion.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PromotionProgress {
    /// When `pre_promote` last failed.
    pub pre_promote_failed_at: Option<Moment>,
    /// Promotions that were requested since the server was last a primary, or last streamed from one.
    pub attempts: u32,
    /// Whether the standby has the leader's WAL without its archive. `None` if it has no `restore_command`.
    pub archive_is_optional: Option<bool>,
    /// The timeline whose first checkpoint is complete. Nothing can undo a checkpoint.
    pub checkpoint_done: Option<Timeline>,
    /// The first checkpoint of the timeline is running in the background.
    pub checkpoint_running: bool,
    /// The timeline up to which `/history` was written. It prevents endless writes if the history skips a timeline. Each change of the
    /// key clears it.
    pub history_done: Option<Timeline>,
    /// When the last write of `/history` failed.
    pub history_failed_at: Option<Moment>,
}

impl PromotionProgress {
    /// Returns the time since a failure of `pre_promote`, for as long as it keeps this member from leading.
    pub fn pre_promote_failure(&self, now: Moment, ttl: Duration) -> Option<Duration> {
        Some(now.since(self.pre_promote_failed_at?)).filter(|ago| *ago < ttl)
    }
}
