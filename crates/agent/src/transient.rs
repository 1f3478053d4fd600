//! Gives a running PostgreSQL the settings that follow the machine's state.

use primacy_ha::Machine;
use primacy_model::{Process, chain};
use primacy_postgres::{Server, TransientSettings};

use crate::configuration::apply_deadline;
use crate::failing_steps::{Attempt, FailingSteps, StepKind};

/// Applies changed settings in the background. Call it before the machine's actions, so that each file that they write has the settings.
pub(crate) fn follow(machine: &Machine, server: &Server, steps: &FailingSteps) {
    // A job may replace the data directory.
    if machine.job().is_some() || !matches!(machine.server().0.process, Process::Running(_)) {
        return;
    }
    let memory = machine.memory();
    let wanted = TransientSettings {
        withholds_archive: memory.follow.archive_hold.is_some() || memory.upgrade.withholds_archive,
        is_unverified: memory.divergence.withholds_archive(),
        standby_slots: memory.slots.standby_slots.names.clone(),
        enforces_standby_slots: memory.slots.standby_slots.is_enforced,
    };
    if !server.set_transient_settings(wanted) {
        return;
    }
    let (server, steps) = (server.clone(), steps.clone());
    tokio::spawn(async move {
        let applied = server.apply_transient_settings(apply_deadline()).await;
        let error = applied.err().map(|error| chain(&error));
        let attempt = Attempt::new(StepKind::TransientSettings, "change PostgreSQL's settings");
        if steps.record(attempt, error.as_ref())
            && let Some(error) = error
        {
            tracing::warn!("the new settings are not in effect: {error}");
        }
    });
}
