//! What the machine remembers of replication slots.

use std::time::Duration;

use primacy_model::{Cluster, Observation, Process, SlotKind};

use super::state::{PrimaryConsumers, SlotFindings, SlotsProgress};
use crate::decision::{BackgroundStep, Job, LogLevel};
use crate::machine::{Action, JobReport, Machine, PrimarySlots};
use crate::slots as rules;
use crate::time::Moment;

/// Minimum time between two copies of a logical slot. Each needs a restart, so an ineffective copy must not repeat in a tight loop.
const COPY_INTERVAL: Duration = Duration::from_secs(30);

/// Marks a standby's logical slots as unverified after each start, because the primary may have removed catalog rows while it was down.
pub(crate) fn observe(slots: &mut SlotsProgress, observation: &Observation) {
    let (Some(wal), Process::Running(identity)) = (&observation.wal, observation.process) else {
        return;
    };
    let Some(existing) = &wal.slots else {
        return;
    };
    if let Some(timeline) = wal.timeline {
        let logical = existing.iter().filter(|it| it.kind != SlotKind::Physical);
        slots.as_primary = Some(PrimaryConsumers {
            timeline,
            flushed: wal.flush_lsn,
            logical: logical.cloned().collect(),
        });
        slots.unready.clear();
        slots.unready_in = None;
        slots.stuck.clear();
        slots.findings = SlotFindings::default();
        return;
    }
    let present = |name: &String| existing.iter().any(|slot| slot.name == *name);
    slots.unready.retain(|name, _| present(name));
    slots.stuck.retain(present);
    slots.findings.without_wal.retain(present);
    if slots.unready_in != Some(identity) {
        slots.unready_in = Some(identity);
        slots.unready = rules::logical_slots(existing)
            .map(|slot| (slot.name.clone(), None))
            .collect();
    }
}

impl Machine {
    pub(crate) fn saw_slots(&mut self, cluster: &Cluster, now: Moment) {
        let known = &mut self.memory.slots.published_at;
        known.retain(|name, _| cluster.status.slots.contains_key(name));
        for name in cluster.status.slots.keys() {
            if !known.contains_key(name) {
                known.insert(name.clone(), now);
            }
        }
    }

    pub(crate) fn begin_slot_work(&mut self, step: &BackgroundStep, now: Moment) {
        let slots = &mut self.memory.slots;
        match step {
            BackgroundStep::ChangeLogicalSlots { database, .. } => {
                slots.working_in.insert(database.clone());
            }
            BackgroundStep::CompareLogicalSlots { .. } => {
                slots.comparing = true;
                slots.compared_at = Some(now);
            }
            _ => {}
        }
    }

    pub(crate) fn logical_slots_changed(
        &mut self,
        database: String,
        failed: Option<String>,
        stuck: Vec<String>,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        let slots = &mut self.memory.slots;
        slots.working_in.remove(&database);
        slots.failed_in.remove(&database);
        slots
            .unready
            .extend(stuck.iter().map(|name| (name.clone(), None)));
        slots.stuck.extend(stuck);
        if let Some(reason) = failed {
            let text = format!("logical slots of database {database}: {reason}");
            actions.push(Action::Log(LogLevel::Warning, text));
            slots
                .failed_in
                .insert(database, now + self.global.loop_wait);
        }
        self.passes.rerun_requested = true;
    }

    pub(crate) fn logical_slots_compared(
        &mut self,
        result: Result<PrimarySlots, String>,
        actions: &mut Vec<Action>,
    ) {
        let slots = &mut self.memory.slots;
        slots.comparing = false;
        let primary = match result {
            Ok(primary) => primary,
            // A search for failover slots must not fill the log of a cluster whose rewind user cannot connect.
            Err(_) if slots.unready.is_empty() => return,
            Err(reason) => {
                let text = format!("cannot ask the primary about logical slots: {reason}");
                actions.push(Action::Log(LogLevel::Warning, text));
                return;
            }
        };
        for name in primary
            .findings
            .without_wal
            .difference(&slots.findings.without_wal)
        {
            let text = format!(
                "logical slot {name} cannot be used after a failover yet: its WAL was removed here, or is older than this standby"
            );
            actions.push(Action::Log(LogLevel::Warning, text));
            slots.unready.entry(name.clone()).or_default();
        }
        slots.findings = primary.findings;
        let Some(physical) = primary.physical else {
            return;
        };
        let wal = self.server.wal.as_ref();
        let existing = wal.and_then(|wal| wal.slots.as_deref()).unwrap_or_default();
        slots.unready.retain(|name, logical| {
            if slots.stuck.contains(name) || slots.findings.without_wal.contains(name) {
                return true;
            }
            *logical = logical.or_else(|| primary.logical.get(name).copied().flatten());
            let slot = existing.iter().find(|slot| slot.name == *name);
            let local = slot.and_then(|slot| slot.catalog_xmin);
            let ready = logical
                .zip(local)
                .is_some_and(|(logical, local)| rules::is_ready(logical, physical, local));
            if ready {
                let text = format!("Logical slot {name} is safe to be used after a failover");
                actions.push(Action::Log(LogLevel::Info, text));
            }
            !ready
        });
    }

    pub(crate) fn slots_copied(
        &mut self,
        job: &Job,
        report: JobReport,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        if let Job::CopyLogicalSlots { slots, .. } = job {
            let again = now + COPY_INTERVAL;
            let names = slots.iter().map(|slot| (slot.name.clone(), again));
            self.memory.slots.copy_at = names.collect();
        }
        self.memory.sync_withdrawn_at = None;
        // Otherwise the server runs as before, or the next pass starts it.
        if matches!(report, JobReport::Started { .. }) {
            self.memory.slots.stuck.clear();
            self.memory.slots.findings.without_wal.clear();
            self.memory.pending_restart = None;
            self.started(job, report, now, actions);
        }
    }

    /// `wanted` is `None` while the store is unreachable, which keeps the current setting.
    pub(crate) fn force_feedback(&mut self, wanted: Option<bool>, actions: &mut Vec<Action>) {
        if let Some(wanted) = wanted
            && wanted != self.memory.slots.hot_standby_feedback
        {
            self.memory.slots.hot_standby_feedback = wanted;
            actions.push(Action::ForceHotStandbyFeedback(wanted));
        }
        if let Some(view) = &self.view {
            let problems = rules::problems(view, &self.global);
            for problem in problems
                .iter()
                .filter(|p| !self.log.slot_problems.contains(p))
            {
                actions.push(Action::Log(LogLevel::Error, problem.clone()));
            }
            self.log.slot_problems = problems;
        }
    }

    /// Warns at the start of a promotion about slots that may lack data that they had on the former leader.
    pub(crate) fn warn_of_unready_slots(&self, actions: &mut Vec<Action>) {
        let unready = &self.memory.slots.unready;
        if !unready.is_empty() {
            let names: Vec<&str> = unready.keys().map(String::as_str).collect();
            let text = format!(
                "Logical replication slots that might be unsafe to use after promote: {}; changes may be missing, so resynchronize their consumers",
                names.join(", ")
            );
            actions.push(Action::Log(LogLevel::Warning, text));
        }
        let existing = self.server.wal.as_ref().and_then(|wal| wal.slots.as_ref());
        let (Some(view), Some(existing)) = (&self.view, existing) else {
            return;
        };
        let ahead = rules::ahead_of_holders(view, &self.global, existing);
        if !ahead.is_empty() {
            let text = format!(
                "Replication slots that are ahead of their position on the former leader: {}; earlier WAL may be missing here",
                ahead.join(", ")
            );
            actions.push(Action::Log(LogLevel::Warning, text));
        }
    }
}
