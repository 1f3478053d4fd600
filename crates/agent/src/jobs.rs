//! Runs jobs. Each job has its own task and can be cancelled.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use primacy_ha::citus::CitusEvent;
use primacy_ha::{
    CatchUp, Comparison, DemotionMode, FinalWal, Job, JobProgress, JobReport, Lease, LogicalSlot,
    PROMOTION_WAKE_INTERVAL, Replay, Source, StartOptions, StopMode, StopReason, Upstream,
    ends_promotion_blockers,
};
use primacy_model::{ControlData, ControlState, CustomBootstrap, PendingRestart, chain};
use primacy_postgres as postgres;
use primacy_postgres::{
    Divergence, OperationLimit, RecoveryTarget, ReplicaRequest, RewindOutcome, RewindSource,
    Server, Spawning, StartRequest, Started, StartedState, StopEvent, StopRequest, WalMarker,
};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::citus::CoordinatorClient;
use crate::clock::within;
use crate::fencing::FenceRegistration;
use crate::own_archive::OwnArchive;
use crate::routers::PlannedDrain;
use crate::salvage::Salvager;
use crate::upgrade::{self, Upgrader};
use crate::upstream::{RecoveryContext, conninfo, recovery_target};
use crate::wakeup::Wakeups;
use crate::{clock, slots};

/// Maximum time for a base backup or a rewind, which may take days on a very large cluster. An operator can cancel it earlier.
const COPY_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum time for initdb, a hook, or single-user recovery.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum time for the checks before a copy: a few queries, and the size of the data directory.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a trial start, which usually takes a tenth of a second. The job cannot be cancelled meanwhile.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for operations on small files.
const FILE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for the operator's command to archive one WAL segment.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a comparison with the leader, which runs a few queries and reads a few pages of WAL.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to find the end of the WAL after an unclean stop. That takes milliseconds unless the disk hangs, and no member accepts
/// writes meanwhile.
const FINAL_WAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to request a promotion, which only sends a signal.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time to resume a paused replay before a promotion: one query. The promotion does not depend on it.
const RESUME_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time of one attempt to end what blocks a promotion, in which many sessions may have to end.
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct JobContext {
    /// A promotion may give up on an archive that does not respond.
    pub(crate) may_skip_archive: bool,
    pub(crate) start_options: StartOptions,
    pub(crate) server: Server,
    pub(crate) cancel: CancellationToken,
    pub(crate) progress: mpsc::UnboundedSender<JobProgress>,
    /// The current lease. Unlike the settings in this struct, it changes while the job runs.
    pub(crate) lease: watch::Receiver<Lease>,
    pub(crate) recovery: RecoveryContext,
    pub(crate) retry_timeout: Duration,
    pub(crate) stop_policy: postgres::StopPolicy,
    pub(crate) custom_bootstrap: Option<CustomBootstrap>,
    pub(crate) bootstrap_pg_hba: Vec<String>,
    pub(crate) post_bootstrap: Option<String>,
    /// Set only in a worker group of a Citus cluster.
    pub(crate) coordinator: Option<CoordinatorClient>,
    pub(crate) wakeups: Wakeups,
    /// Set only if the stop within the job is planned.
    pub(crate) drain: Option<PlannedDrain>,
    pub(crate) fence: FenceRegistration,
    /// See [`primacy_ha::JobInFlight::is_optional`].
    pub(crate) is_optional: bool,
    pub(crate) upgrader: Arc<Upgrader>,
    pub(crate) salvager: Salvager,
    pub(crate) own_archive: Option<OwnArchive>,
    /// A comparison has found WAL that the leader lacks.
    pub(crate) has_diverged: bool,
}

pub(crate) async fn run(job: Job, context: JobContext) -> JobReport {
    match Box::pin(perform(&job, &context)).await {
        Ok(report) => report,
        Err(_) if context.cancel.is_cancelled() => JobReport::Cancelled,
        Err(error @ postgres::Error::SuccessorLags) => {
            tracing::info!("the switchover is postponed: {error}");
            JobReport::StopPostponed
        }
        Err(postgres::Error::Withdrawn) => JobReport::StopPostponed,
        Err(error) => JobReport::Failed(chain(&error)),
    }
}

async fn perform(job: &Job, context: &JobContext) -> Result<JobReport, postgres::Error> {
    let server = &context.server;
    let section = context.recovery.standby_cluster.as_ref();
    server.set_has_own_archive(section.is_some_and(|it| it.restore_command.is_none()));
    match job {
        Job::Bootstrap => bootstrap(context).await,
        Job::BootstrapStandbyLeader { upstream } => {
            server.mark_bootstrap_begun(within(FILE_TIMEOUT)).await?;
            let connection = match upstream {
                Upstream::Remote(remote) => remote.connection.as_ref(),
                Upstream::Member { .. } | Upstream::Nobody => None,
            };
            let request = ReplicaRequest {
                source: connection.map(conninfo),
                ..ReplicaRequest::default()
            };
            create_replica(context, request).await?;
            start_standby(context, upstream).await
        }
        Job::PostBootstrap => {
            let hook = context.post_bootstrap.as_deref();
            server
                .post_bootstrap(hook, context.until(BOOTSTRAP_TIMEOUT))
                .await?;
            Ok(JobReport::Done)
        }
        Job::CreateReplica {
            source,
            reinitialize,
            basebackup_only,
        } => {
            let request = ReplicaRequest {
                source: source.as_ref().map(|source| conninfo(&source.connection)),
                basebackup_only: *basebackup_only,
                progress: None,
            };
            if *reinitialize {
                let deadline = within(CHECK_TIMEOUT);
                server.check_replica_request(&request, deadline).await?;
                let timeout = Some(context.retry_timeout);
                stop(context, StopMode::Immediate, false, timeout, None).await?;
                if let Some(source) = source {
                    (context.salvager)
                        .before_copy(server, source, context.has_diverged, &context.cancel)
                        .await;
                }
                if context.cancel.is_cancelled() {
                    return Ok(JobReport::Cancelled);
                }
            }
            let report = create_replica(context, request).await?;
            // Scripts match this text of Patroni's.
            match source {
                Some(source) => tracing::info!("bootstrapped from {source}"),
                None => tracing::info!("bootstrapped (without leader)"),
            }
            Ok(report)
        }
        Job::Start { upstream } => start_standby(context, upstream).await,
        Job::StartPrimary { timeout } => Ok(started(start(context, None, Some(*timeout)).await?)),
        Job::CrashRecovery => {
            server
                .crash_recovery(context.until(BOOTSTRAP_TIMEOUT))
                .await?;
            Ok(JobReport::Done)
        }
        Job::CheckDivergence { source } => {
            let (primary, deadline) = (conninfo(&source.connection), within(COMPARISON_TIMEOUT));
            let found = match context.recovery.standby_cluster {
                Some(_) => {
                    let compared = Box::pin(server.check_remote_divergence(&primary, deadline));
                    let found = context.cancel.run_until_cancelled(compared).await;
                    found.unwrap_or(Divergence::Undecided)
                }
                None => Box::pin(server.check_divergence(&primary, deadline)).await,
            };
            let comparison = match found {
                Divergence::Diverged => Comparison::Diverged,
                Divergence::Same => Comparison::Same,
                Divergence::SameToEnd => return Ok(JobReport::SameToEnd),
                Divergence::OtherSystem(system) => return Ok(JobReport::OtherSystem(system)),
                Divergence::Unverifiable => Comparison::Unverifiable,
                Divergence::Contradicted => Comparison::Contradicted,
                Divergence::Undecided => Comparison::Undecided,
            };
            let deadline = within(COMPARISON_TIMEOUT);
            if comparison == Comparison::Diverged
                && let Err(error) = server.mark_wal(WalMarker::Diverged, deadline).await
            {
                tracing::warn!("{}", chain(&error));
            }
            Ok(JobReport::Compared(match &context.own_archive {
                Some(it) => Box::pin(it.protect(server, &primary, comparison, deadline)).await,
                None => comparison,
            }))
        }
        Job::Rewind {
            source,
            checkpoint_confirmed,
        } => {
            let salvage = (context.salvager).before_rewind(server, source, &context.cancel);
            let source = RewindSource {
                conninfo: conninfo(&source.connection),
                checkpoint_confirmed: *checkpoint_confirmed,
            };
            Ok(
                match server
                    .rewind_after(Box::pin(salvage), &source, context.until(COPY_TIMEOUT))
                    .await?
                {
                    RewindOutcome::Rewound => JobReport::Done,
                    RewindOutcome::SourceNotReady(why) | RewindOutcome::SourceLost(why) => {
                        JobReport::RewindLater(why)
                    }
                    RewindOutcome::OtherSystem(system) => JobReport::OtherSystem(system),
                    RewindOutcome::Failed(why) => JobReport::RewindFailed(why),
                },
            )
        }
        Job::CopyLogicalSlots {
            source,
            slots,
            upstream,
        } => copy_logical_slots(context, source, slots, upstream).await,
        Job::Restart { upstream, timeout } => {
            if context.is_optional
                && let Some(reason) = server.restart_refusal(within(TRIAL_TIMEOUT)).await
            {
                return Ok(JobReport::RestartRefused(reason));
            }
            let (before, after) = (context.notification_before(job), job.notification_after());
            stop(context, StopMode::Fast, true, None, before).await?;
            let recovery = upstream
                .as_ref()
                .map(|upstream| context.recovery_target(upstream));
            let started = start(context, recovery, Some(*timeout)).await?;
            if started.state == StartedState::Ready
                && let (Some(coordinator), Some(event)) = (context.coordinator.clone(), after)
            {
                tokio::spawn(async move { coordinator.notify(event).await });
            }
            Ok(self::started(started))
        }
        Job::Promote => promote(context, job).await,
        Job::Upgrade(job) => {
            let hold = context.drain.as_ref().map(PlannedDrain::hold);
            if let Some(hold) = &hold {
                hold.drain(&context.lease).await;
            }
            let work = (context.upgrader).job(job, context.cancel.clone(), &context.progress);
            Ok(match work.await {
                Ok(()) => JobReport::Done,
                Err(_) if context.cancel.is_cancelled() => JobReport::Cancelled,
                Err(error) => JobReport::Failed(upgrade::text(&error)),
            })
        }
        Job::Stop {
            mode,
            checkpoint,
            timeout,
            reason,
        } => {
            if *reason == StopReason::Demotion(DemotionMode::Offline) {
                server.keep_wal_in_next_stop();
            }
            let before = context.notification_before(job);
            let stopping = stop(context, *mode, *checkpoint, *timeout, before);
            let mut final_wal = match reason {
                StopReason::ForeignStart => server.outlast_unit(Box::pin(stopping)).await?,
                _ => stopping.await?,
            };
            if *reason == StopReason::Demotion(DemotionMode::Graceful) && final_wal.is_none() {
                match Box::pin(server.end_of_commits(within(FINAL_WAL_TIMEOUT))).await {
                    Ok(end) => final_wal = end.map(FinalWal::Crash),
                    Err(error) => tracing::debug!("{}", chain(&error)),
                }
            }
            if *reason == StopReason::Demotion(DemotionMode::DemoteCluster)
                && let Err(error) = server
                    .archive_shutdown_checkpoint(&context.until(ARCHIVE_TIMEOUT))
                    .await
            {
                // Not fatal: the other site may have received the segment by streaming.
                tracing::error!(
                    "the segment of the shutdown checkpoint could not be archived: {}",
                    chain(&error)
                );
            }
            Ok(JobReport::Stopped { final_wal })
        }
    }
}

/// Copies logical slots from the primary. Fetches and checks the files before it stops PostgreSQL, and restarts PostgreSQL even if the
/// files cannot be written.
async fn copy_logical_slots(
    context: &JobContext,
    source: &Source,
    slots: &[LogicalSlot],
    upstream: &Upstream,
) -> Result<JobReport, postgres::Error> {
    let server = &context.server;
    let files = slots::fetch(server, source, slots, within(COMPARISON_TIMEOUT)).await?;
    if context.cancel.is_cancelled() {
        return Ok(JobReport::Cancelled);
    }
    stop(context, StopMode::Fast, true, None, None).await?;
    let names = files.iter().map(|file| file.name.clone()).join(", ");
    match server.write_slot_files(files, within(FILE_TIMEOUT)).await {
        Ok(()) => tracing::info!("copied logical slots {names} from the {source}"),
        Err(error) => tracing::error!("logical slots could not be copied: {}", chain(&error)),
    }
    start_standby(context, upstream).await
}

async fn bootstrap(context: &JobContext) -> Result<JobReport, postgres::Error> {
    let (server, pg_hba) = (&context.server, &context.bootstrap_pg_hba);
    server.mark_bootstrap_begun(within(FILE_TIMEOUT)).await?;
    let until = context.until(BOOTSTRAP_TIMEOUT);
    match &context.custom_bootstrap {
        Some(method) => drop(server.custom_bootstrap(method, pg_hba, until).await?),
        None => drop(server.initdb(pg_hba, until).await?),
    }
    Ok(started(start(context, None, None).await?))
}

async fn create_replica(
    context: &JobContext,
    request: ReplicaRequest,
) -> Result<JobReport, postgres::Error> {
    let (sender, mut progress) = watch::channel(Default::default());
    let request = ReplicaRequest {
        progress: Some(sender),
        ..request
    };
    let create = context
        .server
        .create_replica(request, context.until(COPY_TIMEOUT));
    tokio::pin!(create);
    loop {
        tokio::select! {
            result = &mut create => {
                result?;
                return Ok(JobReport::Done);
            }
            Ok(()) = progress.changed() => {
                let seen = *progress.borrow_and_update();
                let text = match seen.total_bytes {
                    0 => format!("{} bytes copied", seen.done_bytes),
                    total => format!("{} of {total} bytes copied", seen.done_bytes),
                };
                let _ = context.progress.send(JobProgress::Text(text));
            }
        }
    }
}

async fn start(
    context: &JobContext,
    mut recovery: Option<RecoveryTarget>,
    timeout: Option<Duration>,
) -> Result<Started, postgres::Error> {
    let options = context.start_options;
    context.server.start_unverified(options.is_unverified);
    if options.skips_archive {
        recovery = recovery.map(without_archive);
    }
    let left = context
        .server
        .kill_leftovers(within(context.retry_timeout))
        .await?;
    if left > 0 {
        tracing::info!("killed {left} backends that outlived their postmaster");
    }
    let (sender, mut spawned) = mpsc::unbounded_channel();
    let request = StartRequest {
        recovery,
        leader_timeline: options.leader_timeline,
        last_position: options.last_position,
        keeps_restore: options.keeps_restore,
        timeout,
        cancel: context.cancel.clone(),
        spawned: Some(sender),
    };
    let start = context.server.start(request);
    tokio::pin!(start);
    loop {
        tokio::select! {
            biased;
            Some(Spawning { identity, begin }) = spawned.recv() => {
                let _ = context.progress.send(JobProgress::Spawned(identity));
                if context.fence.register(identity).await {
                    let _ = begin.send(());
                }
            }
            started = &mut start => return started,
        }
    }
}

async fn start_standby(
    context: &JobContext,
    upstream: &Upstream,
) -> Result<JobReport, postgres::Error> {
    let recovery = Some(context.recovery_target(upstream));
    Ok(started(start(context, recovery, None).await?))
}

fn started(started: Started) -> JobReport {
    let raised = started
        .raised
        .into_iter()
        .map(|raised| (raised.name, (raised.control, raised.configured)));
    let reasons: std::collections::BTreeMap<_, _> = raised.collect();
    JobReport::Started {
        ready: started.state == StartedState::Ready,
        pending_restart: (!reasons.is_empty()).then_some(PendingRestart { reasons }),
    }
}

/// Stops PostgreSQL, and reports the shutdown checkpoint as soon as it is written. Returns its position after a clean shutdown. `before` is
/// the notification for the Citus coordinator.
async fn stop(
    context: &JobContext,
    mode: StopMode,
    checkpoint: bool,
    timeout: Option<Duration>,
    before: Option<CitusEvent>,
) -> Result<Option<FinalWal>, postgres::Error> {
    let (sender, mut events) = mpsc::channel(8);
    let request = StopRequest {
        mode: match mode {
            StopMode::Fast => postgres::StopMode::Fast,
            StopMode::Immediate => postgres::StopMode::Immediate,
        },
        checkpoint,
        timeout,
        events: Some(sender),
    };
    let hold = context.drain.as_ref().map(PlannedDrain::hold);
    // Nothing undoes `before_stop`, which may have disconnected the applications.
    let may_end = context.server.settings().before_stop.is_none();
    let preparation = async {
        if let Some(hold) = &hold {
            hold.drain(&context.lease).await;
        }
        // A failing lease needs its rest for the shutdown.
        if context.is_optional
            && may_end
            && matches!(
                *context.lease.borrow(),
                Lease::Held {
                    failing_since: None,
                    ..
                }
            )
        {
            let (successors, deadline) = (
                &context.stop_policy.successors,
                within(CatchUp::LAST_REPLAY_TIMEOUT),
            );
            context
                .server
                .await_successor(successors, Replay::MIN_BACKLOG, deadline)
                .await?;
        }
        Ok::<_, postgres::Error>(())
    };
    let preparation = Box::pin(preparation);
    let announcement = async {
        match may_end {
            true => context.stop_policy.unless_withdrawn(preparation).await??,
            false => preparation.await?,
        }
        context.notify_coordinator(before).await;
        Ok(())
    };
    let stop = context
        .server
        .stop_announced(request, &context.stop_policy, announcement);
    tokio::pin!(stop);
    let mut final_wal = None;
    let stopped = loop {
        tokio::select! {
            stopped = &mut stop => break stopped?,
            () = context.cancel.cancelled() => {
                let what = "the stop of PostgreSQL".into();
                return Err(postgres::Error::Cancelled { what });
            }
            Some(event) = events.recv() => {
                let progress = match event {
                    StopEvent::CheckpointWritten { checkpoint_lsn, previous_lsn, .. } => {
                        let optime = previous_lsn.unwrap_or(checkpoint_lsn);
                        let wal = FinalWal::Checkpoint { start: checkpoint_lsn, optime };
                        final_wal = Some(wal);
                        JobProgress::ShutdownCheckpoint(wal)
                    }
                    StopEvent::NoBackends => JobProgress::NoBackends,
                    StopEvent::Stopped => continue,
                };
                let _ = context.progress.send(progress);
            }
        }
    };
    if stopped.mode == Some(postgres::StopMode::Fast) && final_wal.is_none() {
        let deadline = within(context.retry_timeout);
        let control = context.server.control_file(deadline).await;
        // A standby's last restartpoint is not the end of its WAL.
        let ended = |data: &ControlData| data.state == ControlState::ShutDown;
        final_wal = control
            .ok()
            .map(|control| control.data)
            .filter(ended)
            .map(|data| FinalWal::Checkpoint {
                start: data.checkpoint_lsn,
                optime: data.checkpoint_lsn,
            });
    }
    Ok(final_wal)
}

async fn promote(context: &JobContext, job: &Job) -> Result<JobReport, postgres::Error> {
    let server = &context.server;
    if let Some(hook) = server.settings().pre_promote.clone()
        && let Err(error) = server
            .run_hook(&hook, context.until(BOOTSTRAP_TIMEOUT))
            .await
    {
        if context.cancel.is_cancelled() {
            return Ok(JobReport::Cancelled);
        }
        tracing::error!("pre_promote failed: {}", chain(&error));
        return Ok(JobReport::PrePromoteFailed);
    }
    if context.cancel.is_cancelled() {
        return Ok(JobReport::Cancelled);
    }
    let skipped = server.skip_archived_timelines(within(context.retry_timeout));
    match context.cancel.run_until_cancelled(skipped).await {
        Some(Ok(())) => {}
        // A standby that refuses the agent's login can still be promoted.
        Some(Err(error)) => tracing::warn!(
            "cannot find out whether the archive already has the next timeline: {}",
            chain(&error)
        ),
        None => return Ok(JobReport::Cancelled),
    }
    let resumed = match context.start_options.keeps_restore {
        // Resuming would promote a restore before the lease is checked. The promotion itself ends that pause.
        true => Ok(false),
        false => server.resume_paused_replay(within(RESUME_TIMEOUT)).await,
    };
    match resumed {
        Ok(true) => tracing::warn!("replay was paused: resumed it for the promotion"),
        Ok(false) => {}
        // The promotion can still succeed.
        Err(error) => tracing::warn!(
            "cannot find out whether replay is paused, which could delay the promotion: {}",
            chain(&error)
        ),
    }
    context
        .notify_coordinator(context.notification_before(job))
        .await;
    // The lease may have expired during the hook or the notification. After a suspend, the HA loop may not have noticed that yet.
    if !context.lease.borrow().is_held(clock::now()) {
        tracing::error!("the leader lock ended before the promotion: not promoting");
        return Ok(JobReport::Cancelled);
    }
    server.promote(within(PROMOTION_TIMEOUT)).await?;
    context.wakeups.send();
    tokio::spawn(finish_promotion(server.clone(), context.lease.clone()));
    if !context.may_skip_archive {
        return Ok(JobReport::Done);
    }
    let search = server.find_hanging_restore(context.retry_timeout);
    match context.cancel.run_until_cancelled(search).await {
        // `on_role_change` must not announce a primary after the lock was lost.
        _ if !context.lease.borrow().is_held(clock::now()) => Ok(JobReport::Cancelled),
        Some(Ok(Some(pid))) => restart_without_archive(context, pid).await,
        _ => Ok(JobReport::Done),
    }
}

/// Ends a `restore_command` that hangs. That takes a restart, because PostgreSQL stops if the command is killed. The server returns as a
/// standby, and the HA rules decide about its promotion again.
async fn restart_without_archive(
    context: &JobContext,
    pid: i32,
) -> Result<JobReport, postgres::Error> {
    tracing::warn!(
        "restore_command (process {pid}) has delayed the promotion for {} s: restarting PostgreSQL without it",
        context.retry_timeout.as_secs()
    );
    let request = StopRequest {
        mode: postgres::StopMode::Fast,
        checkpoint: false,
        timeout: Some(context.retry_timeout),
        events: None,
    };
    context.server.stop(request).await?;
    let target = without_archive(context.recovery_target(&Upstream::Nobody));
    start(context, Some(target), Some(context.retry_timeout)).await?;
    Ok(JobReport::Cancelled)
}

fn without_archive(mut target: RecoveryTarget) -> RecoveryTarget {
    let settings = &mut target.settings;
    settings.insert("restore_command".into(), String::new());
    target
}

/// Wakes PostgreSQL, and ends what blocks the promotion, until it has ended or the leader lock is lost.
async fn finish_promotion(server: Server, lease: watch::Receiver<Lease>) {
    let requested_at = Instant::now();
    let mut last_problem = String::new();
    loop {
        tokio::time::sleep(PROMOTION_WAKE_INTERVAL).await;
        if !lease.borrow().is_held(clock::now()) {
            return;
        }
        let end_blockers = ends_promotion_blockers(requested_at.elapsed());
        let by = within(WAKE_TIMEOUT);
        match server.wake_startup_process(end_blockers, by).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                let problem = chain(&error);
                if problem != last_problem {
                    tracing::warn!("the promotion has not ended: {problem}");
                    last_problem = problem;
                }
            }
        }
    }
}

impl JobContext {
    fn until(&self, limit: Duration) -> OperationLimit {
        OperationLimit {
            deadline: Instant::now() + limit,
            cancel: self.cancel.clone(),
        }
    }

    fn recovery_target(&self, upstream: &Upstream) -> RecoveryTarget {
        recovery_target(upstream, &self.recovery)
    }

    fn notification_before(&self, job: &Job) -> Option<CitusEvent> {
        job.notification_before(*self.lease.borrow() != Lease::None)
    }

    async fn notify_coordinator(&self, event: Option<CitusEvent>) {
        if let (Some(coordinator), Some(event)) = (&self.coordinator, event) {
            coordinator.notify(event).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use primacy_ha::Remote;

    use primacy_ha::Address;

    use super::*;

    /// Runs a promotion job without a server, so an actual attempt to promote fails.
    async fn promotion(lease: Lease) -> JobReport {
        let directory = tempfile::tempdir().unwrap();
        let settings = postgres::Settings::new("pg1", "demo", directory.path());
        let (progress, _news) = mpsc::unbounded_channel();
        let (_leadership, lease) = watch::channel(lease);
        let server = Server::new(settings);
        let tree = serde_json::json!({
            "scope": "demo", "name": "pg1", "raft": {}, "restapi": {"listen": "a:1"},
            "postgresql": {"listen": "a:2", "data_dir": "/data", "authentication": {}},
        });
        let limits = primacy_config::TimingLimits::PATRONI;
        let effective = primacy_config::Effective::build(&tree, &Default::default(), limits);
        let configuration = watch::channel(Arc::new(effective.unwrap())).1;
        let context = JobContext {
            upgrader: Upgrader::new(server.clone(), configuration, limits),
            salvager: Salvager::new(
                &"pg1".into(),
                None,
                &primacy_net::HttpClient::new(Default::default()),
                &Arc::default(),
            ),
            own_archive: None,
            has_diverged: false,
            is_optional: false,
            may_skip_archive: false,
            start_options: StartOptions::default(),
            server,
            cancel: CancellationToken::new(),
            progress,
            lease,
            recovery: RecoveryContext {
                member: "pg1".into(),
                use_slots: true,
                standby_cluster: None,
            },
            retry_timeout: FILE_TIMEOUT,
            stop_policy: Default::default(),
            custom_bootstrap: None,
            bootstrap_pg_hba: Vec::new(),
            post_bootstrap: None,
            coordinator: None,
            wakeups: Wakeups::default(),
            drain: None,
            fence: FenceRegistration::without_fence(),
        };
        run(Job::Promote, context).await
    }

    #[tokio::test]
    async fn promotion_needs_a_lease_that_holds() {
        let until = |until| Lease::Held {
            until,
            failing_since: None,
        };
        for ended in [Lease::None, until(clock::now())] {
            assert_eq!(promotion(ended).await, JobReport::Cancelled);
        }
        let tried = promotion(until(clock::now() + FILE_TIMEOUT)).await;
        assert_matches!(tried, JobReport::Failed(_));
    }

    /// Of several hosts, only the primary has the slot.
    #[test]
    fn follow_upstream_tries_all_hosts_of_a_remote_primary() {
        let rows = [
            // Hosts, ports, slot; host, port and target_session_attrs of primary_conninfo.
            (
                "a,b,c",
                "5432",
                Some("site_b"),
                "a,b,c",
                "5432",
                Some("read-write"),
            ),
            (
                "a,b",
                "5432,5433",
                Some("site_b"),
                "a,b",
                "5432,5433",
                Some("read-write"),
            ),
            ("a,b", "5432,5433", None, "a,b", "5432,5433", None),
            ("a", "5432", Some("site_b"), "a", "5432", None),
        ];
        let context = RecoveryContext {
            member: "pg1".into(),
            use_slots: true,
            standby_cluster: None,
        };
        for (hosts, ports, slot, host, port, attributes) in rows {
            let remote = Remote {
                connection: Some(Address {
                    host: hosts.into(),
                    port: ports.into(),
                    database: None,
                }),
                slot: slot.map(str::to_owned),
                apply_delay: None,
            };
            let target = recovery_target(&Upstream::Remote(remote), &context);
            let primary = target.primary.expect("a primary");
            let expected = [
                ("host", Some(host)),
                ("port", Some(port)),
                ("target_session_attrs", attributes),
            ];
            for (keyword, value) in expected {
                let given = primary.get(keyword).filter(|value| !value.is_empty());
                assert_eq!(given, value, "{keyword} of {hosts}, {slot:?}");
            }
            assert_eq!(target.slot.as_deref(), slot);
        }
    }
}
