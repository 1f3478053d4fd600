//! One pass of the HA loop: read the store and observe the server, decide, perform one step, and repeat.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::Cluster;

use super::{
    Action, CallbackEvent, LogLevel, Machine, Pass, RACE_VIEW_LIMIT, RENEWAL_RETRY, RETRY,
    STEPS_IN_A_ROW_MAX,
};
use crate::decide::slots::SlotChange;
use crate::decide::{decide, failsafe as failsafe_rules, slots as slot_rules};
use crate::decision::Step;
use crate::seal::SealAnswers;
use crate::situation::{Lease, Situation, StoreView};
use crate::time::Moment;

/// Maximum age of a cluster view on which a failover continues. The local steps in between take a tenth of it.
const FAILOVER_VIEW_MAX_AGE: Duration = Duration::from_secs(1);

impl Machine {
    /// What the pass under way saw is not what there is.
    pub(super) fn begin_anew(&mut self) {
        self.pass = Pass::Idle;
        self.again = true;
    }

    pub(super) fn begin_pass(&mut self, now: Moment, actions: &mut Vec<Action>) {
        self.peers = None;
        self.answers = SealAnswers::default();
        if now >= self.next_regular_pass {
            self.line_due = true;
            self.next_regular_pass = now + self.global.loop_wait;
            self.steps_in_a_row = 0;
        }
        self.next_pass = self.next_regular_pass;
        let reused_until = self.reusable_until().filter(|until| now < *until);
        self.pass = Pass::Gathering {
            cluster: reused_until.is_some(),
            server: false,
        };
        if let Some(until) = reused_until {
            self.next_pass = self.next_pass.min(until);
            self.again = false;
        } else if self.reading {
            // Where that may say that the last view holds, what happened since then asks for more.
            self.again &= self.view_is_earlier;
        } else {
            self.ask_for_view(now, actions);
            self.again = false;
        }

        self.looking_since = now;
        self.job_ended = false;
        actions.push(Action::Observe {
            sent: now,
            deadline: now + self.observation_budget(),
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
            Lease::None => self.memory.seal.silence.is_some() && !self.leader_changed,
        };
        let was_read = self.view.is_some()
            && !self.reading
            && !self.view_is_earlier
            && self.acting_since <= self.gathering_since;
        let max_age = self
            .view_at
            .since(self.gathering_since)
            .min(FAILOVER_VIEW_MAX_AGE);
        (is_failing_over && was_read).then(|| self.view_at + max_age)
    }

    pub(super) fn ask_for_view(&mut self, now: Moment, actions: &mut Vec<Action>) {
        self.reading = true;
        self.view_is_earlier = !self.again && self.view.is_some() && !self.acquisition_in_doubt;
        self.gathering_since = now;
        self.leader_changed = false;
        let patience = match self.lease {
            // What is left of the lease is for acting on the store's silence as well.
            Lease::Held {
                until,
                failing_since: Some(_),
            } => self.global.retry_timeout.min(until.since(now) / 2),
            _ => self.global.retry_timeout,
        };
        actions.push(Action::ReadCluster {
            deadline: now + patience,
            followed_within: self
                .view_is_earlier
                .then_some(self.global.loop_wait + RENEWAL_RETRY),
        });
    }

    pub(super) fn observation_budget(&self) -> Duration {
        (self.global.retry_timeout / 2).clamp(Duration::from_secs(1), Duration::from_secs(5))
    }

    pub(super) fn has_view(&mut self, now: Moment) {
        self.reading = false;
        self.view_at = now;
        if let Pass::Gathering { cluster, .. } = &mut self.pass {
            *cluster = true;
        }
    }

    pub(super) fn cluster_read(
        &mut self,
        result: Result<Cluster, String>,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        match result {
            Ok(cluster) => {
                self.memory.store_seen = true;
                self.remember_view(&cluster);
                // In failsafe mode the lock may lapse; the heartbeat takes it again.
                let kept = cluster.is_unlocked()
                    && (self.failsafe_holds(now)
                        || self
                            .regained_at
                            .is_some_and(|at| at >= self.gathering_since));
                if !cluster.is_led_by(&self.local.name) && !kept {
                    self.lease = Lease::None;
                }
                self.acquisition_in_doubt = false;
                self.follow_seal(&cluster, now);
                self.saw_failsafe_map(&cluster, now);
                self.take_configuration(&cluster, now, actions);
                self.view = Some(cluster);
                self.view_at = now;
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
    pub(super) fn remember_view(&mut self, cluster: &Cluster) {
        if cluster.is_unlocked() && self.last_healthy.is_some() {
            return;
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
        if self.global.standby_cluster != global.standby_cluster {
            self.memory.following = None;
        }
        if self.global.failsafe_mode != global.failsafe_mode {
            self.memory.failsafe.off_since = (!global.failsafe_mode).then_some(now);
        }
        self.global = global;
        actions.push(Action::ApplyDynamic(config.value.clone()));
    }

    pub(super) fn decide(&mut self, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        self.tell_changes(now, wall, actions);
        let compared_at = self.compared_at;
        let before = self
            .view_is_earlier
            .then(|| (self.memory.clone(), self.compared_with.clone()));
        self.look_for_triggers(now);
        self.name_standby_leader(actions);
        self.compare_with_remote(now);
        self.remember_wal(actions);
        self.restore_seal(now);
        self.note_followed_leader();
        let promise = self.memory.failsafe.promise.as_ref();
        let promised = self
            .view
            .as_ref()
            .and_then(|view| failsafe_rules::with_promised_leader(view, promise, now));
        if let Some(view) = promised.as_ref().or(self.view.as_ref()) {
            let since = &mut self.memory.unlocked_since;
            *since = view.is_unlocked().then(|| since.unwrap_or(now));
        }
        let situation = self.situation(promised.as_ref(), now, wall);
        let decision = decide(&situation);
        if let Some((memory, compared_with)) = before
            && (!is_safe_on_cached_view(&decision.step)
                || memory != self.memory
                || compared_with != self.compared_with)
        {
            // Nothing is remembered on it, either.
            self.memory = memory;
            self.compared_with = compared_with;
            self.compared_at = compared_at;
            self.begin_anew();
            return;
        }
        let asked = now.since(self.gathering_since);
        if matches!(decision.step, Step::AcquireLeader { .. } | Step::AdoptLease)
            && asked > self.global.retry_timeout + RACE_VIEW_LIMIT
        {
            // Only an agent that was frozen, or suspended, reads for so long: others may have led since.
            self.begin_anew();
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

    /// The picture to decide by; `view` takes the place of what the store said.
    pub(super) fn situation<'a>(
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
            peers: self.peers.as_ref(),
            answers: &self.answers,
        }
    }

    fn perform(&mut self, step: Step, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        match step {
            Step::Wait => self.end_pass(now, wall, actions),
            Step::WaitUntil(at) => {
                self.next_pass = self.next_pass.min(at);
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
                self.renewing = true;
                self.requested_ttl = self.global.ttl;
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
            Step::Checkpoint => {
                self.memory.checkpoint_running = true;
                actions.push(Action::Perform {
                    step,
                    deadline: now + Duration::from_secs(3600),
                });
                self.pass = Pass::Idle;
                self.again = true;
            }
            Step::ChangeLogicalSlots { .. } | Step::CompareLogicalSlots { .. } => {
                self.begin_slot_work(&step, now);
                actions.push(Action::Perform {
                    step,
                    deadline: now + self.observation_budget(),
                });
                self.pass = Pass::Idle;
                self.again = true;
            }
            Step::WithdrawFromSync => {
                self.memory.sync_withdrawn_at = Some(now);
                self.again = true;
                self.end_pass(now, wall, actions);
            }
            Step::Exit(exit) => {
                self.publish_member(now, actions);
                self.pass = Pass::Acting(Step::Exit(exit.clone()));
                actions.push(Action::Exit(exit));
            }
            step => {
                self.steps_in_a_row += 1;
                if self.steps_in_a_row > STEPS_IN_A_ROW_MAX {
                    actions.push(Action::Log(
                        LogLevel::Warning,
                        format!(
                            "{} steps in a row without coming to rest",
                            self.steps_in_a_row
                        ),
                    ));
                    self.retry_later(now);
                    self.pass = Pass::Idle;
                    return;
                }
                if matches!(step, Step::ReleaseLeader { .. }) {
                    self.lease = Lease::None;
                }
                if matches!(step, Step::CancelBootstrap) {
                    self.memory.bootstrapping = Some(Some(false));
                }
                self.begin_seal(&step, now);
                let budget = match step {
                    Step::Seal(_)
                    | Step::SetSynchronousStandbyNames(_)
                    | Step::ChangeSlots(_)
                    | Step::Follow(_) => self.observation_budget(),
                    Step::CancelBootstrap | Step::AbandonBootstrap => self.global.retry_timeout * 2,
                    _ => self.global.retry_timeout,
                };
                self.pass = Pass::Acting(step.clone());
                self.acting_since = now;
                if matches!(
                    self.pass,
                    Pass::Acting(Step::AcquireLeader { .. } | Step::TakeOver(_))
                ) {
                    self.requested_ttl = self.global.ttl;
                    let sync = self.view.as_ref().map(|view| &view.sync);
                    let wanted = self.global.synchronous_mode != SynchronousMode::Off;
                    self.memory.raced_for_sync =
                        sync.filter(|_| wanted).and_then(|sync| sync.version);
                }
                actions.push(Action::Perform {
                    step,
                    deadline: now + budget,
                });
            }
        }
    }

    pub(super) fn end_pass(&mut self, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        self.pass = Pass::Idle;
        if let Some(at) = self
            .view
            .as_ref()
            .and_then(|view| self.next_schedule(view, now, wall))
        {
            self.next_pass = self.next_pass.min(at);
        }
        let healthy = self.server.wal.is_some() && self.view.is_some() && self.job.is_none();
        if healthy && !self.memory.joined && self.memory.bootstrapping.is_none() {
            self.memory.joined = true;
            let calls = |action: &Action| matches!(action, Action::Callback(..));
            if !self.has_called_back && !actions.iter().any(calls) {
                let role = self.memory.role.for_callbacks();
                actions.push(Action::Callback(CallbackEvent::OnStart, role));
            }
        }
        if let Some(promise) = &self.memory.failsafe.promise
            && now < promise.until
        {
            self.next_pass = self.next_pass.min(promise.until);
        }
        self.due_restart(now, wall, actions);
        self.write_status(now, actions);
        if self.view.is_some() {
            self.publish_member(now, actions);
        }
    }

    pub(super) fn retry_later(&mut self, now: Moment) {
        let at = now + RETRY.min(self.global.loop_wait);
        self.again = false;
        self.next_pass = if self.next_pass > now {
            self.next_pass.min(at)
        } else {
            at
        };
    }
}

/// What may be decided on a view that was not read for it: nothing, or to move slots forward, to where their holders
/// and the leader said that they are. None of them goes back.
pub(super) fn is_safe_on_cached_view(step: &Step) -> bool {
    match step {
        Step::Wait | Step::WaitUntil(_) => true,
        Step::ChangeSlots(changes) => changes
            .iter()
            .all(|change| matches!(change, SlotChange::Advance { .. })),
        _ => false,
    }
}
