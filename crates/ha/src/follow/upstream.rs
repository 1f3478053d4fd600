//! Chooses the server from which a standby receives WAL.

use primacy_model::{Cluster, Member, ReplicationState, Role, State};

use super::primary_timeline;
use crate::decision::Upstream;
use crate::situation::Situation;
use crate::standby_cluster::remote;
use crate::{RewindState, rewind};

/// Returns the upstream that this member should follow.
pub(crate) fn upstream(s: &Situation<'_>, cluster: &Cluster) -> Upstream {
    if s.local.tags.nostream() {
        return Upstream::Nobody;
    }
    if s.has_diverged() {
        // PostgreSQL would stream from a timeline that only has the same number.
        return Upstream::Nobody;
    }
    let awaits_remote = rewind::awaits_remote(s);
    if remote::follows_remote(s, cluster) {
        let mut upstream = remote::upstream(s.global, cluster.is_led_by(s.me()));
        if let Upstream::Remote(remote) = &mut upstream
            && awaits_remote
        {
            (remote.connection, remote.slot) = (None, None);
        }
        return upstream;
    }
    let awaits_leader = rewind::awaits_leader(s, cluster);
    // A rewound server accepts no connections before it has more WAL of its source.
    if awaits_leader && s.memory.divergence.state() == RewindState::Succeeded {
        return remote::upstream(s.global, false);
    }
    if awaits_remote
        || awaits_leader
        || s.global.standby_cluster.is_none() && s.memory.divergence.needs_proof()
    {
        return Upstream::Nobody;
    }
    let named = s.local.tags.replicatefrom().filter(|name| *s.me() != *name);
    named
        .and_then(|name| cluster.member(name))
        .filter(|member| relays_leader(s, cluster, member))
        .and_then(reachable)
        .or_else(|| {
            cluster
                .leader_member()
                .filter(|leader| leader.name != *s.me())
                .and_then(reachable)
        })
        .unwrap_or_default()
}

/// Returns whether the member in `replicatefrom` passes on the leader's WAL. A deposed primary, or a standby that followed it, would make
/// this member diverge.
///
/// A stream begins only when that member streams on the leader's timeline itself. It then continues through a restart of either server,
/// until that member has stopped, or a comparison with the leader disconnects it.
fn relays_leader(s: &Situation<'_>, cluster: &Cluster, member: &Member) -> bool {
    let data = &member.data;
    let position = data.xlog_location.unwrap_or_default();
    if data.role != Some(Role::Replica)
        || matches!(data.state, Some(State::CreatingReplica | State::Stopped))
        || data.withdrawn.is_some()
        || cluster
            .left_timeline_before(data.timeline, position)
            .is_some()
    {
        return false;
    }
    let configured = s.memory.follow.configured.as_ref();
    if matches!(configured, Some((Upstream::Member { name, .. }, _)) if *name == member.name) {
        return true;
    }
    // A member that has returned serves nothing until it has caught up. Its key has been written since this member's own.
    let published = cluster.member(s.me()).and_then(|it| it.data.xlog_location);
    let follows_leader =
        matches!(configured, Some((Upstream::Member { name, .. }, _)) if cluster.is_led_by(name));
    if follows_leader && data.xlog_location < published {
        return false;
    }
    // The number alone may belong to another timeline.
    let receives =
        data.replication_state == Some(ReplicationState::Streaming) || data.tags.nostream();
    receives && primary_timeline(cluster).is_none_or(|timeline| data.timeline == Some(timeline))
}

pub(super) fn reachable(member: &Member) -> Option<Upstream> {
    let connection = member.data.connection()?;
    Some(Upstream::Member {
        name: member.name.clone(),
        connection,
    })
}
