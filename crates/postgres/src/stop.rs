//! Stopping the server.

use std::time::Duration;

use primacy_model::{ControlState, Lsn, PostmasterIdentity, Process, Readiness, Timeline};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::{Error, OperationLimit, Server, postmaster, session};

/// Maximum time for a short step of the stop, such as reading files.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to read the settings of a server before it is stopped.
const REMEMBER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for the CHECKPOINT before the signal, if the request has no timeout. The shutdown checkpoint writes the rest.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time for the `before_stop` hook, if the request has no timeout.
const HOOK_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum time for an immediate shutdown. On a healthy host, the postmaster kills its remaining children after 5 s.
const IMMEDIATE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after SIGKILL at which the agent checks whether the postmaster is blocked in the kernel.
const BLOCKED_CHECK_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for a killed postmaster to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between checks for client backends.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time between reads of the control file.
const CONTROL_FILE_INTERVAL: Duration = Duration::from_millis(200);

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
    /// Maximum time per mode before escalating to immediate, then to SIGKILL. With `None`, a smart or fast shutdown has no limit; drop the
    /// future to stop waiting.
    pub timeout: Option<Duration>,
    /// Receives progress events. The channel needs a capacity of three: if it is full, events are dropped rather than delay the stop.
    pub events: Option<mpsc::Sender<StopEvent>>,
}

/// A stage of the shutdown. Each is reported at most once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopEvent {
    /// No client backend is left, so no more commits can be acknowledged.
    NoBackends,
    /// The control file says "shut down". The postmaster may still live, archiving or sending WAL.
    CheckpointWritten {
        checkpoint_lsn: Lsn,
        /// The position that a replica must have: the checkpoint, or the WAL switch record before it.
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
    /// Runs `before_stop` and stops the server. On success, all processes have exited, or are killed but blocked in the kernel and can
    /// never acknowledge a commit.
    ///
    /// Cancel safety: dropping the future does not undo a shutdown that has begun.
    pub async fn stop(&self, request: StopRequest) -> Result<Stopped, Error> {
        self.stop_announced(request, async {}).await
    }

    /// Like [`Server::stop`], but awaits `announcement` after the checkpoint and `before_stop`, just before a running server is signaled.
    /// `announcement` needs its own timeout.
    pub async fn stop_announced(
        &self,
        request: StopRequest,
        announcement: impl Future<Output = ()>,
    ) -> Result<Stopped, Error> {
        let mut events = Events {
            sender: request.events.clone(),
            no_backends: false,
            checkpoint: false,
        };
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
        self.before_signal(&request).await;
        announcement.await;
        // Our own session would keep a smart shutdown waiting.
        self.close_session(Instant::now() + STEP_TIMEOUT).await;
        self.signal(identity, request.mode.signal())?;
        let deadline = match (request.mode, request.timeout) {
            (StopMode::Immediate, timeout) => {
                Some(Instant::now() + timeout.unwrap_or(IMMEDIATE_TIMEOUT))
            }
            (_, timeout) => timeout.map(|timeout| Instant::now() + timeout),
        };
        let mut mode = Some(request.mode);
        if !self
            .wait_for_shutdown(identity, request.mode, deadline, &mut events)
            .await
        {
            mode = self
                .escalate(identity, request.mode, request.timeout)
                .await?;
        }
        // A postmaster that was killed may leave backends.
        match self.kill_leftovers(Instant::now() + STEP_TIMEOUT).await {
            // The backends were killed with the postmaster. Only the check timed out, because the disk hangs.
            Err(error @ Error::Deadline { .. }) if mode.is_none() => tracing::warn!("{error}"),
            result => drop(result?),
        }
        events.no_backends();
        if mode == Some(StopMode::Fast) || mode == Some(StopMode::Smart) {
            self.look_for_checkpoint(Instant::now() + STEP_TIMEOUT, &mut events)
                .await;
        }
        events.send(StopEvent::Stopped);
        Ok(Stopped {
            was_running: true,
            mode,
        })
    }

    async fn before_signal(&self, request: &StopRequest) {
        if request.checkpoint {
            let deadline = Instant::now() + request.timeout.unwrap_or(CHECKPOINT_TIMEOUT);
            if let Err(error) = self.checkpoint(deadline).await {
                tracing::warn!("no checkpoint before the stop: {error}");
            }
        }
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
                while events.sender.is_some() && !events.checkpoint {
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
        while session::readiness(&settings, Instant::now() + STEP_TIMEOUT).await
            == Readiness::Accepting
        {
            sleep(POLL_INTERVAL).await;
        }
        while !postmaster::client_backends(identity.pid, &settings).is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn look_for_checkpoint(&self, deadline: Instant, events: &mut Events) {
        if events.checkpoint || events.sender.is_none() {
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
        events.checkpoint = true;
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
    checkpoint: bool,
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
