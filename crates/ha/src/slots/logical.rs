//! Maintains permanent logical slots.
//!
//! Before PostgreSQL 17, they exist only on the primary. The agent copies each slot's file to the standbys and advances the copies. A copy
//! is safe for decoding once the primary retains the catalog rows that it needs. That is true when the `catalog_xmin` of the
//! standby's physical slot, set by `hot_standby_feedback`, has reached that of the primary's logical slot and not passed the copy's. The
//! standby must also have the WAL from the copy's `restart_lsn` on.
//!
//! From version 17 on, they get the option `failover`, without which PostgreSQL lets their consumers run ahead of the standbys
//! ([`super::consumers`]). With `sync_replication_slots`, PostgreSQL copies such slots to the primary's direct standbys itself. It stops
//! doing so for all of them while the standby has another slot with the name of one, so the agent's copies give way there.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, ReplicationSlot, ReplicationState, Role, SlotKind, State, slot_name};

use super::wanted::DesiredSlot;
use super::{
    LogicalSlot, LogicalSlotChange, describe_logical, foreign, is_ignored, others_lead, path,
    physical,
};
use crate::decision::{BackgroundStep, Job, Source, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{bootstrap, follow, operation};

/// Passes between two searches for the primary's failover slots. Each needs a connection, and the option rarely changes.
const SEARCH_PASSES: u32 = 6;
/// Maximum time for which a copy waits until the other standbys stream. Meanwhile, a failover to this member would lose the slot.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);
/// The first version of PostgreSQL with failover slots, as `server_version_num`.
pub(super) const FAILOVER_SLOTS: u32 = 170_000;

pub(super) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    existing: &[ReplicationSlot],
    wanted: &BTreeMap<String, DesiredSlot>,
    why: &mut Reasons,
) -> Option<Step> {
    if let Some(step) = in_background(s, cluster, existing, wanted, why) {
        return Some(step);
    }
    if s.is_primary() {
        return None;
    }
    let leader = cluster
        .leader_member()
        .filter(|leader| leader.name != *s.me() && leader.data.role == Some(Role::Primary))?;
    let source = bootstrap::member_source(leader, true)?;
    copy(s, cluster, existing, wanted, &source, why)
        .or_else(|| compare(s, cluster, existing, source, why))
}

/// Creates and advances logical slots, one database per step.
fn in_background(
    s: &Situation<'_>,
    cluster: &Cluster,
    existing: &[ReplicationSlot],
    wanted: &BTreeMap<String, DesiredSlot>,
    why: &mut Reasons,
) -> Option<Step> {
    let mut work: BTreeMap<&String, Vec<LogicalSlotChange>> = BTreeMap::new();
    for (name, wanted) in wanted {
        let SlotKind::Logical { database, plugin } = &wanted.kind else {
            continue;
        };
        let slot = existing.iter().find(|slot| slot.name == *name);
        let change = match slot {
            None if s.is_primary() => Some(LogicalSlotChange::Create {
                name: name.clone(),
                plugin: plugin.clone(),
                failover: failover_option(s, cluster, name) == Some(true),
            }),
            None => None,
            Some(slot) if s.is_primary() => {
                let is_own = slot.kind == wanted.kind && !slot.lost && !is_ignored(s, slot);
                let failover = failover_option(s, cluster, name);
                let failover =
                    failover.filter(|it| *it != slot.failover && is_own && !s.global.pause);
                failover.map(|failover| LogicalSlotChange::SetFailover {
                    name: name.clone(),
                    failover,
                })
            }
            Some(slot) => advance(s, slot, wanted),
        };
        if let Some(change) = change {
            work.entry(database).or_default().push(change);
        }
    }
    let (database, changes) = work
        .into_iter()
        .find(|(database, _)| s.memory.slots.may_work_in(database, s.now))?;
    why.record(
        Rule::SlotsChange,
        format!("in database {database}: {}", describe_logical(&changes)),
    );
    why.summary("changing logical replication slots");
    Some(Step::Background(BackgroundStep::ChangeLogicalSlots {
        database: database.clone(),
        changes,
    }))
}

/// Returns the option `failover` that a declared slot of this primary must have, or `None` if either value will do.
fn failover_option(s: &Situation<'_>, cluster: &Cluster, name: &str) -> Option<bool> {
    let wal = s.wal().filter(|wal| wal.server_version >= FAILOVER_SLOTS)?;
    // Patroni and releases before 0.8.0 copy no failover slot, so a failover to such a member would lose the slot.
    let reaches_all_standbys = wal.sync_replication_slots
        || (s.others(cluster)).all(|member| member.data.is_of_release(0, 8));
    match s.global.permanent_slots.get(name)?.allows_failover_option && reaches_all_standbys {
        true => (s.global.synchronous_mode != SynchronousMode::Off).then_some(true),
        false => Some(false),
    }
}

/// Advances a standby's slot to the primary's position, but not beyond the local replay position.
fn advance(
    s: &Situation<'_>,
    slot: &ReplicationSlot,
    wanted: &DesiredSlot,
) -> Option<LogicalSlotChange> {
    let usable = slot.kind == wanted.kind && !slot.lost && !slot.active && !slot.synced;
    if !usable || s.memory.slots.lacks_wal(&slot.name) || is_ignored(s, slot) {
        return None;
    }
    let to = wanted.position?.min(physical::reached(s));
    (to > slot.confirmed_flush_lsn?).then(|| LogicalSlotChange::Advance {
        name: slot.name.clone(),
        to,
    })
}

/// Copies slots that are missing or whose WAL is gone. This restarts the server.
fn copy(
    s: &Situation<'_>,
    cluster: &Cluster,
    existing: &[ReplicationSlot],
    wanted: &BTreeMap<String, DesiredSlot>,
    source: &Source,
    why: &mut Reasons,
) -> Option<Step> {
    let promised = s
        .memory
        .failsafe
        .promise
        .as_ref()
        .is_some_and(|promise| s.now < promise.until);
    // A primary without a store relies on this member to run and to answer.
    if s.global.pause || promised {
        return None;
    }
    let skips_failover_slot = synchronizes(s, cluster);
    let slots: Vec<LogicalSlot> = wanted
        .iter()
        .filter_map(|(name, wanted)| {
            let SlotKind::Logical { database, plugin } = &wanted.kind else {
                return None;
            };
            // A published position shows that the primary has the slot, or recently had it.
            wanted.position?;
            let last = s.memory.slots.copy_at.get(name);
            if last.is_some_and(|again| s.now < *again) {
                return None;
            }
            let findings = &s.memory.slots.findings;
            let stuck = s.memory.slots.lacks_wal(name) && !findings.far_behind.contains(name);
            let absent = existing.iter().all(|slot| slot.name != *name);
            let is_skipped = skips_failover_slot && findings.failover.contains(name);
            ((absent || stuck) && !is_skipped).then(|| LogicalSlot {
                name: name.clone(),
                database: database.clone(),
                plugin: plugin.clone(),
                stuck: !absent,
                skips_failover_slot,
            })
        })
        .collect();
    if slots.is_empty() || awaits_turn(s, cluster, &slots) {
        return None;
    }
    if let Some(step) = operation::leave_sync(s, cluster, why) {
        return Some(step);
    }
    let names: Vec<&str> = slots.iter().map(|slot| slot.name.as_str()).collect();
    why.record(
        Rule::SlotsCopy,
        format!(
            "slots that are missing here or have lost their WAL: {}",
            names.join(", ")
        ),
    );
    why.summary(format!(
        "Copying logical slots {} from the primary",
        names.join(", ")
    ));
    Some(Step::StartJob(Job::CopyLogicalSlots {
        source: source.clone(),
        slots,
        upstream: Box::new(follow::upstream(s, cluster)),
    }))
}

/// Returns whether another standby should restart first. All of them see a new slot at once, so they begin one pass apart, by their names.
fn awaits_turn(s: &Situation<'_>, cluster: &Cluster, slots: &[LogicalSlot]) -> bool {
    let times = (slots.iter()).filter_map(|it| s.memory.slots.published_at.get(&it.name));
    let Some(age) = times.map(|at| s.now.since(*at)).max() else {
        return false;
    };
    let standbys = Vec::from_iter(s.others(cluster).filter(|it| {
        !cluster.is_led_by(&it.name) && !it.data.tags.nofailover() && !it.data.tags.nostream()
    }));
    let earlier = standbys.iter().filter(|it| it.name < *s.me());
    let delay = s.global.loop_wait * earlier.count() as u32;
    let all_stream = standbys.iter().all(|it| {
        it.data.state == Some(State::Running)
            && it.data.replication_state == Some(ReplicationState::Streaming)
    });
    age < delay || !all_stream && age < delay + TURN_TIMEOUT
}

/// Requests the primary's slots if a local one is not known to be safe, or if the primary may have failover slots that are not synchronized.
fn compare(
    s: &Situation<'_>,
    cluster: &Cluster,
    existing: &[ReplicationSlot],
    source: Source,
    why: &mut Reasons,
) -> Option<Step> {
    let slots = &s.memory.slots;
    let (logical, passes, text): (Vec<String>, _, _) = match slots.unready.is_empty() {
        true => (
            possible_failover_slots(s, cluster, existing),
            SEARCH_PASSES,
            "slots that may be failover slots on the primary",
        ),
        false => (
            slots.unready.keys().cloned().collect(),
            1,
            "slots that are not yet known to be safe after a failover",
        ),
    };
    let due = slots
        .compared_at
        .is_none_or(|at| s.now.since(at) >= s.global.loop_wait * passes);
    if logical.is_empty() || slots.comparing || !due {
        return None;
    }
    let physical = path::slot_on_primary(cluster, s.me(), &s.local.tags)?;
    why.record(
        Rule::SlotsCompare,
        format!("{text}: {}", logical.join(", ")),
    );
    why.summary("asking the primary about logical slots");
    Some(Step::Background(BackgroundStep::CompareLogicalSlots {
        source,
        physical,
        logical,
    }))
}

/// Returns the local slots that PostgreSQL does not synchronize, and the leader's slots that are missing here and are not a member's.
fn possible_failover_slots(
    s: &Situation<'_>,
    cluster: &Cluster,
    existing: &[ReplicationSlot],
) -> Vec<String> {
    if s.wal()
        .is_none_or(|wal| wal.server_version < FAILOVER_SLOTS)
    {
        return Vec::new();
    }
    let missing = cluster.status.slots.keys().filter(|name| {
        existing.iter().all(|slot| slot.name != **name)
            && cluster
                .members
                .iter()
                .all(|it| slot_name(&it.name) != **name)
            && !cluster.status.retain_slots.contains(name)
            && !s.local.tags.nofailover()
    });
    let local = logical_slots(existing).map(|slot| &slot.name);
    local.chain(missing).cloned().collect()
}

/// Returns whether PostgreSQL copies the primary's failover slots to this standby. It cannot do so in a cascade.
fn synchronizes(s: &Situation<'_>, cluster: &Cluster) -> bool {
    s.wal().is_some_and(|wal| wal.sync_replication_slots)
        && path::slot_on_primary(cluster, s.me(), &s.local.tags) == Some(slot_name(s.me()))
}

/// Returns whether a slot of this standby keeps PostgreSQL from synchronizing the primary's slot of that name.
pub(super) fn blocks_synchronization(
    s: &Situation<'_>,
    cluster: &Cluster,
    slot: &ReplicationSlot,
) -> bool {
    let findings = &s.memory.slots.findings;
    findings.synchronizes
        && findings.failover.contains(&slot.name)
        && slot.kind != SlotKind::Physical
        && !slot.synced
        // Of other programs' slots, only the original from this member's time as the primary is certainly replaced by the primary's.
        && (slot.failover || !is_ignored(s, slot) && !foreign::is_foreign(s, &slot.name))
        && others_lead(cluster, s.me())
        && !s.global.pause
        && synchronizes(s, cluster)
}

/// Returns the logical slots, except those that PostgreSQL synchronizes itself.
pub(crate) fn logical_slots(slots: &[ReplicationSlot]) -> impl Iterator<Item = &ReplicationSlot> {
    slots
        .iter()
        .filter(|slot| slot.kind != SlotKind::Physical && !slot.synced)
}

/// Returns whether a copy is safe after a promotion. The physical slot must retain the catalog rows that the copy needs, and have reached
/// the `catalog_xmin` that the primary's logical slot had when the retention began.
pub(crate) fn is_ready(primary_logical: u64, primary_physical: u64, local: u64) -> bool {
    precedes_or_equals(primary_logical, primary_physical)
        && precedes_or_equals(primary_physical, local)
}

/// Compares transaction IDs with 32-bit wraparound.
fn precedes_or_equals(a: u64, b: u64) -> bool {
    (a as u32).wrapping_sub(b as u32) as i32 <= 0
}
