//! The leader's state in failsafe mode.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::MemberName;

use super::bridge;
use crate::time::Moment;

/// The leader's record of its requests for promises.
#[derive(Clone, Debug, Default)]
pub(crate) struct PromiseRequests {
    /// The answers are awaited.
    pub(super) is_pending: bool,
    /// When the last request was sent, and for how long the leader may rely on its promises.
    pub(super) last: Option<(Moment, Duration)>,
    /// The last renewal found no lock. The next one shows whether another member holds it.
    pub(super) found_no_lock: bool,
    /// The members in writes of `/failsafe` whose outcome is unknown.
    pub(super) written: BTreeMap<MemberName, String>,
    /// The last of them, and when it was sent.
    pub(super) last_written: Option<(BTreeMap<MemberName, String>, Moment)>,
    /// One of those writes empties the key.
    pub(super) emptied: bool,
    /// One of those writes marks the key as that of a bridge.
    pub(super) marked: bool,
    /// `/failsafe` as it was last seen.
    pub(super) seen: BTreeMap<MemberName, String>,
    /// The key was there.
    pub(super) has_seen: bool,
    pub(super) support: bridge::Support,
}
