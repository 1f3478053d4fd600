//! The progress of the work on replication slots.

use std::collections::{BTreeMap, BTreeSet};

use primacy_model::PostmasterIdentity;

use crate::time::Moment;

/// What is known of the replication slots.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SlotsProgress {
    /// When members were last seen, by slot name; the leader's.
    pub seen: BTreeMap<String, Moment>,
    /// A change failed; no other before then.
    pub retry_at: Option<Moment>,
    /// Databases in whose logical slots something is being changed.
    pub working_in: BTreeSet<String>,
    /// Databases where that failed; not again before then.
    pub failed_in: BTreeMap<String, Moment>,
    /// Logical slots of this standby that cannot be moved, because WAL that they need is gone.
    pub stuck: BTreeSet<String>,
    /// Slots that were copied, or could not be; not again before then.
    pub copy_at: BTreeMap<String, Moment>,
    /// Logical slots of this standby that may lack catalog rows if they were used after a promotion, with the
    /// `catalog_xmin` of the primary's slot when the primary began to hold rows back for this standby.
    pub unready: BTreeMap<String, Option<u64>>,
    /// The run of the standby that `unready` is of.
    pub unready_in: Option<PostmasterIdentity>,
    /// The primary is being asked.
    pub comparing: bool,
    /// When it was asked last.
    pub compared_at: Option<Moment>,
    /// `hot_standby_feedback` must be on.
    pub hot_standby_feedback: bool,
}

impl SlotsProgress {
    /// Nothing is under way there, and the last failure is long enough ago.
    pub(crate) fn may_work_in(&self, database: &str, now: Moment) -> bool {
        !self.working_in.contains(database)
            && self.failed_in.get(database).is_none_or(|at| now >= *at)
    }
}
