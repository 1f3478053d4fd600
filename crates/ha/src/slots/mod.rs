//! Maintains replication slots. Member slots retain the WAL that standbys need. Permanent slots, physical and logical, exist on every
//! member that may become the primary, so their consumers can continue after a failover.
//!
//! Changes to physical slots are fast and form one step. Creating a logical slot waits for transactions, and advancing one reads WAL, so
//! both run in the background, one task per database. A standby copies a missing logical slot from the primary, which needs a restart.

mod archive;
pub(crate) mod change;
mod consumers;
mod foreign;
mod logical;
pub(crate) mod machine;
mod path;
mod physical;
mod publication;
mod race;
pub(crate) mod state;
#[cfg(test)]
mod tests;
mod unknown;
mod wanted;

use primacy_model::{Cluster, MemberName, ReplicationSlot};

use crate::citus::is_own_slot;
use crate::decision::{LocalStep, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

pub use change::{LogicalSlot, LogicalSlotChange, SlotChange};
pub(crate) use change::{describe, describe_logical};
pub use unknown::is_unknown_slot;
pub use wanted::shares_slot;

pub(crate) use logical::{is_ready, logical_slots};
pub(crate) use path::hot_standby_feedback;
pub(crate) use physical::ahead_of_holders;
pub(crate) use publication::published;
pub(crate) use race::defer_to_better_slots;
pub(crate) use wanted::problems;

/// Returns the next change, or `None` if the slots are correct or were not observed.
pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let existing = s.wal()?.slots.as_ref()?;
    // Without /config, the desired slots are unknown.
    cluster.config.as_ref()?;
    let wanted = wanted::slots(s, cluster);
    let may_change = s.memory.slots.retry_at.is_none_or(|at| s.now >= at);
    let changes = physical::plan(s, cluster, existing, &wanted);
    if may_change && !changes.is_empty() {
        why.record(Rule::SlotsChange, describe(&changes));
        for slot in existing.iter().filter(|slot| slot.lost) {
            if wanted.contains_key(&slot.name) {
                let text = "lost WAL that it had to keep (max_slot_wal_keep_size) or was invalidated; its consumer misses changes";
                why.record(Rule::SlotsLost, format!("{} {text}", slot.name));
            }
        }
        why.summary("changing replication slots");
        return Some(Step::Local(LocalStep::ChangeSlots(changes)));
    }
    logical::decide(s, cluster, existing, &wanted, why)
}

/// Returns whether the slot matches `ignore_slots`, or Citus created it on this primary.
fn is_ignored(s: &Situation<'_>, slot: &ReplicationSlot) -> bool {
    let configured = &s.global.ignore_slots;
    let is_primary = s.wal().is_some_and(|wal| wal.is_primary());
    configured
        .iter()
        .any(|matcher| matcher.matches(&slot.name, &slot.kind))
        || is_primary && is_own_slot(&slot.name, &slot.kind, &s.local.citus_databases)
}

fn others_lead(cluster: &Cluster, me: &MemberName) -> bool {
    cluster.leader_name().is_some_and(|leader| leader != me)
}
