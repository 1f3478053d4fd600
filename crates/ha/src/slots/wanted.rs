//! Computes the slots that should exist on this member.

use std::collections::BTreeMap;

use primacy_config::{ClusterType, GlobalConfig, PermanentSlot};
use primacy_model::{Cluster, Lsn, Member, MemberName, SlotKind, State, slot_name};

use super::path;
use crate::situation::Situation;

/// Bytes by which the slot of the upstream site advances: a WAL file of the default size. Replay moves between any two passes of a
/// busy server, so a slot that followed it exactly would keep the agent from all later work.
const UPSTREAM_SLOT_STEP: u64 = 16 << 20;

/// A slot that should exist.
pub(super) struct DesiredSlot {
    pub(super) kind: SlotKind,
    pub(super) holder: SlotConsumer,
    /// The position to advance to if no consumer uses the slot here, or `None` if it is unknown.
    pub(super) position: Option<Lsn>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SlotConsumer {
    Member {
        /// According to the configuration, the member streams from this server.
        expected_active: bool,
    },
    /// A member that left recently.
    Absent,
    /// A consumer outside the cluster.
    Permanent,
}

/// All slots that should exist here, by name.
pub(super) fn slots(s: &Situation<'_>, cluster: &Cluster) -> BTreeMap<String, DesiredSlot> {
    let mut wanted = BTreeMap::new();
    if !s.global.use_slots {
        return wanted;
    }
    let own = slot_name(s.me());
    let nofailover = s.local.tags.nofailover();
    for member in others(s, cluster) {
        let expected_active = is_expected(s, cluster, member);
        let kept = s.global.member_slots_ttl.is_some()
            && (!nofailover || member.replicates_from() == Some(s.me().as_str()));
        let name = slot_name(&member.name);
        if (expected_active || kept) && name != own {
            let (expected_active, position) = match shares_slot(cluster, &member.name) {
                true => (false, member.data.xlog_location),
                false => (expected_active, position(cluster, member, &name)),
            };
            let slot = wanted.entry(name).or_insert(DesiredSlot {
                kind: SlotKind::Physical,
                holder: SlotConsumer::Member { expected_active },
                position,
            });
            slot.position = slot.position.min(position);
        }
    }
    if nofailover {
        return wanted;
    }
    let known = |name: &String| cluster.status.slots.get(name).copied();
    for name in cluster.status.retain_slots.iter().filter(|n| **n != own) {
        wanted.entry(name.clone()).or_insert_with(|| DesiredSlot {
            kind: SlotKind::Physical,
            holder: SlotConsumer::Absent,
            position: known(name),
        });
    }
    let logical_too = s.global.standby_cluster.is_none()
        && (s.is_primary() || path::slot_on_primary(cluster, s.me(), &s.local.tags).is_some());
    for (name, slot) in &s.global.permanent_slots {
        let fits = match slot.kind {
            SlotKind::Physical => *name != own && (logical_too || is_for_this_cluster(s, slot)),
            SlotKind::Logical { .. } => logical_too && !belongs_to_member(cluster, name),
        };
        if fits {
            wanted.entry(name.clone()).or_insert_with(|| DesiredSlot {
                kind: slot.kind.clone(),
                holder: SlotConsumer::Permanent,
                position: position_of_upstream(s, name).or(known(name)),
            });
        }
    }
    wanted
}

/// Returns the position of the slot for the site that this one follows, which has all WAL that arrives here. An interrupted switch of sites
/// leaves such a slot, and nothing else would advance it.
fn position_of_upstream(s: &Situation<'_>, slot: &str) -> Option<Lsn> {
    let is_upstreams = slot == primacy_model::link::slot(&s.global.upstream_site()?.name);
    let wal = s
        .wal()
        .filter(|_| is_upstreams && crate::link::streams(s))?;
    Some(Lsn(wal.replay_lsn.0 - wal.replay_lsn.0 % UPSTREAM_SLOT_STEP))
}

/// Returns the other members without the tag `nostream`.
fn others<'a>(s: &Situation<'a>, cluster: &'a Cluster) -> impl Iterator<Item = &'a Member> {
    s.others(cluster)
        .filter(|member| !member.data.tags.nostream())
}

/// Whether that member should be streaming from here.
fn is_expected(s: &Situation<'_>, cluster: &Cluster, member: &Member) -> bool {
    let source = member.replicates_from();
    if cluster.is_led_by(s.me()) {
        let has_stopped = |it: &Member| it.data.state == Some(State::Stopped);
        source.is_none_or(|name| *s.me() == *name || cluster.member(name).is_none_or(has_stopped))
    } else {
        source == Some(s.me().as_str()) && !cluster.is_led_by(&member.name)
    }
}

/// Returns how far to advance the slot of a member that streams elsewhere: to the position that the leader publishes. The member's own
/// position also counts if it cascades, or if the leader is older than Patroni 4.
fn position(cluster: &Cluster, member: &Member, slot: &str) -> Option<Lsn> {
    let published = cluster.status.slots.get(slot).copied();
    let leader_is_old = cluster
        .leader_member()
        .and_then(|leader| leader.data.version.as_deref())
        .and_then(|version| version.split('.').next()?.parse::<u32>().ok())
        .is_some_and(|major| major < 4);
    if member.replicates_from().is_some() || leader_is_old {
        published.max(member.data.xlog_location)
    } else {
        published
    }
}

/// Returns whether the slot's `cluster_type` matches this cluster.
fn is_for_this_cluster(s: &Situation<'_>, slot: &PermanentSlot) -> bool {
    slot.cluster_type
        .is_none_or(|wanted| (wanted == ClusterType::Standby) == s.global.standby_cluster.is_some())
}

fn belongs_to_member(cluster: &Cluster, name: &str) -> bool {
    cluster
        .members
        .iter()
        .any(|member| !member.data.tags.nostream() && slot_name(&member.name) == *name)
}

/// Returns messages about conflicting slot names.
pub(crate) fn problems(cluster: &Cluster, global: &GlobalConfig) -> Vec<String> {
    if !global.use_slots {
        return Vec::new();
    }
    let mut problems = Vec::new();
    let mut names: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for member in &cluster.members {
        if !member.data.tags.nostream() {
            let sharing = names.entry(slot_name(&member.name)).or_default();
            sharing.push(member.name.as_str());
        }
    }
    for (slot, members) in names.iter().filter(|(_, members)| members.len() > 1) {
        problems.push(format!(
            "Following cluster members share a replication slot name: {} ('{slot}')",
            members.join(", ")
        ));
    }
    for (name, slot) in &global.permanent_slots {
        if slot.kind != SlotKind::Physical && names.contains_key(name) {
            problems.push(format!(
                "Permanent logical replication slot '{name}' is conflicting with physical replication slot for \
                 cluster member; it is not created"
            ));
        }
    }
    problems
}

/// Returns whether another member's name yields the same slot name. Only one connection can use a slot, so such members stream without
/// it. The slot follows the position of the slowest, and keeps the WAL for all of them.
pub fn shares_slot(cluster: &Cluster, name: &MemberName) -> bool {
    let slot = slot_name(name);
    let mut others = cluster.members.iter().filter(|other| other.name != *name);
    others.any(|other| slot_name(&other.name) == slot)
}
