//! Publishes the state of the machine for the tasks that run beside it.

use std::sync::Arc;

use primacy_ha::Lease;
use tokio::time::Instant;

use super::Shell;
use crate::published::StatusSnapshot;
use crate::seal::{pulse, silent_standbys};
use crate::{clock, other_sites};

impl Shell {
    pub(super) fn publish(&mut self) {
        let machine = &self.machine;
        let memory = machine.memory();
        let effective = self.configuration.effective();
        let global = machine.global();
        let (view, view_until) = match machine.view() {
            Some((view, at)) => (
                Some(Arc::new(view.clone())),
                clock::instant(at + global.ttl),
            ),
            None => (None, Instant::now()),
        };
        let failsafe_map = machine
            .failsafe_map()
            .and_then(|map| serde_json::to_value(map).ok());
        let (_, observed_at) = machine.server();
        let consumers = memory.slots.diverged_consumers.clone();
        let silence = memory.seal.silence.as_ref();
        let mut failures = self.failures.clone();
        failures.refused_write = self.store.leases.keys().refused_write();
        failures.steps = self.failing_steps.current(global);
        self.outputs
            .published
            .send_replace(Arc::new(StatusSnapshot {
                scope: effective.local.scope.clone(),
                name: effective.local.name.clone(),
                view,
                view_until,
                global: Arc::new(global.clone()),
                failsafe_map,
                member_urls: machine.member_urls(),
                api_url: Some(effective.local.restapi.api_url()),
                conn_url: Some(self.postgres.address.conn_url.clone()),
                state: memory.state,
                role: memory.role,
                observation: Arc::clone(&self.observations.last),
                observed_at: clock::instant(observed_at),
                lease_until: match machine.lease() {
                    Lease::Held { until, .. } => Some(clock::instant(until)),
                    Lease::None => None,
                },
                is_lease_renewed: machine.is_lease_renewed(),
                failsafe_until: machine.failsafe_until().map(clock::instant),
                tags: machine.effective_tags(),
                site: effective.local.site.clone(),
                configured_tags: effective.local.tags.published(),
                may_have_diverged: memory.divergence.suspicion().is_some(),
                may_have_lost_wal: machine.may_have_lost_wal(),
                is_former_primary: machine.is_former_primary(),
                handovers: memory.handovers,
                replay: memory.replay,
                data_problem: machine
                    .data_problem(&effective.local.scope)
                    .or_else(|| machine.site_problem(&effective.local.scope, clock::now())),
                linked_sites: memory.link.reports.clone(),
                advice: machine.advice(),
                unmanaged_primary: machine.unmanaged_primary().cloned(),
                wal_writer: machine.wal_writer(),
                dcs_last_seen: self.store.last_seen,
                pending_restart: memory.pending_restart.clone(),
                scheduled_restart: memory.scheduled_restart.clone(),
                job: machine.job().map(|job| job.job.name()),
                watchdog_failed: machine.watchdog_failed(clock::now()),
                pre_promote_failed: (memory.promotion)
                    .pre_promote_failure(clock::now(), global.ttl)
                    .is_some(),
                fence: memory.fence.published_name(),
                sealed: memory.seal.promise.as_ref().map(|seal| seal.version),
                leader_silent_since: silence.map(|silence| clock::instant(silence.since)),
                seal_counts: memory.seal.counts,
                expired_slots: memory.slots.expired.keys().cloned().collect(),
                diverged_consumers: consumers.map(|(at, slots)| (clock::instant(at), slots)),
                upgrade_problem: machine.upgrade_problem(),
                next_pass: clock::instant(machine.next_regular_pass()),
                postmaster_alive: self.observations.last.process.is_alive(),
                failures,
                diagnosis: Arc::clone(&self.diagnosis),
                verdict: self.verdict.clone(),
            }));
        let status = self.outputs.published.borrow();
        self.outputs.doubt.follow(machine, &status.name);
        if pulse::leader(&status).is_some() {
            self.outputs.pulses_needed.notify_one();
        }
        if silent_standbys::watched_cluster(&status).is_some() {
            self.outputs.standby_watch_needed.notify_one();
        }
        if other_sites::linked_cluster(&status).is_some() {
            self.outputs.site_watch_needed.notify_one();
        }
        self.outputs.supervisor.status(self.machine.outcome());
    }
}
