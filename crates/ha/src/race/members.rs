//! The members that take part in a leader race.

use std::collections::BTreeMap;

use primacy_model::{Cluster, Member, MemberName};

use super::state::PeerReport;
use crate::situation::Situation;

/// Returns the other members of the race. They include those of the last healthy view, which may be alive although their keys expired.
pub(crate) fn race_members(s: &Situation<'_>, cluster: &Cluster) -> BTreeMap<MemberName, String> {
    let mut members = BTreeMap::new();
    for (name, url) in cluster.failsafe.iter().filter(|_| s.global.failsafe_mode) {
        members.insert(name.clone(), url.clone());
    }
    let views = s.last_healthy.into_iter().chain([cluster]);
    for member in views.flat_map(|view| &view.members) {
        let votes = s.needs_votes(cluster) && cluster.sync.has_member(&member.name);
        if let Some(url) = &member.data.api_url
            && (votes || !member.data.tags.nofailover())
        {
            members.insert(member.name.clone(), url.clone());
        }
    }
    members.remove(s.me());
    members
}

/// Returns all members whose reports a rule may need, so that a pass asks only once.
pub(crate) fn everybody(
    s: &Situation<'_>,
    cluster: &Cluster,
    mut first: BTreeMap<MemberName, String>,
) -> BTreeMap<MemberName, String> {
    first.extend(race_members(s, cluster));
    first.extend(s.others(cluster).filter_map(member_url));
    first
}

pub(crate) fn member_url(member: &Member) -> Option<(MemberName, String)> {
    Some((member.name.clone(), member.data.api_url.clone()?))
}

/// Returns why a member cannot be a candidate, based on its report.
pub(crate) fn failover_limitation(peer: &PeerReport) -> Option<&'static str> {
    if peer.tags.nofailover() {
        Some("not allowed to promote")
    } else if peer.watchdog_failed {
        Some("not watchdog capable")
    } else {
        None
    }
}

/// Formats the members of `/sync`, the primary first.
pub(super) fn in_sync(cluster: &Cluster) -> String {
    listed(cluster.sync.leader.iter().chain(&cluster.sync.standbys))
}

pub(super) fn listed<'a>(names: impl Iterator<Item = &'a MemberName>) -> String {
    let names: Vec<&str> = names.map(|name| name.as_str()).collect();
    if names.is_empty() {
        return "nobody".into();
    }
    names.join(", ")
}
