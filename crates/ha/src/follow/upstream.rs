//! Chooses the server from which a standby receives WAL.

use primacy_model::{Cluster, Member};

use crate::decision::Upstream;
use crate::situation::Situation;
use crate::standby_cluster::remote;

/// Returns the upstream that this member should follow.
pub(crate) fn upstream(s: &Situation<'_>, cluster: &Cluster) -> Upstream {
    if s.local.tags.nostream() {
        return Upstream::Nobody;
    }
    if remote::follows_remote(s, cluster) {
        return remote::upstream(s.global, cluster.is_led_by(s.me()));
    }
    if s.has_diverged() {
        // PostgreSQL would stream from a timeline that only has the same number.
        return Upstream::Nobody;
    }
    let named = s.local.tags.replicatefrom().filter(|name| *s.me() != *name);
    named
        .and_then(|name| cluster.member(name))
        .and_then(reachable)
        .or_else(|| {
            cluster
                .leader_member()
                .filter(|leader| leader.name != *s.me())
                .and_then(reachable)
        })
        .unwrap_or_default()
}

pub(super) fn reachable(member: &Member) -> Option<Upstream> {
    let connection = member.data.connection()?;
    Some(Upstream::Member {
        name: member.name.clone(),
        connection,
    })
}
