//! Bridges a short outage of the store with failsafe promises, if `failsafe_mode` is not set.
//!
//! Failsafe mode has a price that an operator must choose: a member that is not in `/failsafe` never leads without the others. A
//! bridge avoids it by a time limit. The leader's right to write ends at most [`MAX_DURATION`] after its first failed renewal, which
//! it sent before its key expired. So a member that has seen no leader key for that long needs to ask no other member.
//!
//! The leader marks its own address in `/failsafe` with [`MARK`]. Only a marked key has the limit, because a leader without the store
//! does not learn of changes of `failsafe_mode`.
//!
//! Patroni ignores `/failsafe` while the mode is off. So the leader keeps the key empty, and cannot bridge, if a member may run Patroni.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{Cluster, MemberName, slot_name};

use crate::situation::Situation;
use crate::time::Moment;

/// A query that the REST API ignores, so that the key keeps its format.
pub(super) const MARK: &str = "?bridge=1";

/// Maximum time for which promises replace the lease. With default settings, the leader begins a clean shutdown after 80 s.
pub(super) const MAX_DURATION: Duration = Duration::from_secs(90);

pub(super) fn is_marked(members: &BTreeMap<MemberName, String>) -> bool {
    members.values().any(|url| url.ends_with(MARK))
}

/// Returns the maximum time for which a candidate waits for the end of a bridge.
pub fn bridge_delay(cluster: &Cluster) -> Duration {
    match cluster.is_unlocked() && is_marked(&cluster.failsafe) {
        true => MAX_DURATION,
        false => Duration::ZERO,
    }
}

/// Returns whether every bridge has ended that this member may not know of.
pub(super) fn has_ended(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let leaderless = s.memory.failsafe.leaderless;
    is_marked(&cluster.failsafe)
        && leaderless.is_some_and(|(from, to)| to.since(from) >= MAX_DURATION)
}

/// Extends the period without a leader by a read that has found none. A leader key that expires has existed for `ttl`, so only a longer
/// gap between two reads can hide one.
pub(super) fn extend(
    period: Option<(Moment, Moment)>,
    sent: Moment,
    now: Moment,
    ttl: Duration,
) -> (Moment, Moment) {
    let unbroken = period.filter(|(_, to)| now.since(*to) < ttl);
    (unbroken.map_or(now, |(from, _)| from), sent)
}

/// Whether each member followed these rules when this agent last saw it. An absent member may return at any time.
#[derive(Clone, Debug, Default)]
pub(super) struct Support(BTreeMap<String, bool>);

impl Support {
    pub(super) fn record(&mut self, cluster: &Cluster) {
        let retained = &cluster.status.retain_slots;
        self.0
            .retain(|name, bridges| !*bridges || retained.contains(&slot_name(name)));
        // On Kubernetes, a pod is a member before its agent has published anything.
        for member in cluster
            .members
            .iter()
            .filter(|member| member.data.api_url.is_some())
        {
            self.0.insert(member.name.to_string(), member.data.bridges);
        }
    }

    /// Returns whether all members support bridges. Retained slots show the members that left before this agent started.
    pub(super) fn is_complete(&self, cluster: &Cluster) -> bool {
        let is_known = |slot: &String| self.0.keys().any(|name| slot_name(name) == *slot);
        self.0.values().all(|bridges| *bridges) && cluster.status.retain_slots.iter().all(is_known)
    }
}
