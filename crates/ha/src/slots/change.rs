//! Changes of replication slots, and their descriptions.

use primacy_model::Lsn;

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
        /// PostgreSQL's option of that name.
        failover: bool,
    },
    /// Change the option `failover` on a primary. That disconnects the slot's consumer.
    SetFailover { name: String, failover: bool },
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
    /// The slot exists but its WAL is gone. A new copy helps only together with the WAL that the primary's slot needs.
    pub stuck: bool,
    /// PostgreSQL itself would copy a failover slot to this standby, and a copy of the agent would block that.
    pub skips_failover_slot: bool,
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
            LogicalSlotChange::Create { name, plugin, .. } => {
                format!("create {name} with {plugin}")
            }
            LogicalSlotChange::SetFailover { name, failover } => {
                format!("set the option failover of {name} to {failover}")
            }
            LogicalSlotChange::Advance { name, to } => format!("advance {name} to {to}"),
        })
        .collect();
    words.join(", ")
}
