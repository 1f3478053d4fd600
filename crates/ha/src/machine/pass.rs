//! One pass of the HA loop: read the store and observe the server, decide, perform one step, and repeat.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::{Cluster, SyncState};

use super::{Action, Machine, Pass, RACE_VIEW_LIMIT, RENEWAL_RETRY, RETRY, STEPS_IN_A_ROW_MAX};
use crate::bootstrap::state::BootstrapPhase;
use crate::decide::decide;
use crate::decision::{BackgroundStep, LocalStep, LogLevel, Step, StoreStep};
use crate::lease::state::Lease;
use crate::seal::SealAnswers;
use crate::server::hang;
use crate::situation::{Situation, StoreView};
use crate::slots::SlotChange;
use crate::switchover::catch_up::CatchUp;
use crate::time::Moment;
use crate::{failsafe as failsafe_rules, slots as slot_rules};

/// Maximum age of a cluster view on which a failover continues. The local steps in between take a tenth of it.
const FAILOVER_VIEW_MAX_AGE: Duration = Duration::from_secs(1);
/// Maximum time to observe a server that is known not to respond. Each step towards its replacement takes one observation.
const HUNG_OBSERVATION_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two passes just before a hang reaches its limit. The probes count in such steps.
const HANG_INTERVAL: Duration = Duration::from_millis(250);

impl Machine {
    /// Abandons the current pass because its inputs are stale, and requests a new one.
    pub(crate) fn restart_pass(&mut self) {
        self.pass = Pass::Idle;
        self.passes.rerun_requested = true;
    }

    pub(crate) fn begin_pass(&mut self, now: Moment, actions: &mut Vec<Action>) {
        self.passes.peers = None;
        self.passes.answers = SealAnswers::default();
        if now >= self.passes.next_regular {
            self.log.line_due = true;
            self.passes.next_regular = now + self.global.loop_wait;
            self.passes.steps_in_a_row = 0;
        }
        self.passes.next = self.passes.next_regular;
        let reused_until = self.reusable_until().filter(|until| now < *until);
        self.pass = Pass::Gathering {
            cluster: reused_until.is_some() || self.read.is_amended,
            server: false,
        };
        if self.read.is_amended {
            self.passes.rerun_requested = false;
        } else if let Some(until) = reused_until {
            self.passes.next = self.passes.next.min(until);
            self.passes.rerun_requested = false;
        } else if self.read.is_pending {
            // If the pending read may return the cached view, the requested rerun still needs a full read.
            self.passes.rerun_requested &= self.read.is_cached;
        } else {
            self.ask_for_view(now, actions);
            self.passes.rerun_requested = false;
        }

        self.passes.observing_since = now;
        self.passes.job_ended = false;
        let budget = match self.server.probes.connection.or(self.server.probes.query) {
            Some(_) => HUNG_OBSERVATION_TIMEOUT,
            None => self.observation_budget(),
        };
        actions.push(Action::Observe {
            sent: now,
            deadline: now + budget,
            slots: true,
        });
    }

    /// Returns until when a failover continues on the last cluster view, if this member has written nothing since. A view is used
    /// for as long as it took to read. That is as safe as a later response, and saves round trips to a slow store.
    fn reusable_until(&self) -> Option<Moment> {
        let is_failing_over = match self.lease {
            Lease::Held { .. } => self
                .server
                .wal
                .as_ref()
                .is_some_and(|wal| !wal.is_primary()),
            Lease::None => self.memory.seal.silence.is_some() && !self.read.leader_changed,
        };
        let was_read = self.view.is_some()
            && !self.read.is_pending
            && !self.read.is_cached
            && self.passes.acting_since <= self.read.sent_at;
        let max_age = self
            .read
            .received_at
            .since(self.read.sent_at)
            .min(FAILOVER_VIEW_MAX_AGE);
        (is_failing_over && was_read).then(|| self.read.received_at + max_age)
    }

    /// Applies a confirmed removal from `/sync` to the view. Commits wait for the removed standby until the names have changed too,
    /// and a read would only delay that.
    pub(crate) fn amend_view(&mut self, sync: &SyncState) {
        let is_primary = self.server.wal.as_ref().is_some_and(|wal| wal.is_primary());
        if is_primary
            && !self.read.is_pending
            && let Some(view) = &mut self.view
            && sync.standbys.len() < view.sync.standbys.len()
        {
            view.sync = sync.clone();
            self.read.is_amended = true;
            self.passes.acting_since = self.read.sent_at;
        }
    }

    pub(crate) fn ask_for_view(&mut self, now: Moment, actions: &mut Vec<Action>) {
        self.read.is_pending = true;
        // A failover needs a full read. On a slow store, the renewal that confirms a cached view would outlast a seal.
        // While renewals fail, it would outlast the time for a demotion.
        self.read.is_cached = !self.passes.rerun_requested
            && self.view.is_some()
            && (self.lease == Lease::None || self.is_lease_renewed())
            && self.memory.seal.silence.is_none()
            && !self.heartbeat.acquisition_unverified;
        self.read.sent_at = now;
        self.read.leader_changed = false;
        actions.push(Action::ReadCluster {
            deadline: self.store_deadline(now),
            followed_within: self
                .read
                .is_cached
                .then_some(self.global.loop_wait + RENEWAL_RETRY),
        });
    }

    pub(crate) fn observation_budget(&self) -> Duration {
        (self.global.retry_timeout / 2).clamp(Duration::from_secs(1), Duration::from_secs(5))
    }

    pub(crate) fn has_view(&mut self, now: Moment) {
        self.read.is_pending = false;
        self.read.received_at = now;
        self.track_leaderless(now);
        if let Pass::Gathering { cluster, .. } = &mut self.pass {
            *cluster = true;
        }
    }

    pub(crate) fn cluster_read(
        &mut self,
        result: Result<Cluster, String>,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        match result {
            Ok(cluster) => {
                self.memory.store_seen = true;
                if self.read.sent_at >= self.passes.acting_since {
                    self.read.written_sync = None;
                }
                self.remember_view(&cluster);
                // In failsafe mode, the leader key may expire. The heartbeat creates it again.
                let kept = cluster.is_unlocked()
                    && (self.failsafe_holds(now)
                        || self
                            .heartbeat
                            .regained_at
                            .is_some_and(|at| at >= self.read.sent_at));
                if !cluster.is_led_by(&self.local.name) && !kept {
                    self.note_takeover(&cluster);
                    self.lease = Lease::None;
                }
                self.heartbeat.acquisition_unverified = false;
                self.follow_seal(&cluster, now);
                self.saw_failsafe_map(&cluster, now);
                self.saw_slots(&cluster, now);
                self.take_configuration(&cluster, now, actions);
                self.note_management(&cluster);
                self.view = Some(cluster);
                self.read.received_at = now;
                self.track_leaderless(now);
            }
            Err(reason) => {
                actions.push(Action::Log(LogLevel::Warning, reason));
                self.view = None;
            }
        }
        if let Pass::Gathering { cluster, .. } = &mut self.pass {
            *cluster = true;
        }
    }

    /// Keeps the last view that has a leader. The leader's member key may expire first, and the next leader race needs its address
    /// to find out whether it is still a primary.
    pub(crate) fn remember_view(&mut self, cluster: &Cluster) {
        if cluster.is_unlocked() && self.last_healthy.is_some() {
            return;
        }
        // Someone may have edited the key.
        if (self.last_healthy.as_ref()).is_some_and(|it| it.history != cluster.history) {
            self.memory.promotion.history_done = None;
        }
        let mut view = cluster.clone();
        if cluster.leader_member().is_none()
            && let (Some(leader), Some(before)) = (cluster.leader_name(), &self.last_healthy)
        {
            view.members.extend(before.member(leader).cloned());
        }
        self.last_healthy = Some(view);
    }

    fn take_configuration(&mut self, cluster: &Cluster, now: Moment, actions: &mut Vec<Action>) {
        let Some(config) = cluster
            .config
            .as_ref()
            .filter(|config| !config.value.is_empty())
        else {
            return;
        };
        if self.config_version == Some(config.version) {
            return;
        }
        self.config_version = Some(config.version);
        let (global, warnings) = self.global.followed_by(&config.value, self.limits);
        for warning in warnings {
            actions.push(Action::Log(LogLevel::Warning, warning.to_string()));
        }
        // An agent starts with the configuration that its data directory has cached, so a member that was down notices this too.
        if self.global.standby_cluster.is_none() && global.standby_cluster.is_some() {
            self.memory.divergence.cluster_demoted();
        }
        let section = config.value.get("postgresql");
        if self.global.standby_cluster != global.standby_cluster
            || self.postgresql_section.as_ref() != section
        {
            self.postgresql_section = section.cloned();
            self.memory.follow.configured = None;
        }
        if self.global.failsafe_mode != global.failsafe_mode
            || self.global.bridges_outages != global.bridges_outages
        {
            self.memory.failsafe.off_since = (!global.failsafe_mode).then_some(now);
        }
        let limit = std::mem::replace(&mut self.global, global).lease_limit();
        self.limit_lease(limit, now, actions);
        actions.push(Action::ApplyDynamic(config.value.clone()));
    }

    pub(crate) fn decide(&mut self, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        self.record_changes(now, wall, actions);
        self.note_slot_uses(now, actions);
        self.note_consumers(now, actions);
        let is_amended = std::mem::take(&mut self.read.is_amended);
        let before = self.read.is_cached.then(|| self.memory.clone());
        self.note_upgrade(now, actions);
        self.look_for_triggers();
        self.note_cluster_demotion(actions);
        self.compare_with_store();
        self.compare_with_leader(now);
        self.name_standby_leader();
        self.compare_with_remote(now);
        self.remember_wal(actions);
        self.remember_newer_copy(actions);
        self.note_lost_wal(now);
        self.restore_seal(now);
        self.note_leader_timeline(now);
        self.note_followed_leader();
        self.note_need_for_archive();
        self.note_commit_mode();
        self.memory.catch_up = CatchUp::next(&self.situation(None, now, wall));
        self.resume_handover(now, wall);
        if let Some(handover) = &mut self.memory.handover {
            let is_stopped = self.memory.demotion.is_some_and(|it| it.stopped);
            if is_stopped {
                handover.stopped_at.get_or_insert(now);
            }
            if is_stopped || self.job.as_ref().is_some_and(|it| it.final_wal.is_some()) {
                handover.checkpoint_at.get_or_insert(now);
            }
        }
        self.hold_archive(now);
        let promise = self.memory.failsafe.promise.as_ref();
        let promised = self
            .view
            .as_ref()
            .and_then(|view| failsafe_rules::with_promised_leader(view, promise, now));
        if let Some(view) = promised.as_ref().or(self.view.as_ref()) {
            let since = &mut self.memory.race.unlocked_since;
            *since = view.is_unlocked().then(|| since.unwrap_or(now));
            self.memory.race.is_handed_over &= view.is_unlocked();
        }
        let situation = self.situation(promised.as_ref(), now, wall);
        let decision = decide(&situation);
        let sets_names = matches!(
            decision.step,
            Step::Local(LocalStep::SetSynchronousStandbyNames(_))
        );
        if is_amended && !sets_names {
            return self.restart_pass();
        }
        if let Some(mut memory) = before {
            let known = memory.divergence.at_time_of(&self.memory.divergence);
            let known = std::mem::replace(&mut memory.divergence, known);
            if !is_safe_on_cached_view(&decision.step) || memory != self.memory {
                // A cached view must not change the memory either.
                self.memory = memory;
                self.memory.divergence = known;
                return self.restart_pass();
            }
        }
        let asked = now.since(self.read.sent_at);
        if matches!(
            decision.step,
            Step::Store(StoreStep::AcquireLeader { .. }) | Step::AdoptLease
        ) && asked > self.global.retry_timeout + RACE_VIEW_LIMIT
        {
            // A read takes this long only if the agent was frozen or suspended. Other members may have led since.
            self.restart_pass();
            return;
        }
        let feedback = self
            .view
            .as_ref()
            .map(|view| slot_rules::hot_standby_feedback(&situation, view));
        self.force_feedback(feedback, actions);
        self.answer_seal_requests(now, wall, actions);
        self.journal(&decision, now, wall, actions);
        self.perform(decision.step, now, wall, actions);
    }

    /// Builds the input of the rules. If given, `view` replaces the last cluster view.
    pub(crate) fn situation<'a>(
        &'a self,
        view: Option<&'a Cluster>,
        now: Moment,
        wall: Timestamp,
    ) -> Situation<'a> {
        Situation {
            now,
            wall,
            local: &self.local,
            global: &self.global,
            store: match view.or(self.view.as_ref()) {
                Some(view) => StoreView::Seen(view),
                None => StoreView::Unreachable,
            },
            last_healthy: self.last_healthy.as_ref(),
            lease: self.lease,
            server: &self.server,
            memory: &self.memory,
            job: self.job.as_ref(),
            peers: self.passes.peers.as_ref(),
            answers: &self.passes.answers,
        }
    }

    fn perform(&mut self, step: Step, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        match step {
            Step::Wait => self.end_pass(now, wall, actions),
            Step::WaitUntil(at) => {
                self.passes.next = self.passes.next.min(at);
                self.end_pass(now, wall, actions);
            }
            Step::AskPeers(members) => {
                self.pass = Pass::Asking;
                let view = self.view.as_ref();
                let last = self.last_healthy.as_ref().and_then(Cluster::leader_name);
                let former_leader = last.filter(|_| view.is_some_and(Cluster::is_unlocked));
                actions.push(Action::AskPeers {
                    members,
                    former_leader: former_leader.cloned(),
                });
            }
            Step::AskServers(servers, test) => {
                self.pass = Pass::Asking;
                actions.push(Action::AskServers(servers, test));
            }
            Step::AskPulses(members) => {
                self.pass = Pass::Asking;
                actions.push(Action::AskPulses { members });
            }
            Step::AskSeals { request, members } => {
                self.pass = Pass::Asking;
                actions.push(Action::AskSeals { request, members });
            }
            Step::AdoptLease => {
                self.pass = Pass::Acting(Step::AdoptLease);
                self.heartbeat.renewing = true;
                self.heartbeat.requested_ttl = self.global.ttl;
                actions.push(Action::Renew {
                    adopting: true,
                    sent: now,
                    deadline: now + self.global.retry_timeout,
                });
            }
            Step::StartJob(job) => {
                self.start_job(job, now, actions);
                self.end_pass(now, wall, actions);
            }
            Step::CancelJob => {
                if let Some(job) = &mut self.job {
                    job.cancelling = true;
                    actions.push(Action::CancelJob);
                }
                self.end_pass(now, wall, actions);
            }
            Step::WithdrawStop => {
                if let Some(job) = &mut self.job {
                    job.is_withdrawn = true;
                    actions.push(Action::WithdrawStop);
                }
                self.end_pass(now, wall, actions);
            }
            Step::Background(step) => {
                let timeout = if step == BackgroundStep::Checkpoint {
                    self.memory.promotion.checkpoint_running = true;
                    Duration::from_secs(3600)
                } else if let BackgroundStep::Upgrade(task) = &step {
                    self.begin_upgrade_task(task)
                } else {
                    self.begin_slot_work(&step, now);
                    self.observation_budget()
                };
                let deadline = now + timeout;
                actions.push(Action::Spawn { step, deadline });
                self.restart_pass();
            }
            Step::WithdrawFromSync => {
                self.memory.sync_withdrawn_at = Some(now);
                self.passes.rerun_requested = true;
                self.end_pass(now, wall, actions);
            }
            Step::Exit(exit) => {
                self.publish_member(now, actions);
                self.pass = Pass::Acting(Step::Exit(exit.clone()));
                actions.push(Action::Exit(exit));
            }
            Step::Store(_) | Step::Local(_) if self.passes.steps_in_a_row >= STEPS_IN_A_ROW_MAX => {
                let text = format!(
                    "stopped after {STEPS_IN_A_ROW_MAX} consecutive steps: the HA rules do not converge; please report this"
                );
                actions.push(Action::Log(LogLevel::Warning, text));
                self.retry_later(now);
                self.pass = Pass::Idle;
            }
            Step::Store(step) => self.begin_write(step, now, actions),
            Step::Local(step) => self.begin_local_step(step, now, actions),
        }
    }

    fn begin_write(&mut self, step: StoreStep, now: Moment, actions: &mut Vec<Action>) {
        let mut extra = Duration::ZERO;
        match step {
            StoreStep::ReleaseLeader { .. } => {
                let request = self.view.as_ref().and_then(|it| it.failover.as_ref());
                self.memory.handovers +=
                    u64::from(request.is_some_and(|it| it.handed_over_at.is_some()));
                self.end_bridging(now, actions);
                self.lease = Lease::None;
            }
            StoreStep::WriteSync(ref sync) => self.read.written_sync = Some(sync.clone()),
            StoreStep::WriteUpgrade { ref record, .. } => self.begin_upgrade_write(record, now),
            StoreStep::CancelBootstrap => {
                self.memory.bootstrapping = Some(BootstrapPhase::Failed);
                extra = self.global.retry_timeout;
            }
            StoreStep::AcquireLeader { .. } | StoreStep::TakeOver(_) => {
                self.heartbeat.requested_ttl = self.global.ttl;
                self.memory.race.position = self.server.wal.as_ref().map(|wal| wal.position());
                let sync = self.view.as_ref().map(|view| &view.sync);
                let wanted = self.global.synchronous_mode != SynchronousMode::Off;
                self.memory.race.sync_version =
                    sync.filter(|_| wanted).and_then(|sync| sync.version);
                self.memory.race.has_raced_on_invalid_records =
                    sync.is_some_and(|sync| sync.is_recovered);
            }
            _ => {}
        }
        let deadline = self.store_deadline(now) + extra;
        self.await_outcome(Step::Store(step.clone()), now);
        actions.push(Action::Write { step, deadline });
    }

    fn begin_local_step(&mut self, step: LocalStep, now: Moment, actions: &mut Vec<Action>) {
        if let LocalStep::Seal(version) = step {
            self.begin_seal(version, now);
            self.hold_archive(now);
        }
        let timeout = match step {
            LocalStep::Seal(_)
            | LocalStep::SetSynchronousStandbyNames(_)
            | LocalStep::ChangeSlots(_)
            | LocalStep::RepairFiles(_)
            | LocalStep::Follow(_) => self.observation_budget(),
            LocalStep::CopyWal { .. } => 2 * self.observation_budget(),
            LocalStep::AbandonBootstrap => self.global.retry_timeout * 2,
            _ => self.global.retry_timeout,
        };
        let deadline = now + timeout;
        self.await_outcome(Step::Local(step.clone()), now);
        actions.push(Action::Perform { step, deadline });
    }

    fn await_outcome(&mut self, step: Step, now: Moment) {
        self.pass = Pass::Acting(step);
        self.passes.acting_since = now;
        self.passes.steps_in_a_row += 1;
    }

    pub(crate) fn end_pass(&mut self, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        self.pass = Pass::Idle;
        if let Some(at) = self
            .view
            .as_ref()
            .and_then(|view| self.next_schedule(view, now, wall))
        {
            self.passes.next = self.passes.next.min(at);
        }
        if let Some(at) = self.memory.replay.next_sample(now) {
            self.passes.next = self.passes.next.min(at);
        }
        if let Some(catch_up) = &self.memory.catch_up {
            self.passes.next = self.passes.next.min(catch_up.next_pass(now));
        }
        if let Some(view) = &self.view
            && let Some(left) = hang::time_left(&self.situation(None, now, wall), view)
        {
            // The probes are read at the end of an observation, and may be one step behind.
            let delay = (left + HANG_INTERVAL)
                .saturating_sub(HUNG_OBSERVATION_TIMEOUT)
                .max(HANG_INTERVAL);
            self.passes.next = self.passes.next.min(now + delay);
        }
        // The rules give up the stop of a hung server after some seconds.
        if self.job.is_some() && self.server.probes.connection.is_some() && self.lease.is_held(now)
        {
            self.passes.next = self.passes.next.min(now + RETRY);
        }
        if let Some(at) = self.next_upgrade_pass(now) {
            self.passes.next = self.passes.next.min(at);
        }
        let healthy = self.server.wal.is_some() && self.view.is_some() && self.job.is_none();
        if healthy && !self.memory.joined && self.memory.bootstrapping.is_none() {
            self.memory.joined = true;
        }
        if let Some(promise) = &self.memory.failsafe.promise
            && now < promise.until
        {
            self.passes.next = self.passes.next.min(promise.until);
        }
        // The watch may be connected to the leader's host, and then reports no successor.
        if let Some(silence) = &self.memory.seal.silence
            && silence.is_suspicious
            && now.since(silence.since) < self.global.ttl
        {
            self.passes.next = self.passes.next.min(now + RETRY);
        }
        self.due_restart(now, wall, actions);
        self.write_status(now, actions);
        if self.view.is_some() {
            self.publish_member(now, actions);
        }
    }

    pub(crate) fn retry_later(&mut self, now: Moment) {
        let at = now + RETRY.min(self.global.loop_wait);
        self.passes.rerun_requested = false;
        self.passes.next = if self.passes.next > now {
            self.passes.next.min(at)
        } else {
            at
        };
    }
}

/// Returns whether the step only waits or advances slots. Slots advance to positions that their consumers or the leader published, and
/// those never decrease.
pub(crate) fn is_safe_on_cached_view(step: &Step) -> bool {
    match step {
        Step::Wait | Step::WaitUntil(_) => true,
        Step::Local(LocalStep::ChangeSlots(changes)) => changes
            .iter()
            .all(|change| matches!(change, SlotChange::Advance { .. })),
        _ => false,
    }
}
