//! What a primary knows about its synchronous standbys.

use std::collections::BTreeSet;

use primacy_model::{Lsn, MemberName};

use crate::time::Moment;

/// What is known of the synchronous standbys.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SyncProgress {
    /// `synchronous_standby_names` that the agent manages; `None` while it manages none.
    pub managed: Option<String>,
    /// The value that this postmaster is known to obey: sessions show another one earlier than commits wait for
    /// it.
    pub effective_names: Option<String>,
    /// The value that the confirmations below are for.
    pub names: Option<String>,
    /// The flush position once that value was in effect in every walsender: who has it has everything that
    /// was acknowledged before.
    pub position: Option<Lsn>,
    /// The standbys that have confirmed it.
    pub confirmed: BTreeSet<MemberName>,
    /// What became of a write of `/sync` is not known, or the lock is new and other agents may have sent one: it may
    /// arrive yet, over what `/sync` holds now.
    pub write_outcome_unknown: bool,
    /// When the last attempt to put `synchronous_standby_names` into effect failed.
    pub names_failed_at: Option<Moment>,
    /// That was before a promotion, and strict mode does not permit a primary without effective names.
    pub names_prevent_promotion: bool,
}

impl SyncProgress {
    pub(crate) fn obeys(&self, names: &str) -> bool {
        self.effective_names.as_deref() == Some(names)
    }
}
