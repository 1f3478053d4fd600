//! Slots that neither a member nor the configuration accounts for. Such a slot may belong to a consumer that is reading its snapshot or
//! reconnecting, and dropping it loses that consumer's changes for good. So it gets the time that an absent member gets.
//!
//! A slot goes at once if it was accounted for earlier, or if another member leads: its consumer has moved to that member.

use primacy_config::GlobalConfig;
use primacy_model::{Cluster, ReplicationSlot, SlotKind, slot_name};

use super::state::SlotUse;
use crate::citus::is_own_slot;
use crate::decision::LogLevel;
use crate::machine::{Action, Machine};
use crate::situation::Situation;
use crate::time::Moment;

/// Returns whether no member, no setting, and no program that manages its own slots accounts for this slot.
pub fn is_unknown_slot(
    slot: &ReplicationSlot,
    cluster: &Cluster,
    global: &GlobalConfig,
    citus_databases: &[String],
) -> bool {
    let (name, kind) = (&slot.name, &slot.kind);
    let mut members = cluster.members.iter();
    let is_known = global.permanent_slots.contains_key(name)
        || cluster.status.retain_slots.contains(name)
        || members.any(|it| slot_name(&it.name) == *name)
        || global.ignore_slots.iter().any(|it| it.matches(name, kind))
        || is_own_slot(name, kind, citus_databases)
        || slot.failover
        || is_for_table_copy(slot);
    !is_known
}

/// Returns whether an inactive slot that is not wanted may still have a consumer.
pub(super) fn may_be_needed(s: &Situation<'_>, cluster: &Cluster, slot: &ReplicationSlot) -> bool {
    if slot.failover {
        // A declared slot has that option from the agent, and goes with its declaration, unless PostgreSQL keeps it on the standbys.
        return s.memory.slots.uses.get(&slot.name) != Some(&SlotUse::DeclaredFailover)
            || s.wal().is_none_or(|wal| wal.sync_replication_slots);
    }
    if is_for_table_copy(slot) {
        // A standby can be a publisher too. The subscription's main slot is in use there.
        let mut slots = s
            .wal()
            .into_iter()
            .flat_map(|wal| wal.slots.iter().flatten());
        return !super::others_lead(cluster, s.me())
            || slots.any(|other| other.active && other.kind == slot.kind);
    }
    match (
        s.memory.slots.uses.get(&slot.name),
        s.global.member_slots_ttl,
    ) {
        (Some(SlotUse::Unknown { used_at, .. }), Some(ttl)) => s.now.since(*used_at) < ttl,
        _ => false,
    }
}

/// Returns whether a subscriber created the slot for the first copy of a table: `pg_OID_sync_OID_SYSID`. The slot is inactive during the
/// copy, however long that takes, and the subscriber drops it afterwards.
fn is_for_table_copy(slot: &ReplicationSlot) -> bool {
    let parts: Vec<&str> = slot.name.split('_').collect();
    slot.kind != SlotKind::Physical
        && matches!(parts[..], ["pg", subscription, "sync", table, system]
            if [subscription, table, system].iter().all(|part| part.parse::<u64>().is_ok()))
}

impl Machine {
    /// Records when each unknown slot was last used, and warns of a new one.
    pub(crate) fn note_slot_uses(&mut self, now: Moment, actions: &mut Vec<Action>) {
        let existing = self.server.wal.as_ref().and_then(|wal| wal.slots.as_ref());
        let cluster = self.view.as_ref().filter(|view| view.config.is_some());
        let (Some(existing), Some(cluster)) = (existing, cluster) else {
            return;
        };
        let (global, uses) = (&self.global, &mut self.memory.slots.uses);
        let before = std::mem::take(uses);
        if super::others_lead(cluster, &self.local.name) {
            return;
        }
        for slot in existing {
            let (name, citus) = (&slot.name, &self.local.citus_databases);
            let is_known = !is_unknown_slot(slot, cluster, global, citus)
                || self.server.foreign_slots.contains(name);
            // A consumer that polls with SQL is rarely seen active, but it moves the slot.
            let position = slot.confirmed_flush_lsn.or(slot.restart_lsn);
            let used_now = SlotUse::Unknown {
                used_at: now,
                position,
            };
            let current = match before.get(name) {
                _ if slot.failover && global.permanent_slots.contains_key(name) => {
                    SlotUse::DeclaredFailover
                }
                Some(SlotUse::DeclaredFailover) => SlotUse::DeclaredFailover,
                _ if is_known => SlotUse::Known,
                Some(SlotUse::Unknown { position: last, .. })
                    if slot.active || *last != position =>
                {
                    used_now
                }
                Some(earlier) => *earlier,
                None => {
                    actions.extend(global.member_slots_ttl.map(|ttl| {
                        let text = format!(
                            "replication slot {name} belongs to no member. A failover loses it, and it is dropped after {} s without a \
                             consumer (member_slots_ttl). To keep it, add it to slots or ignore_slots",
                            ttl.as_secs()
                        );
                        Action::Log(LogLevel::Warning, text)
                    }));
                    used_now
                }
            };
            uses.insert(name.clone(), current);
        }
    }
}
