//! The slot positions that the leader publishes in `/status`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use primacy_config::{ClusterType, GlobalConfig};
use primacy_model::{Cluster, Lsn, SlotKind, Status, WalStatus, slot_name};

use super::state::SlotsProgress;
use crate::situation::Local;
use crate::time::Moment;

/// Time for which an expired slot is reported. Its member may have left for good.
const EXPIRED_SLOT_MAX_AGE: Duration = Duration::from_secs(3600);

/// The smallest `wal_segment_size`, of which each other size is a multiple.
const MIN_SEGMENT_BYTES: u64 = 1 << 20;

/// Builds `/status` with the slot positions, the leader's position under its own slot name, and the member slots to retain.
pub(crate) fn published(
    local: &Local,
    wal: &WalStatus,
    cluster: &Cluster,
    global: &GlobalConfig,
    SlotsProgress { seen, expired, .. }: &mut SlotsProgress,
    now: Moment,
) -> Status {
    let own = slot_name(&local.name);
    let streaming: BTreeSet<String> = cluster
        .members
        .iter()
        .filter(|member| !member.data.tags.nostream())
        .map(|member| slot_name(&member.name))
        .collect();
    let mut slots = BTreeMap::new();
    for slot in wal.slots.as_deref().unwrap_or_default() {
        let (permanent, lsn) = match slot.kind {
            SlotKind::Physical => (true, slot.restart_lsn),
            SlotKind::Logical { .. } => (!streaming.contains(&slot.name), slot.confirmed_flush_lsn),
        };
        let keep = global.member_slots_ttl.is_some()
            || permanent && global.permanent_slots.contains_key(&slot.name);
        if keep && let Some(lsn) = lsn {
            slots.insert(slot.name.clone(), lsn);
        }
    }
    slots.insert(own.clone(), within_last_segment(wal.position()));

    for name in &cluster.status.retain_slots {
        seen.entry(name.clone()).or_insert(now);
    }
    seen.retain(|name, _| Some(name.as_str()) != cluster.forgotten_member());
    seen.extend(streaming.into_iter().map(|name| (name, now)));
    if cluster.member(&local.name).is_none() {
        // The leader's own member key may be briefly missing.
        seen.insert(own, now);
    }
    let ttl = global.member_slots_ttl.unwrap_or(Duration::ZERO);
    let ended = seen.extract_if(.., |_, at| now.since(*at) >= ttl);
    expired.extend(ended.map(|(name, _)| (name, now)));
    expired.retain(|name, at| {
        let is_kept = global.permanent_slots.contains_key(name)
            || cluster
                .members
                .iter()
                .any(|it| slot_name(&it.name) == *name);
        !is_kept && !ttl.is_zero() && now.since(*at) < EXPIRED_SLOT_MAX_AGE
    });
    let retain = seen.keys().filter(|name| !is_permanent(global, name));
    Status {
        optime: wal.position(),
        slots,
        retain_slots: retain.cloned().collect(),
        current_site: local.site.clone(),
        flushed: None,
        archived: super::archive::published(wal, cluster),
    }
}

/// Returns a position in the WAL file that has the last record before `end`. The WAL of an idle primary with `archive_timeout` ends
/// exactly with a file. After a failover, it rejoins only if its successor has kept that file for the comparison.
fn within_last_segment(end: Lsn) -> Lsn {
    match end.0.is_multiple_of(MIN_SEGMENT_BYTES) {
        true => Lsn(end.0.saturating_sub(1)),
        false => end,
    }
}

/// Returns whether this is a permanent physical slot for this type of cluster.
fn is_permanent(global: &GlobalConfig, name: &str) -> bool {
    global.permanent_slots.get(name).is_some_and(|slot| {
        let elsewhere =
            slot.cluster_type == Some(ClusterType::Standby) && global.standby_cluster.is_none();
        slot.kind == SlotKind::Physical && !elsewhere
    })
}
