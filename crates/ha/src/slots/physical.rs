//! Plans the fast changes: dropping slots, and creating and advancing physical ones.

use std::collections::BTreeMap;

use primacy_config::GlobalConfig;
use primacy_model::{Cluster, Lsn, ReplicationSlot, SlotKind};

use super::wanted::{DesiredSlot, SlotConsumer};
use super::{SlotChange, archive, foreign, is_ignored, logical, others_lead, unknown};
use crate::situation::Situation;

pub(super) fn plan(
    s: &Situation<'_>,
    cluster: &Cluster,
    existing: &[ReplicationSlot],
    wanted: &BTreeMap<String, DesiredSlot>,
) -> Vec<SlotChange> {
    let mut changes: Vec<SlotChange> = existing
        .iter()
        .filter(|slot| {
            !slot.active
                && (logical::blocks_synchronization(s, cluster, slot)
                    || !is_ignored(s, slot)
                        && should_drop(s, cluster, slot, wanted.get(&slot.name)))
        })
        .map(|slot| SlotChange::Drop {
            name: slot.name.clone(),
        })
        .collect();
    changes.extend(foreign::adoptions(s, existing, wanted));
    for (name, wanted) in wanted {
        // A foreign slot is advanced or recreated only after it is adopted.
        if wanted.kind != SlotKind::Physical || foreign::is_foreign(s, name) {
            continue;
        }
        match existing.iter().find(|slot| slot.name == *name) {
            None => changes.push(SlotChange::CreatePhysical { name: name.clone() }),
            Some(slot) if slot.kind == SlotKind::Physical && !slot.lost && !is_ignored(s, slot) => {
                changes.extend(reconcile(s, cluster, slot, wanted));
            }
            Some(_) => {}
        }
    }
    changes
}

/// Returns whether to drop an inactive slot.
fn should_drop(
    s: &Situation<'_>,
    cluster: &Cluster,
    slot: &ReplicationSlot,
    wanted: Option<&DesiredSlot>,
) -> bool {
    if slot.failover && !s.is_primary() && (slot.synced || wanted.is_none()) {
        // Only PostgreSQL can keep this slot current. A slot created here before a demotion blocks that.
        return !slot.synced && others_lead(cluster, s.me()) && !s.global.pause;
    }
    if foreign::is_foreign(s, &slot.name) {
        return false;
    }
    match wanted {
        Some(wanted) if wanted.kind != slot.kind => true,
        // A lost slot no longer retains anything.
        Some(_) => slot.lost && !s.global.pause,
        // An external consumer relies on the slot, regardless of this member's tags.
        None if s.is_primary() && is_configured(s, slot) => false,
        None => !s.global.pause && !unknown::may_be_needed(s, cluster, slot),
    }
}

fn is_configured(s: &Situation<'_>, slot: &ReplicationSlot) -> bool {
    s.global
        .permanent_slots
        .get(&slot.name)
        .is_some_and(|configured| configured.kind == slot.kind)
}

/// Returns the change, if any, that an existing and desired physical slot needs.
fn reconcile(
    s: &Situation<'_>,
    cluster: &Cluster,
    slot: &ReplicationSlot,
    wanted: &DesiredSlot,
) -> Option<SlotChange> {
    let expected_active = wanted.holder
        == SlotConsumer::Member {
            expected_active: true,
        };
    if expected_active || slot.active {
        return None;
    }
    let name = slot.name.clone();
    let in_charge = cluster.leader.is_some() && (!cluster.is_led_by(s.me()) || s.is_primary());
    // An xmin that no consumer advances blocks vacuum forever. Keep it only for a consumer that may return to this server: an absent member
    // within member_slots_ttl, or an external one at any time.
    let stale_xmin = slot.has_xmin
        && in_charge
        && match wanted.holder {
            SlotConsumer::Member { .. } => true,
            SlotConsumer::Absent => false,
            SlotConsumer::Permanent => !s.is_primary(),
        };
    let Some(at) = slot.restart_lsn.filter(|_| !stale_xmin) else {
        // The recreated slot reserves WAL immediately.
        return Some(SlotChange::Drop { name });
    };
    let mut to = wanted.position?.min(reached(s));
    if wanted.holder != SlotConsumer::Permanent {
        to = archive::held_back(s.wal()?, cluster, to);
    }
    (to > at).then_some(SlotChange::Advance { name, to })
}

/// Returns the slots that start after the position that the leader last published for them. The WAL in between may be missing here.
pub(crate) fn ahead_of_holders(
    cluster: &Cluster,
    global: &GlobalConfig,
    existing: &[ReplicationSlot],
) -> Vec<String> {
    let matters = |name: &String| {
        global.permanent_slots.contains_key(name) || cluster.status.retain_slots.contains(name)
    };
    existing
        .iter()
        .filter(|slot| slot.kind == SlotKind::Physical && !slot.active && matters(&slot.name))
        .filter(|slot| {
            let holder = cluster.status.slots.get(&slot.name);
            slot.restart_lsn
                .zip(holder)
                .is_some_and(|(here, there)| here > *there)
        })
        .map(|slot| slot.name.clone())
        .collect()
}

/// Returns the furthest position to which a local slot can advance.
pub(super) fn reached(s: &Situation<'_>) -> Lsn {
    match s.wal() {
        Some(wal) if wal.is_primary() => wal.flush_lsn,
        Some(wal) => wal.replay_lsn,
        None => Lsn::ZERO,
    }
}
