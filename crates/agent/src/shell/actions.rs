//! Starts the machine's actions. Each runs in a task of its own, and reports its result as an event.

use std::sync::Arc;

use futures_util::future::join_all;
use primacy_config::parameters::Managed;
use primacy_ha::{
    Action, BackgroundStep, CallbackEvent, Drain, Event, Job, JobReport, Lease, LocalStep,
    LogLevel, Moment, RewindState, Step, StepOutcome, StoreStep, Upstream, shares_slot,
};
use primacy_leases::Publication;
use primacy_model::{ConnUrl, JournalEvent, JournalKind, MemberName, Role, State, chain};
use primacy_postgres::{Callback, ObserveOptions, StopPolicy, Successors, WalMarker, kill_now};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::announcements::Announcement;
use super::requests::Reply;
use super::{OBSERVATION_TIMEOUT, SYNCHRONOUS_STANDBY_NAMES, Shell};
use crate::citus::CoordinatorClient;
use crate::consul_service::Registration;
use crate::failing_steps::{Attempt, StepKind};
use crate::jobs::{self, JobContext};
use crate::logging::OUTCOME;
use crate::peers::ask_members;
use crate::routers::PlannedDrain;
use crate::salvage::Salvager;
use crate::steps::{self, StepContext};
use crate::upstream::RecoveryContext;
use crate::wakeup::Wakeups;
use crate::watchdog::{self};
use crate::{clock, failsafe, overload, seal, slots, upgrade};

/// The number of journal entries that reach back beyond the start of a switchover.
const SWITCHOVER_ENTRIES: usize = 200;

impl Shell {
    pub(super) fn perform(&mut self, action: Action) {
        match action {
            Action::ReadCluster {
                deadline,
                followed_within,
            } => {
                let leases = Arc::clone(&self.store.leases);
                let by = clock::instant(deadline);
                self.report(async move { leases.view(followed_within, by).await });
            }
            Action::Observe {
                sent,
                deadline,
                slots,
            } => self.observe(sent, clock::instant(deadline), slots),
            Action::AskPeers {
                members,
                former_leader,
            } => {
                let client = self.peers.clone();
                self.report(async move {
                    let answers = ask_members(&client, members, former_leader.as_ref()).await;
                    Event::PeersAnswered(answers.into_iter().collect())
                });
            }
            Action::AskServers(servers, test) => {
                let local = self.postgres.server.clone();
                self.report(async move {
                    let ask = async |it: ConnUrl| {
                        let is_primary = local.finds_primary(&it.host, it.port, test).await;
                        is_primary.then_some(it)
                    };
                    let answers = join_all(servers.into_iter().map(ask)).await;
                    Event::ServersAnswered(answers.into_iter().flatten().collect())
                });
            }
            Action::AskPulses { members } => {
                let client = self.peers.clone();
                self.report(async move {
                    Event::PulsesAnswered(seal::requests::ask_pulses(&client, members).await)
                });
            }
            Action::AskSeals { request, members } => {
                let client = self.peers.clone();
                self.report(async move {
                    Event::SealsAnswered(
                        seal::requests::ask_seals(&client, members, &request).await,
                    )
                });
            }
            Action::AnswerSeal { id, answer } => {
                if let Some(Reply::Seal(reply)) = self.replies.waiting.remove(&id) {
                    let _ = reply.send(answer);
                }
            }
            Action::AskFailsafe {
                sent,
                deadline,
                members,
                leader,
            } => {
                let clients = [self.kept_peers.clone(), self.peers.clone()];
                self.report(async move {
                    let by = clock::instant(deadline);
                    let answers = failsafe::ask(&clients, members, &leader, by).await;
                    Event::FailsafeAnswered { sent, answers }
                });
            }
            Action::AnswerFailsafe { id, answer } => {
                if let Some(Reply::Failsafe(reply)) = self.replies.waiting.remove(&id) {
                    let _ = reply.send(answer);
                }
            }
            Action::Renew {
                adopting,
                sent,
                deadline,
            } => {
                if overload::is_at_risk(self.machine.global().ttl)
                    && let Some((cluster, _)) = self.machine.view()
                {
                    let me = &self.configuration.effective().local.name;
                    overload::keep_connections(&self.kept_peers, me, cluster);
                }
                let leases = Arc::clone(&self.store.leases);
                let ttl = self.machine.requested_ttl();
                self.report(async move {
                    let by = clock::instant(deadline);
                    let result = leases.renew(adopting, ttl, by).await;
                    Event::Renewed { sent, result }
                });
            }
            Action::Perform { step, deadline } => self.perform_step(step, clock::instant(deadline)),
            Action::Write { step, deadline } => self.write(step, clock::instant(deadline)),
            Action::Spawn { step, deadline } => self.spawn(step, clock::instant(deadline)),
            Action::StartJob(job) => self.start_job(job),
            Action::CancelJob => self.postgres.cancel_job.cancel(),
            Action::WithdrawStop => self.postgres.withdraw_stop.cancel(),
            Action::KillNow => self.kill(),
            Action::Suspend(postmaster) => {
                if let Err(error) = self.postgres.server.suspend(postmaster) {
                    tracing::error!("PostgreSQL could not be suspended: {error}");
                }
            }
            Action::Resume => {
                if let Err(error) = self.postgres.server.resume() {
                    tracing::error!("PostgreSQL could not be resumed: {error}");
                }
            }
            Action::SetFence(order) => self.guards.fencing.set(order, self.machine.global()),
            Action::PingWatchdog { timeout, until } => self.guards.watchdog.ping(timeout, until),
            Action::DisableWatchdog => self.guards.watchdog.disable(),
            Action::ForgetDivergence => self.unmark_wal(WalMarker::Diverged),
            Action::RememberNewerCopy => self.mark_wal(WalMarker::NewerCopy),
            Action::ForgetNewerCopy => self.unmark_wal(WalMarker::NewerCopy),
            Action::ForgetFormerPrimary => self.unmark_wal(WalMarker::FormerPrimary),
            Action::RememberDemotedCluster => self.mark_wal(WalMarker::DemotedCluster),
            Action::ForgetDemotedCluster => self.unmark_wal(WalMarker::DemotedCluster),
            Action::PublishMember(mut data) => {
                data.problems = self.diagnosis.for_member_key();
                data.verdict = self.verdict.as_deref().cloned();
                data.notified.clone_from(&self.notified);
                let ttl = self.machine.global().ttl;
                let leads = self.machine.lease() != Lease::None;
                let coordinator = self.coordinator();
                let local = &self.configuration.effective().local;
                let status = self.store.status.take_if(|_| leads);
                let _ = self.outputs.announcements.send(Announcement::Member {
                    service: Box::new(Registration::of(local, &data, ttl)),
                    accepts_writes: data.role == Some(Role::Primary)
                        && data.state == Some(State::Running),
                    published: self.queue(Publication::Member {
                        data,
                        status,
                        leads,
                        ttl,
                    }),
                    coordinator,
                });
            }
            Action::WriteStatus(status) => self.store.status = Some(status),
            Action::WriteFailsafe(map) => {
                self.queue(Publication::Failsafe(map));
            }
            Action::ApplyDynamic(dynamic) => self.take_dynamic(&dynamic),
            // The settings ask the machine.
            Action::ForceHotStandbyFeedback(_) => self.postgres.pending.parameters = true,
            Action::Callback(event, role) => self.call_back(event, role),
            Action::Reply { id, answer } => {
                // The caller's next request must see what this one has changed.
                self.publish();
                self.reply(id, answer);
            }
            Action::Journal(entry) => {
                for reason in &entry.reasons {
                    tracing::debug!(rule = reason.rule.id(), "{}", reason.text);
                }
                if entry.kind == JournalKind::Step {
                    let leader = entry.leader.as_ref().map(MemberName::as_str);
                    tracing::info!(
                        detail.step = entry.step,
                        detail.leader = leader,
                        "{}",
                        describe(&entry)
                    );
                }
                let name = self.configuration.effective().local.name.clone();
                let is_writable = entry.event == Some(JournalEvent::Writable);
                self.outputs.journal.keep(&entry.record(name));
                if is_writable {
                    let journal = self.outputs.journal.clone();
                    tokio::spawn(async move {
                        if let Some(summary) = primacy_client::history::completed_switchover(
                            journal.newest(SWITCHOVER_ENTRIES),
                        ) {
                            tracing::info!("switchover complete: {summary}");
                        }
                    });
                }
            }
            Action::Log(level, text) => match level {
                LogLevel::Error => tracing::error!("{text}"),
                LogLevel::Warning => tracing::warn!("{text}"),
                LogLevel::Info if text == self.machine.outcome() => {
                    tracing::info!(target: OUTCOME, "{text}");
                }
                LogLevel::Info => tracing::info!("{text}"),
                LogLevel::Debug => tracing::debug!("{text}"),
            },
            Action::Exit(exit) => self.exit = Some(exit),
        }
    }

    fn report(&self, work: impl Future<Output = Event> + Send + 'static) {
        let events = self.events.clone();
        tokio::spawn(async move {
            let _ = events.send(work.await);
        });
    }

    /// Like [`Self::report`], and remembers whether the step has failed.
    fn attempt(
        &self,
        attempt: Option<Attempt>,
        work: impl Future<Output = Event> + Send + 'static,
    ) {
        let steps = self.failing_steps.clone();
        self.report(async move {
            let event = work.await;
            let error = match &event {
                Event::StepDone(StepOutcome::Failed(error))
                | Event::JobDone(JobReport::Failed(error))
                | Event::CheckpointDone(Err(error)) => Some(error),
                Event::LogicalSlotsChanged { failed, .. } => failed.as_ref(),
                _ => None,
            };
            if let Some(attempt) = attempt {
                steps.record(attempt, error);
            }
            event
        });
    }

    pub(super) fn observe(&mut self, sent: Moment, deadline: Instant, slots: bool) {
        self.observations.running += 1;
        let server = self.postgres.server.clone();
        let watchdog = self.configuration.effective().local.watchdog.clone();
        let last_marker = self.machine.server().0.upgrade.clone();
        self.report(async move {
            let (mut observation, marker, foreign_slots, usable) = tokio::join!(
                server.observe(ObserveOptions { slots }, deadline),
                upgrade::observe_marker(&server, deadline),
                server.foreign_slots(deadline),
                watchdog::usable(&watchdog, deadline)
            );
            observation.upgrade = marker.unwrap_or(last_marker);
            observation.watchdog_usable = usable;
            match (foreign_slots, &mut observation.wal) {
                (Ok(names), _) => observation.foreign_slots = names,
                // Without the names, the agent would drop slots of other programs.
                (Err(_), Some(wal)) => wal.slots = None,
                (Err(_), None) => {}
            }
            let observation = Box::new(observation);
            Event::Observed { sent, observation }
        });
    }

    fn perform_step(&mut self, mut step: LocalStep, deadline: Instant) {
        if let LocalStep::SetSynchronousStandbyNames(value @ None) = &mut step {
            // The configuration without managed settings contains the user's own value, if there is one.
            let role = self.machine.memory().role;
            let unmanaged = self.configuration.server_settings(
                Some(self.postgres.version),
                role,
                Managed::default(),
            );
            *value = unmanaged.parameters.get(SYNCHRONOUS_STANDBY_NAMES).cloned();
        }
        self.postgres.is_changing_names = matches!(step, LocalStep::SetSynchronousStandbyNames(_));
        let context = self.step_context();
        self.attempt(Attempt::of_step(&step), async move {
            Event::StepDone(steps::perform(step, &context, deadline).await)
        });
    }

    pub(super) fn queue(&self, publication: Publication) -> JoinHandle<bool> {
        tokio::spawn(Arc::clone(&self.store.leases).queue(publication))
    }

    fn write(&self, step: StoreStep, deadline: Instant) {
        let abandoned = (step == StoreStep::CancelBootstrap).then(|| self.postgres.server.clone());
        let (ttl, dynamic) = (self.machine.global().ttl, self.configuration.dynamic());
        let write = Arc::clone(&self.store.leases).queue_step(step, ttl, dynamic.clone(), deadline);
        self.report(async move {
            if let Some(server) = abandoned
                && let Err(error) = steps::abandon(&server, deadline).await
            {
                tracing::error!(
                    "the data directory could not be moved aside: {}",
                    chain(&error)
                );
            }
            Event::StepDone(write.await)
        });
    }

    fn spawn(&self, step: BackgroundStep, deadline: Instant) {
        let server = self.postgres.server.clone();
        let upgrader = Arc::clone(&self.postgres.upgrader);
        let kind = match &step {
            BackgroundStep::Checkpoint => Some(StepKind::Checkpoint),
            BackgroundStep::ChangeLogicalSlots { database, .. } => {
                Some(StepKind::LogicalSlots(database.clone()))
            }
            // An upgrade has a problem of its own, and so has a login that the primary refuses.
            BackgroundStep::Upgrade(_) | BackgroundStep::CompareLogicalSlots { .. } => None,
        };
        let attempt = kind.map(|it| Attempt::new(it, Step::Background(step.clone()).to_string()));
        self.attempt(attempt, async move {
            match step {
                BackgroundStep::Upgrade(task) => {
                    let result = upgrader.task(task, deadline).await;
                    Event::UpgradeTaskDone(result.map_err(|error| upgrade::text(&error)))
                }
                BackgroundStep::Checkpoint => {
                    let result = server.checkpoint(deadline).await;
                    Event::CheckpointDone(result.map_err(|error| chain(&error)))
                }
                BackgroundStep::ChangeLogicalSlots { database, changes } => {
                    slots::change(&server, database, changes, deadline).await
                }
                BackgroundStep::CompareLogicalSlots {
                    source,
                    physical,
                    logical,
                } => slots::compare(&server, &source, physical, logical, deadline).await,
            }
        });
    }

    fn step_context(&self) -> StepContext {
        let global = self.machine.global();
        StepContext {
            store: self.store.client.clone(),

            server: self.postgres.server.clone(),
            name: self.configuration.effective().local.name.clone(),
            loop_wait: global.loop_wait,
            retry_timeout: global.retry_timeout,
            recovery: self.recovery_context(),
            keep_timelines: global.max_timelines_history,
            in_recovery: self
                .observations
                .last
                .wal
                .as_ref()
                .is_some_and(|wal| !wal.is_primary()),
            watchdog: self.guards.watchdog.clone(),
            watchdog_config: self.configuration.effective().local.watchdog.clone(),
        }
    }

    /// The coordinator that a Citus worker notifies.
    fn coordinator(&self) -> Option<CoordinatorClient> {
        let local = &self.configuration.effective().local;
        let global = self.machine.global();
        Some(CoordinatorClient {
            store: self.store.coordinator_group.clone()?,
            client: self.peers.clone(),
            group: local.citus.as_ref()?.group,
            name: local.name.clone(),
            ttl: global.ttl,
            retry_timeout: global.retry_timeout,
        })
    }

    fn recovery_context(&self) -> RecoveryContext {
        let global = self.machine.global();
        let (name, view) = (
            &self.configuration.effective().local.name,
            self.machine.view(),
        );
        RecoveryContext {
            member: name.to_string(),
            use_slots: global.use_slots && !view.is_some_and(|(view, _)| shares_slot(view, name)),
            standby_cluster: global.standby_cluster.clone(),
        }
    }

    fn mark_wal(&self, marker: WalMarker) {
        let server = self.postgres.server.clone();
        tokio::spawn(async move {
            let deadline = Instant::now() + OBSERVATION_TIMEOUT;
            if let Err(error) = server.mark_wal(marker, deadline).await {
                tracing::warn!("{}", chain(&error));
            }
        });
    }

    fn unmark_wal(&self, marker: WalMarker) {
        let server = self.postgres.server.clone();
        tokio::spawn(async move {
            let deadline = Instant::now() + OBSERVATION_TIMEOUT;
            if let Err(error) = server.unmark_wal(marker, deadline).await {
                tracing::warn!("{}", chain(&error));
            }
        });
    }

    fn stop_policy(&self, job: &Job) -> StopPolicy {
        let (me, global) = (
            &self.configuration.effective().local.name,
            self.machine.global(),
        );
        let names = (self.machine.view()).and_then(|(cluster, _)| {
            primacy_ha::successors(job, me, cluster, global, self.machine.memory())
        });
        StopPolicy {
            hang_timeout: global.primary_hang_timeout,
            withdrawal: self.postgres.withdraw_stop.clone(),
            is_verified: self.machine.memory().handover.is_some()
                && matches!(
                    job,
                    Job::Stop {
                        reason: primacy_ha::StopReason::Demotion(_),
                        ..
                    }
                ),
            successors: match (job, names) {
                (Job::Restart { .. }, _) => Successors::Itself,
                (_, Some(names)) => {
                    Successors::OneOf(names.iter().map(ToString::to_string).collect())
                }
                (_, None) => Successors::Unknown,
            },
        }
    }

    fn start_job(&mut self, job: Job) {
        self.postgres.cancel_job = CancellationToken::new();
        self.postgres.withdraw_stop = CancellationToken::new();
        let (progress, mut news) = mpsc::unbounded_channel();
        let effective = self.configuration.effective();
        let bootstrap = effective.local.bootstrap.as_ref();
        let (server, global) = (&self.observations.last, self.machine.global());
        let drain_timeout = |job| Drain::timeout_for(job, server, global);
        let drain_timeout = self.machine.job().and_then(drain_timeout);
        let context = JobContext {
            server: self.postgres.server.clone(),
            cancel: self.postgres.cancel_job.clone(),
            progress,
            lease: self.guards.lease.subscribe(),
            recovery: self.recovery_context(),
            retry_timeout: self.machine.global().retry_timeout,
            stop_policy: self.stop_policy(&job),
            custom_bootstrap: bootstrap.and_then(|section| section.method.clone()),
            bootstrap_pg_hba: bootstrap
                .map(|section| section.pg_hba.clone())
                .unwrap_or_default(),
            post_bootstrap: bootstrap.and_then(|section| section.post_bootstrap.clone()),
            coordinator: self.coordinator(),
            wakeups: (self.machine.view())
                .map(|(view, _)| Wakeups::new(&self.peers, view, &effective.local.name))
                .unwrap_or_default(),
            drain: drain_timeout.map(|timeout| PlannedDrain {
                routers: self.outputs.routers.clone(),
                timeout,
                journal: Arc::clone(&self.outputs.journal),
                member: effective.local.name.clone(),
            }),
            fence: self.guards.fencing.registration(),
            may_skip_archive: self.machine.may_skip_archive(),
            start_options: self
                .machine
                .job()
                .map(|it| it.start_options)
                .unwrap_or_default(),
            is_optional: self.machine.job().is_some_and(|it| it.is_optional),
            upgrader: Arc::clone(&self.postgres.upgrader),
            salvager: Salvager::new(
                &effective.local.name,
                // The leader of a demoted cluster may have the same lost commits.
                self.machine
                    .view()
                    .map(|(view, _)| view)
                    .filter(|_| global.standby_cluster.is_none()),
                &self.peers,
                &self.outputs.journal,
            ),
            own_archive: crate::own_archive::OwnArchive::of(
                &self.machine,
                &self.store.client,
                &self.postgres.server,
            ),
            has_diverged: matches!(
                self.machine.memory().divergence.state(),
                RewindState::Needed | RewindState::Failed
            ),
        };
        self.take_settings(self.settings(job_role(&job)));
        // These bring the cached configuration of their source, which may be another site or an old backup.
        self.postgres.pending.parameters |= matches!(
            job,
            Job::Bootstrap
                | Job::BootstrapStandbyLeader { .. }
                | Job::CreateReplica { .. }
                | Job::Rewind { .. }
        );
        let data_version = self.machine.server().0.major_version;
        let is_other_version = data_version.is_some_and(|it| it != self.postgres.version / 10_000);
        let runs_postgres = matches!(
            job,
            Job::Start { .. }
                | Job::StartPrimary { .. }
                | Job::Restart { .. }
                | Job::CrashRecovery
                | Job::Rewind { .. }
        );
        let (events, programs) = (self.events.clone(), self.postgres.programs.clone());
        self.attempt(Attempt::of_job(&job), async move {
            if is_other_version
                && runs_postgres
                && let Err(error) =
                    upgrade::find_programs(&context.server, job_role(&job), &programs).await
            {
                return Event::JobDone(JobReport::Failed(chain(&error)));
            }
            let mut run = Box::pin(jobs::run(job, context));
            let report: JobReport = loop {
                tokio::select! {
                    Some(progress) = news.recv() => {
                        let _ = events.send(Event::JobProgress(progress));
                    }
                    report = &mut run => break report,
                }
            };
            Event::JobDone(report)
        });
    }

    /// Kills PostgreSQL without waiting, and without reading from a disk.
    pub(super) fn kill(&mut self) {
        self.failures.record_kill(self.postgres.watched);
        if let Some(identity) = self.postgres.watched
            && let Err(error) = kill_now(identity)
        {
            tracing::error!(
                "PostgreSQL (process {}) could not be killed: {error}",
                identity.pid
            );
        }
    }

    fn call_back(&self, event: CallbackEvent, role: Role) {
        let callback = match event {
            CallbackEvent::OnStart => Callback::OnStart,
            CallbackEvent::OnStop => Callback::OnStop,
            CallbackEvent::OnRestart => Callback::OnRestart,
            CallbackEvent::OnRoleChange => Callback::OnRoleChange,
        };
        self.outputs
            .callbacks
            .call(&self.postgres.server, callback, role.as_str());
    }
}

/// The role whose overrides hold for what the job starts.
fn job_role(job: &Job) -> Option<Role> {
    match job {
        Job::Bootstrap | Job::StartPrimary { .. } | Job::Restart { upstream: None, .. } => {
            Some(Role::Primary)
        }
        Job::BootstrapStandbyLeader { .. }
        | Job::Start {
            upstream: Upstream::Remote(_),
        } => Some(Role::StandbyLeader),
        Job::CreateReplica { .. }
        | Job::Start { .. }
        | Job::CopyLogicalSlots { .. }
        | Job::Restart {
            upstream: Some(_), ..
        } => Some(Role::Replica),
        _ => None,
    }
}

/// A decision in one line, with the reasons that led to it.
fn describe(entry: &primacy_ha::JournalEntry) -> String {
    let reasons: Vec<&str> = entry
        .reasons
        .iter()
        .map(|reason| reason.text.as_str())
        .filter(|text| *text != entry.outcome)
        .collect();
    if reasons.is_empty() {
        entry.outcome.clone()
    } else {
        format!("{} ({})", entry.outcome, reasons.join("; "))
    }
}
