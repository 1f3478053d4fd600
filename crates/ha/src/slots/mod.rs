//! Maintains replication slots. Member slots retain the WAL that standbys need. Permanent slots, physical and logical, exist on every
//! member that may become the primary, so their consumers can continue after a failover.
//!
//! Changes to physical slots are fast and form one step. Creating a logical slot waits for transactions, and advancing one reads WAL, so
//! both run in the background, one task per database. A standby copies a missing logical slot from the primary, which needs a restart.

mod foreign;
mod logical;
pub(crate) mod machine;
mod path;
mod physical;
mod publication;
mod race;
pub(crate) mod state;
mod wanted;

use primacy_model::{Cluster, Lsn, ReplicationSlot};

use crate::citus::is_own_slot;
use crate::decision::{LocalStep, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

pub use foreign::unknown_slots;
pub(crate) use logical::{is_ready, logical_slots};
pub(crate) use path::hot_standby_feedback;
pub(crate) use physical::ahead_of_holders;
pub(crate) use publication::published;
pub(crate) use race::defer_to_better_slots;
pub(crate) use wanted::problems;

/// A fast change to a slot of the local server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotChange {
    /// Create a physical slot that reserves WAL at once.
    CreatePhysical { name: String },
    /// Treat a slot that existed before the agent managed the server like one that the agent created.
    Adopt { name: String },
    /// Drop an inactive slot.
    Drop { name: String },
    /// Move a physical slot forward.
    Advance { name: String, to: Lsn },
}

/// One change to the logical slots of one database, which may take long.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogicalSlotChange {
    /// Create the slot on a primary.
    Create {
        name: String,
        /// Output plugin.
        plugin: String,
    },
    /// Advance the slot on a standby.
    Advance { name: String, to: Lsn },
}

/// A logical slot to copy from the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogicalSlot {
    pub name: String,
    /// Database that it decodes.
    pub database: String,
    /// Output plugin.
    pub plugin: String,
    /// The slot exists but its WAL is gone. A new copy helps once the primary's slot needs only WAL that this standby has.
    pub stuck: bool,
}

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
                let text = "lost WAL that it had to keep (max_slot_wal_keep_size) or was invalidated; who reads it \
                            has a gap";
                why.record(Rule::SlotsLost, format!("{} {text}", slot.name));
            }
        }
        why.outcome("changing replication slots");
        return Some(Step::Local(LocalStep::ChangeSlots(changes)));
    }
    logical::decide(s, cluster, existing, &wanted, why)
}

pub(crate) fn describe(changes: &[SlotChange]) -> String {
    let words: Vec<String> = changes
        .iter()
        .map(|change| match change {
            SlotChange::CreatePhysical { name } => format!("create {name}"),
            SlotChange::Adopt { name } => format!("adopt {name}"),
            SlotChange::Drop { name } => format!("drop {name}"),
            SlotChange::Advance { name, to } => format!("advance {name} to {to}"),
        })
        .collect();
    words.join(", ")
}

pub(crate) fn describe_logical(changes: &[LogicalSlotChange]) -> String {
    let words: Vec<String> = changes
        .iter()
        .map(|change| match change {
            LogicalSlotChange::Create { name, plugin } => format!("create {name} with {plugin}"),
            LogicalSlotChange::Advance { name, to } => format!("advance {name} to {to}"),
        })
        .collect();
    words.join(", ")
}

/// Returns whether the slot matches `ignore_slots`, or Citus created it on this primary.
fn is_ignored(s: &Situation<'_>, slot: &ReplicationSlot) -> bool {
    let configured = &s.global.ignore_slots;
    let is_primary = s.wal().is_some_and(|wal| wal.is_primary());
    let citus = s.local.citus_database.as_ref().filter(|_| is_primary);
    configured
        .iter()
        .any(|matcher| matcher.matches(&slot.name, &slot.kind))
        || citus.is_some_and(|database| is_own_slot(&slot.name, &slot.kind, database))
}
