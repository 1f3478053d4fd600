//! Gives a running PostgreSQL the settings that follow the machine's state.

use primacy_ha::Machine;
use primacy_model::{Process, chain};
use primacy_postgres::{Server, TransientSettings};

use crate::configuration::apply_deadline;

/// Applies changed settings in the background. Call it before the machine's actions, so that each file that they write has the settings.
pub(crate) fn follow(machine: &Machine, server: &Server) {
    // A job may replace the data directory.
    if machine.job().is_some() || !matches!(machine.server().0.process, Process::Running(_)) {
        return;
    }
    let memory = machine.memory();
    let wanted = TransientSettings {
        withholds_archive: memory.follow.archive_hold.is_some() || memory.upgrade.withholds_archive,
        standby_slots: memory.slots.standby_slots.clone(),
    };
    if !server.set_transient_settings(wanted) {
        return;
    }
    let server = server.clone();
    tokio::spawn(async move {
        if let Err(error) = server.apply_transient_settings(apply_deadline()).await {
            tracing::warn!("the new settings are not in effect: {}", chain(&error));
        }
    });
}
