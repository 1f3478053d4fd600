//! Bridges a short outage of the store with failsafe promises, if `failsafe_mode` is not set.
//!
//! Failsafe mode has a price that an operator must choose: a member that is not in `/failsafe` never leads without the others. A
//! bridge avoids it by a time limit. The leader's right to write ends at most [`MAX_DURATION`] after its first failed renewal, which
//! it sent before its key expired. So a member that has seen no leader key for that long needs to ask no other member.
//!
//! Patroni ignores `/failsafe` while the mode is off. The leader therefore keeps the key empty, and cannot bridge, if it has seen a
//! member that does not follow these rules. That member may return, so its absence changes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use primacy_model::{Cluster, MemberName};

use crate::situation::Situation;

/// Maximum time for which promises replace the lease. With default settings, the leader begins a clean shutdown after 70 s.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(90);

/// Returns whether every bridge has ended that this member may not know of.
pub(crate) fn has_ended(s: &Situation<'_>) -> bool {
    let unlocked_since = s.memory.race.unlocked_since;
    s.global.bridges_outages
        && unlocked_since.is_some_and(|since| s.now.since(since) >= MAX_DURATION)
}

/// Updates the set of members that did not follow these rules when they were last seen.
pub(super) fn track_unsupported(names: &mut BTreeSet<MemberName>, cluster: &Cluster) {
    // On Kubernetes, a pod is a member before its agent has published anything.
    for member in cluster
        .members
        .iter()
        .filter(|member| member.data.api_url.is_some())
    {
        match member.data.bridges {
            true => names.remove(&member.name),
            false => names.insert(member.name.clone()),
        };
    }
}
