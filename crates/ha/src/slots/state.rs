//! The progress of the work on replication slots.

use std::collections::{BTreeMap, BTreeSet};

use primacy_model::{Lsn, PostmasterIdentity, ReplicationSlot, Timeline};

use crate::time::Moment;

/// The progress of the work on replication slots.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SlotsProgress {
    /// On the leader: when each member was last seen, by slot name.
    pub seen: BTreeMap<String, Moment>,
    /// On the leader: when the slot of each absent member has expired.
    pub expired: BTreeMap<String, Moment>,
    /// What is known about the consumer of each local slot. Empty while another member leads.
    pub uses: BTreeMap<String, SlotUse>,
    /// Earliest time for the next change after a failure.
    pub retry_at: Option<Moment>,
    /// Databases whose logical slots are being changed.
    pub working_in: BTreeSet<String>,
    /// Earliest retry for each database in which a change failed.
    pub failed_in: BTreeMap<String, Moment>,
    /// Logical slots of this standby that cannot be moved, because WAL that they need is gone. Only a new slot cures that, so a name
    /// stays until its slot is copied or dropped, or the server is promoted.
    pub stuck: BTreeSet<String>,
    /// Earliest time for the next copy of each slot, because a copy restarts the server. Whether a copy is needed is observed.
    pub copy_at: BTreeMap<String, Moment>,
    /// When this agent first saw each slot in `/status`. A slot that leaves that key leaves this map too.
    pub published_at: BTreeMap<String, Moment>,
    /// Logical slots of this standby that may lack catalog rows if they were used after a promotion, with the
    /// `catalog_xmin` of the primary's slot when the primary began to hold rows back for this standby.
    pub unready: BTreeMap<String, Option<u64>>,
    /// The postmaster to which `unready` refers. Under another one, all slots count as unready again, which is the safe side.
    pub unready_in: Option<PostmasterIdentity>,
    /// A comparison with the primary's slots is running.
    pub comparing: bool,
    /// The result of the last comparison. The next one replaces it, and a slot that is gone leaves it at once.
    pub findings: SlotFindings,
    /// The time of the last comparison.
    pub compared_at: Option<Moment>,
    /// `hot_standby_feedback` must be on. [data.repair-files] keeps the files at that value, also after `ALTER SYSTEM`.
    pub hot_standby_feedback: bool,
    pub standby_slots: StandbySlots,
    /// The last observation of this server as a primary.
    pub as_primary: Option<PrimaryConsumers>,
    /// Logical slots whose consumers may have read WAL that a failover has removed, and when that was found.
    pub diverged_consumers: Option<(Moment, Vec<String>)>,
}

/// The agent's value of `synchronized_standby_slots`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct StandbySlots {
    pub names: Vec<String>,
    /// The list overrides the operator's value, even if it is empty. Otherwise it is only a default.
    pub is_enforced: bool,
}

/// The logical slots of a primary, with the end of its WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryConsumers {
    pub timeline: Timeline,
    pub flushed: Lsn,
    pub logical: Vec<ReplicationSlot>,
}

/// How the logical slots of a standby relate to the primary's.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SlotFindings {
    /// Local slots that need WAL which is not here.
    pub without_wal: BTreeSet<String>,
    /// Those of them for which a new copy would have to download too much WAL.
    pub far_behind: BTreeSet<String>,
    /// The primary's failover slots.
    pub failover: BTreeSet<String>,
    /// This standby has the settings with which PostgreSQL synchronizes failover slots.
    pub synchronizes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotUse {
    /// A member or the configuration accounts for the slot, or did so earlier.
    Known,
    /// The setting `slots` declares this failover slot, or did so earlier.
    DeclaredFailover,
    Unknown {
        used_at: Moment,
        /// The position of the slot at that time.
        position: Option<Lsn>,
    },
}

impl SlotsProgress {
    /// Returns whether a local slot is known to lack WAL.
    pub(crate) fn lacks_wal(&self, name: &str) -> bool {
        self.stuck.contains(name) || self.findings.without_wal.contains(name)
    }

    /// Returns whether no change is running in the database and its retry delay has passed.
    pub(crate) fn may_work_in(&self, database: &str, now: Moment) -> bool {
        !self.working_in.contains(database)
            && self.failed_in.get(database).is_none_or(|at| now >= *at)
    }
}
