//! Stops the server.
//!
//! A fast shutdown waits for other programs, which may never respond. This is what ends each wait:
//!
//! | The shutdown waits for | It ends |
//! |---|---|
//! | the checkpoints and `before_stop` | after the request's timeout, or [`CHECKPOINT_TIMEOUT`] and [`HOOK_TIMEOUT`]. A checkpoint is also given up if a disk hangs |
//! | client backends, the shutdown checkpoint | after the request's timeout, or when they stand still ([`hang`]). The HA loop cancels a demotion if the postmaster hangs |
//! | logical consumers, before that checkpoint | after [`CONSUMER_TIMEOUT`]: their walsenders are terminated |
//! | a physical consumer that does not read | within a second if no successor depends on it ([`walsenders`]), or if its host was lost before the stop. In a switchover, after 5 s. Otherwise after PostgreSQL's `wal_sender_timeout` |
//! | the archiver and physical consumers, after that checkpoint | after [`STALL_TIMEOUT`] without progress, or [`HANDOVER_STALL_TIMEOUT`], by an immediate shutdown. The fence ends it earlier if the leader lock was released and its lease expires |
//! | an immediate shutdown | after [`IMMEDIATE_TIMEOUT`], by SIGKILL |
//! | a killed postmaster | after [`KILL_TIMEOUT`], with an error |

mod hang;
mod replay;
mod walsenders;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use primacy_model::{ControlState, Lsn, PostmasterIdentity, Process, Readiness, Timeline};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use self::hang::HangWatch;
use self::walsenders::Checkpoint;
use crate::process::postmaster;
use crate::sql::session;
use crate::{Error, OperationLimit, Server};

/// Maximum time for a short step of the stop, such as reading files.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to read facts that the stop does not depend on.
const REMEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for the checkpoints before the signal, if the request has no timeout. The shutdown checkpoint writes the rest.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time for the `before_stop` hook, if the request has no timeout.
const HOOK_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time to list the walsenders, and meanwhile to make the server keep its WAL. A server that does not respond must still be
/// stopped soon.
const SENDERS_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time for logical consumers to confirm the end of the WAL. No member accepts writes meanwhile, and a consumer that is caught up
/// needs milliseconds.
const CONSUMER_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time without progress after the shutdown checkpoint. It is the default of `wal_sender_timeout`, so a standby that PostgreSQL
/// would wait for gets the end of the WAL.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The same in a switchover. After a handover, the fence leaves the archiver about as long with the default timings.
const HANDOVER_STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Time between two looks at the processes that delay a shutdown.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for an immediate shutdown. On a healthy host, the postmaster kills its remaining children after 5 s.
const IMMEDIATE_TIMEOUT: Duration = Duration::from_secs(20);
/// The same after a hang. The postmaster would wait in vain for a child that is blocked on a disk.
const HUNG_IMMEDIATE_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after SIGKILL at which the agent checks whether the postmaster is blocked in the kernel.
const BLOCKED_CHECK_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for a killed postmaster to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the postmaster to announce its shutdown in its file. After that, a login tests it.
const SIGNAL_TIMEOUT: Duration = Duration::from_millis(250);

/// Time between checks for client backends.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time between reads of the control file. In a switchover, no member accepts writes meanwhile.
const CONTROL_FILE_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum duration of a checkpoint that is not repeated. Clients change few pages in this time.
const SHORT_CHECKPOINT: Duration = Duration::from_millis(200);

/// PostgreSQL's shutdown modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Waits for clients to leave.
    Smart,
    /// Ends sessions, writes the shutdown checkpoint.
    Fast,
    /// Ends at once; crash recovery at the next start.
    Immediate,
}

#[derive(Clone, Debug)]
pub struct StopRequest {
    /// Mode to begin with.
    pub mode: StopMode,
    /// CHECKPOINT before the signal, so that the shutdown checkpoint is short.
    pub checkpoint: bool,
    /// Maximum time per mode before escalating to immediate, then to SIGKILL. With `None`, client backends and the shutdown checkpoint
    /// have no limit; drop the future to stop waiting.
    pub timeout: Option<Duration>,
    /// Receives progress events. The channel needs a capacity of three: if it is full, events are dropped rather than delay the stop.
    pub events: Option<mpsc::Sender<StopEvent>>,
}

/// The waits that a fast shutdown may give up. By default, it gives up none of them.
#[derive(Clone, Debug, Default)]
pub struct StopPolicy {
    /// Maximum time without progress before the shutdown checkpoint. With zero, there is no limit.
    pub hang_timeout: Duration,
    pub successors: Successors,
    /// The caller verifies that a successor has all WAL, so giving up a silent standby loses no commit.
    pub is_verified: bool,
    /// Ends the stop with [`Error::Withdrawn`], but only before `before_stop` and the signal.
    pub withdrawal: CancellationToken,
}

impl StopPolicy {
    /// Awaits a preparation of the stop.
    pub async fn unless_withdrawn<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let result = self.withdrawal.run_until_cancelled(work).await;
        result.ok_or(Error::Withdrawn)
    }
}

/// The server that continues the WAL after a shutdown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Successors {
    /// Any consumer may need all WAL.
    #[default]
    Unknown,
    Itself,
    /// One of the standbys with these application names.
    OneOf(Vec<String>),
}

/// A stage of the shutdown. Each is reported at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopEvent {
    /// No client backend is left, so no more commits can be acknowledged.
    NoBackends,
    /// The control file says "shut down". The postmaster may still live, archiving or sending WAL.
    CheckpointWritten {
        checkpoint_lsn: Lsn,
        /// The position before which all commits lie: the checkpoint, or the WAL switch record before it.
        /// `None` when it could not be found out.
        previous_lsn: Option<Lsn>,
        timeline: Option<Timeline>,
    },
    /// No process is left.
    Stopped,
}

/// The result of a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped {
    /// The server had a postmaster when the stop began.
    pub was_running: bool,
    /// The mode that stopped the server. `None` if it was killed or was not running.
    pub mode: Option<StopMode>,
}

impl StopMode {
    fn signal(self) -> Signal {
        match self {
            StopMode::Smart => Signal::TERM,
            StopMode::Fast => Signal::INT,
            StopMode::Immediate => Signal::QUIT,
        }
    }
}

impl Server {
    /// Turns a smart shutdown of this postmaster into a fast one. A fast or immediate shutdown continues unchanged.
    pub fn hasten_stop(&self, identity: PostmasterIdentity) -> Result<(), Error> {
        self.signal_stop(identity, StopMode::Fast.signal())
    }

    /// Runs `before_stop` and stops the server. On success, all processes have exited, or are killed but blocked in the kernel and can
    /// never acknowledge a commit.
    ///
    /// Cancel safety: dropping the future does not undo a shutdown that has begun.
    pub async fn stop(&self, request: StopRequest) -> Result<Stopped, Error> {
        self.stop_announced(request, &StopPolicy::default(), async { Ok(()) })
            .await
    }

    /// Like [`Server::stop`], but awaits `announcement` after the checkpoint and `before_stop`, just before a running server is signaled.
    /// `announcement` needs its own timeout. If it fails, the server keeps running.
    pub async fn stop_announced(
        &self,
        request: StopRequest,
        policy: &StopPolicy,
        announcement: impl Future<Output = Result<(), Error>>,
    ) -> Result<Stopped, Error> {
        let mut events = Events {
            sender: request.events.clone(),
            no_backends: false,
            checkpoint: Arc::default(),
        };
        let checkpoint = Arc::clone(&events.checkpoint);
        let prepare = Instant::now() + STEP_TIMEOUT;
        let identity = match self.process(prepare).await? {
            Process::Running(identity) => {
                if request.checkpoint {
                    // The agent may not have started this server, and the next start may need its settings.
                    self.remember_working_settings(Instant::now() + REMEMBER_TIMEOUT)
                        .await;
                }
                identity
            }
            Process::Absent => {
                self.kill_leftovers(prepare).await?;
                events.no_backends();
                events.send(StopEvent::Stopped);
                return Ok(Stopped {
                    was_running: false,
                    mode: None,
                });
            }
            Process::Dying(_) => {
                events.no_backends();
                events.send(StopEvent::Stopped);
                return Ok(Stopped {
                    was_running: true,
                    mode: None,
                });
            }
            Process::SingleUser(identity) => {
                return Err(Error::NotPossible(format!(
                    "a single-user backend (process {}) holds the data directory; it is left to finish",
                    identity.pid
                )));
            }
        };
        let watch = HangWatch::new(self, identity, policy);
        let checkpoints = Box::pin(self.checkpoint_before_signal(&request, &watch));
        policy.unless_withdrawn(checkpoints).await?;
        self.run_before_stop(&request).await;
        announcement.await?;
        let senders = match request.mode {
            StopMode::Fast => {
                let keeping = self.begin_keeping_wal(Instant::now() + SENDERS_TIMEOUT);
                let (senders, kept) = tokio::join!(self.walsenders(), keeping);
                if let Err(error) = kept
                    && !self.is_suspended()
                {
                    tracing::warn!(
                        "the shutdown checkpoint may remove WAL that pg_rewind needs: {error}"
                    );
                }
                senders
            }
            StopMode::Smart | StopMode::Immediate => Vec::new(),
        };
        // Our own session would keep a smart shutdown waiting. In a suspended or hung server, a query may hold it, and it ends with all others.
        if !self.is_suspended() && request.mode != StopMode::Immediate {
            self.close_session(Instant::now() + STEP_TIMEOUT).await;
        }
        self.signal_stop(identity, request.mode.signal())?;
        let deadline = match (request.mode, request.timeout) {
            (StopMode::Immediate, timeout) => {
                Some(Instant::now() + timeout.unwrap_or(IMMEDIATE_TIMEOUT))
            }
            (_, timeout) => timeout.map(|timeout| Instant::now() + timeout),
        };
        let mut mode = Some(request.mode);
        let stalled = async {
            if request.mode != StopMode::Fast {
                return std::future::pending().await;
            }
            // The shutdown checkpoint needs the rest of the time.
            let patience = request.timeout.map_or(Duration::MAX, |timeout| timeout / 2);
            let written = async {
                sleep(CONSUMER_TIMEOUT.min(patience)).await;
                while !self.has_shutdown_checkpoint().await {
                    checkpoint.is_overdue.store(true, Ordering::Relaxed);
                    sleep(PROGRESS_INTERVAL).await;
                }
                checkpoint.is_overdue.store(false, Ordering::Relaxed);
            };
            tokio::select! {
                () = written => self.until_stalled(identity, policy).await,
                () = watch.until_shutdown_hangs() => return Some(HUNG_IMMEDIATE_TIMEOUT),
            }
            request.timeout
        };
        let end_senders = self.end_walsenders(identity, senders, policy, &checkpoint);
        let (has_ended, timeout) = tokio::select! {
            has_ended = self.wait_for_shutdown(identity, request.mode, deadline, &mut events) => (has_ended, request.timeout),
            timeout = stalled => (false, timeout),
            never = end_senders => match never {},
        };
        if !has_ended {
            mode = self.escalate(identity, request.mode, timeout).await?;
        }
        // A postmaster that was killed may leave backends.
        match self.kill_leftovers(Instant::now() + STEP_TIMEOUT).await {
            // The backends were killed with the postmaster. Only the check timed out, because the disk hangs.
            Err(error @ Error::Deadline { .. }) if mode.is_none() => tracing::warn!("{error}"),
            // Whatever the unreadable postmaster.pid says, the postmaster has ended.
            Err(Error::File { .. }) => {
                let kill = |data_dir: &Path| Ok(postmaster::kill_leftovers(data_dir));
                self.in_data_dir(
                    "killing leftover backends",
                    Instant::now() + STEP_TIMEOUT,
                    kill,
                )
                .await?;
            }
            result => drop(result?),
        }
        events.no_backends();
        if mode == Some(StopMode::Fast) || mode == Some(StopMode::Smart) {
            self.look_for_checkpoint(Instant::now() + STEP_TIMEOUT, &mut events)
                .await;
        }
        if request.mode == StopMode::Fast && mode.is_some() {
            self.log_unfinished_work(identity).await;
        }
        if let Err(error) = self.end_keeping_wal(Instant::now() + STEP_TIMEOUT).await {
            tracing::warn!(
                "the configuration file keeps all WAL until the agent starts PostgreSQL again: {error}"
            );
        }
        events.send(StopEvent::Stopped);
        Ok(Stopped {
            was_running: true,
            mode,
        })
    }

    async fn has_shutdown_checkpoint(&self) -> bool {
        let control = self.control_file(Instant::now() + STEP_TIMEOUT).await;
        matches!(
            control.map(|it| it.data.state),
            Ok(ControlState::ShutDown | ControlState::ShutDownInRecovery)
        )
    }

    /// Returns when the remaining processes make no progress. The title of a walsender names the WAL that it has sent, and the archiver's
    /// queue shrinks.
    async fn until_stalled(&self, identity: PostmasterIdentity, policy: &StopPolicy) {
        // Each refused login is a process too. After a failed handover, writes would wait for the archiver's whole backlog.
        let timeout = match policy.is_verified {
            true => HANDOVER_STALL_TIMEOUT,
            false => STALL_TIMEOUT,
        };
        let titles = || -> Vec<String> {
            let children = postmaster::children(identity.pid, &self.settings());
            children.into_iter().map(|(_, title)| title).collect()
        };
        let progress = async || {
            let senders = titles()
                .into_iter()
                .filter(|it| it.starts_with("walsender"));
            let queue = match policy.is_verified {
                true => None,
                false => self
                    .count_unarchived_wal(Instant::now() + STEP_TIMEOUT)
                    .await
                    .ok(),
            };
            (Vec::from_iter(senders), queue)
        };
        let (mut seen, mut since) = (progress().await, Instant::now());
        while since.elapsed() < timeout {
            sleep(PROGRESS_INTERVAL).await;
            let current = progress().await;
            if current != seen {
                (seen, since) = (current, Instant::now());
            }
        }
        tracing::warn!(
            "PostgreSQL has written its shutdown checkpoint, and has waited {} s for these processes: {}",
            timeout.as_secs(),
            titles().join(", ")
        );
    }

    /// Logs what a fast shutdown has left undone.
    async fn log_unfinished_work(&self, identity: PostmasterIdentity) {
        let deadline = Instant::now() + REMEMBER_TIMEOUT;
        if !self.exited_by_itself(identity, deadline).await {
            tracing::warn!(
                "PostgreSQL was killed before its shutdown had ended. The fence does that when the last leader lease expires"
            );
        }
        let control = self.control_file(deadline).await;
        if control.is_ok_and(|control| control.data.state.is_a_primarys())
            && let Ok(count @ 1..) = self.count_unarchived_wal(deadline).await
        {
            tracing::warn!(
                "PostgreSQL has stopped while {count} WAL files wait for the archive. They are archived after the agent has started it again"
            );
        }
    }

    /// Runs checkpoints while clients can still write. Each leaves the pages that they have changed meanwhile, so it is repeated for as
    /// long as that halves its duration.
    ///
    /// # Errors
    /// A disk cannot be written. The checkpoint would crash the server while clients commit, and standbys could miss those commits. The
    /// shutdown checkpoint fails too, but only after the last session has ended.
    pub async fn shorten_shutdown_checkpoint(&self, deadline: Instant) -> Result<(), Error> {
        self.require_writable_disks().await?;
        let mut previous = Duration::MAX;
        loop {
            let began = Instant::now();
            self.checkpoint(deadline).await?;
            let took = began.elapsed();
            if took <= SHORT_CHECKPOINT || took > previous / 2 || Instant::now() + took > deadline {
                return Ok(());
            }
            previous = took;
        }
    }

    async fn checkpoint_before_signal(&self, request: &StopRequest, watch: &HangWatch<'_>) {
        if request.checkpoint && !self.is_suspended() {
            let deadline = Instant::now() + request.timeout.unwrap_or(CHECKPOINT_TIMEOUT);
            let result = tokio::select! {
                result = self.shorten_shutdown_checkpoint(deadline) => result,
                () = watch.until_checkpoint_hangs() => Err(Error::NotPossible("a disk does not respond".into())),
            };
            if let Err(error) = result {
                tracing::warn!("no checkpoint before the stop: {error}");
            }
        }
    }

    async fn run_before_stop(&self, request: &StopRequest) {
        let Some(hook) = self.settings().before_stop.clone() else {
            return;
        };
        let server = self.clone();
        let until =
            OperationLimit::deadline(Instant::now() + request.timeout.unwrap_or(HOOK_TIMEOUT));
        let run = async move {
            if let Err(error) = server.run_hook(&hook, until).await {
                tracing::warn!("before_stop: {error}");
            }
        };
        if request.mode == StopMode::Immediate {
            // The hook must not delay the stop of a server that may no longer accept writes.
            tokio::spawn(run);
        } else {
            run.await;
        }
    }

    /// Waits for the shutdown and reports its stages. Returns whether it finished in time.
    async fn wait_for_shutdown(
        &self,
        identity: PostmasterIdentity,
        mode: StopMode,
        deadline: Option<Instant>,
        events: &mut Events,
    ) -> bool {
        let follow = async {
            if mode != StopMode::Immediate {
                self.until_no_backends(identity).await;
                events.no_backends();
                while events.sender.is_some()
                    && !events.checkpoint.is_reported.load(Ordering::Relaxed)
                {
                    self.look_for_checkpoint(Instant::now() + STEP_TIMEOUT, events)
                        .await;
                    sleep(CONTROL_FILE_INTERVAL).await;
                }
            }
            std::future::pending::<()>().await;
        };
        let ended = async {
            tokio::select! {
                () = postmaster::postmaster_death(identity) => {}
                () = follow => {}
            }
        };
        match deadline {
            Some(deadline) => timeout_at(deadline, ended).await.is_ok(),
            None => {
                ended.await;
                true
            }
        }
    }

    /// Waits until the postmaster refuses connections and no client backend is left.
    async fn until_no_backends(&self, identity: PostmasterIdentity) {
        let settings = self.settings();
        let quiet_until = Instant::now() + SIGNAL_TIMEOUT;
        while !self.has_announced_refusal(quiet_until).await {
            if Instant::now() > quiet_until
                && session::readiness(&settings, Instant::now() + STEP_TIMEOUT).await
                    != Readiness::Accepting
            {
                break;
            }
            sleep(CONTROL_FILE_INTERVAL).await;
        }
        while !postmaster::client_backends(identity.pid, &settings).is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn look_for_checkpoint(&self, deadline: Instant, events: &mut Events) {
        if events.checkpoint.is_reported.load(Ordering::Relaxed) || events.sender.is_none() {
            return;
        }
        let Ok(control) = self.control_file(deadline).await else {
            return;
        };
        if control.data.state != ControlState::ShutDown {
            return;
        }
        let checkpoint_lsn = control.data.checkpoint_lsn;
        let timeline = control.data.checkpoint_timeline;
        let previous_lsn = match timeline {
            Some(timeline) => {
                self.position_before_checkpoint(checkpoint_lsn, timeline, deadline)
                    .await
            }
            None => None,
        };
        events.checkpoint.is_reported.store(true, Ordering::Relaxed);
        events.send(StopEvent::CheckpointWritten {
            checkpoint_lsn,
            previous_lsn,
            timeline,
        });
    }

    /// Escalates to an immediate shutdown, then to SIGKILL. Returns the mode that worked, or `None` for SIGKILL.
    async fn escalate(
        &self,
        identity: PostmasterIdentity,
        mode: StopMode,
        timeout: Option<Duration>,
    ) -> Result<Option<StopMode>, Error> {
        let limit = timeout.unwrap_or(IMMEDIATE_TIMEOUT);
        if mode != StopMode::Immediate {
            tracing::warn!("PostgreSQL did not stop in time; stopping it with mode immediate");
            self.signal(identity, StopMode::Immediate.signal())?;
            let gone = postmaster::postmaster_death(identity);
            if timeout_at(Instant::now() + limit, gone).await.is_ok() {
                return Ok(Some(StopMode::Immediate));
            }
        }
        tracing::warn!("PostgreSQL did not stop in time; killing it");
        postmaster::kill_now(identity)
            .map_err(|error| Error::NotPossible(format!("cannot kill the postmaster: {error}")))?;
        let gone = || postmaster::postmaster_death(identity);
        if timeout_at(Instant::now() + BLOCKED_CHECK_DELAY, gone())
            .await
            .is_ok()
        {
            return Ok(None);
        }
        if postmaster::is_killed_but_blocked(identity) {
            tracing::warn!(
                "postmaster {} was killed but is blocked on disk I/O",
                identity.pid
            );
            return Ok(None);
        }
        match timeout_at(Instant::now() + KILL_TIMEOUT, gone()).await {
            Ok(()) => Ok(None),
            Err(_) => Err(Error::deadline(format!(
                "the end of the killed postmaster {}",
                identity.pid
            ))),
        }
    }
}

struct Events {
    sender: Option<mpsc::Sender<StopEvent>>,
    no_backends: bool,
    checkpoint: Arc<Checkpoint>,
}

impl Events {
    fn no_backends(&mut self) {
        if !std::mem::replace(&mut self.no_backends, true) {
            self.send(StopEvent::NoBackends);
        }
    }

    fn send(&self, event: StopEvent) {
        if let Some(sender) = &self.sender {
            let _ = sender.try_send(event);
        }
    }
}
