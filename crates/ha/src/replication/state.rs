//! What a primary knows about its synchronous standbys.

use std::collections::BTreeSet;

use primacy_model::{Lsn, MemberName};

use crate::time::Moment;

/// The progress of changes to the synchronous standbys.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SyncProgress {
    /// `synchronous_standby_names` that the agent manages; `None` while it manages none.
    pub managed: Option<String>,
    /// The value known to be in effect in this postmaster. Sessions show a new value before commits use it.
    pub effective_names: Option<String>,
    /// The value to which `position` and `confirmed` refer.
    pub names: Option<String>,
    /// The flush position when `names` was in effect in every walsender. A standby that reaches it has all earlier acknowledged commits.
    pub position: Option<Lsn>,
    /// The standbys that have reached `position`.
    pub confirmed: BTreeSet<MemberName>,
    /// A write of `/sync` may still be applied: its response was lost, or the lock is new and another agent may have sent one.
    pub write_outcome_unknown: bool,
    /// When the last attempt to put `synchronous_standby_names` into effect failed.
    pub names_failed_at: Option<Moment>,
    /// The names failed before a promotion, and strict mode does not permit a primary without effective names.
    pub names_prevent_promotion: bool,
}

impl SyncProgress {
    pub(crate) fn obeys(&self, names: &str) -> bool {
        self.effective_names.as_deref() == Some(names)
    }
}
