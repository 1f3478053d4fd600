//! How far a copy has come, and whether a restore may continue with it.
//!
//! PostgreSQL resumes at its last restartpoint. If the target is before that, it silently stops at the next record that fits. So a replay
//! continues only if the new target is known not to precede anything that was replayed.

use jiff::Timestamp;
use primacy_model::{Lsn, Timeline};
use serde::{Deserialize, Serialize};

use super::{RestorePlan, Target};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// The files must be compared with the backup. Only those that differ are fetched.
    Fetching,
    Fetched,
    /// Replay has not passed this target.
    Replaying {
        timeline: Timeline,
        target: Target,
        /// Known if the WAL has ended before the target.
        end: Option<ReplayEnd>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayEnd {
    pub last_record: Lsn,
    pub last_commit: Option<Timestamp>,
}

impl Stage {
    pub fn replaying(plan: &RestorePlan, end: Option<ReplayEnd>) -> Self {
        Stage::Replaying {
            timeline: plan.timeline,
            target: plan.target.clone(),
            end,
        }
    }

    /// Returns whether a replay from this stage gives the same data as one from the backup.
    pub fn leads_to(&self, plan: &RestorePlan) -> bool {
        let Stage::Replaying {
            timeline,
            target,
            end,
        } = self
        else {
            return *self == Stage::Fetched;
        };
        let is_later = |bound: &Target| match (bound, &plan.target) {
            (Target::Time(old), Target::Time(new)) => old <= new,
            (Target::Lsn(old) | Target::BeforeLsn(old), Target::Lsn(new)) => old <= new,
            (old, new) => old == new,
        };
        let reached = end.iter().flat_map(|it| {
            [
                Some(Target::Lsn(it.last_record)),
                it.last_commit.map(Target::Time),
            ]
        });
        *timeline == plan.timeline
            && (plan.wanted.is_end()
                || is_later(target)
                || reached.flatten().any(|it| is_later(&it)))
    }
}
