//! The agent's fence: starts it, and sends it every new deadline.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use primacy_config::GlobalConfig;
use primacy_config::local::{Fencing as FencingSettings, FencingMode};
use primacy_fence::{FenceClient, FenceError, Status, Target, is_alive};
use primacy_ha::{Event, FenceOrder, FenceState};
use primacy_model::{PostmasterIdentity, chain};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Time between two attempts to start a fence.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time to register a postmaster with the fence. It suffices to start a fence unless the disk with the executable hangs.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The handle to the task that sends deadlines to the fence and restarts the fence if it dies.
pub(crate) struct Fencing {
    config: FencingSettings,
    orders: Option<mpsc::UnboundedSender<FenceCommand>>,
}

/// A command for the [`FenceSupervisor`] task.
enum FenceCommand {
    /// Set or cancel the deadline.
    SetDeadline(FenceOrder),
    /// Set the target, and reply after it was sent to the fence. If a required fence is unavailable, the sender is dropped instead.
    SetTarget(Target, Option<oneshot::Sender<()>>),
    /// Make the fence exit without killing its target.
    Quit(oneshot::Sender<()>),
}

impl Fencing {
    /// Connects to the fence of the previous agent, if any. The returned task reports state changes as [`Event::Fence`].
    ///
    /// # Errors
    /// Fencing is required, and the fence cannot be started.
    pub(crate) fn new(
        config: FencingSettings,
        data_dir: &Path,
    ) -> anyhow::Result<(Self, Option<FenceSupervisor>)> {
        let mut client = FenceClient::new(primacy_fence::own_program, data_dir);
        if config.mode == FencingMode::Required {
            client.ensure().context("fencing.mode is required")?;
        }
        // Even if fencing is now off, an inherited fence keeps its deadline until this agent has a lease or the server has stopped.
        if config.mode == FencingMode::Off && !client.is_connected() {
            let orders = None;
            return Ok((Fencing { config, orders }, None));
        }
        let (orders, queue) = mpsc::unbounded_channel();
        let fence_supervisor = FenceSupervisor::new(client, config.mode, queue);
        let orders = Some(orders);
        Ok((Fencing { config, orders }, Some(fence_supervisor)))
    }

    /// Returns whether this member may lead only with a fence. A reload does not change this.
    pub(crate) fn is_required(&self) -> bool {
        self.config.mode == FencingMode::Required
    }

    /// Forwards an order of the HA loop, with the safety margin subtracted from its deadline.
    pub(crate) fn set(&self, order: FenceOrder, global: &GlobalConfig) {
        let margin = self
            .config
            .safety_margin
            .min(global.longest_fencing_margin());
        self.send(FenceCommand::SetDeadline(match order {
            FenceOrder::Until(deadline) => FenceOrder::Until(deadline - margin),
            FenceOrder::AtMost(deadline) => FenceOrder::AtMost(deadline - margin),
            FenceOrder::Disarm => FenceOrder::Disarm,
        }));
    }

    /// Sets the postmaster that the fence guards.
    pub(crate) fn register(&self, target: PostmasterIdentity) {
        self.send(FenceCommand::SetTarget(as_target(target), None));
    }

    /// Returns a handle for jobs that start a postmaster.
    pub(crate) fn registration(&self) -> FenceRegistration {
        // If fencing is off, an inherited fence is about to exit and needs no target.
        let needed = self.config.mode != FencingMode::Off;
        FenceRegistration(self.orders.clone().filter(|_| needed))
    }

    /// Stops the fence when the agent exits normally.
    pub(crate) async fn quit(self, deadline: Instant) {
        let (done, ended) = oneshot::channel();
        self.send(FenceCommand::Quit(done));
        let _ = timeout_at(deadline, ended).await;
    }

    fn send(&self, order: FenceCommand) {
        if let Some(orders) = &self.orders {
            let _ = orders.send(order);
        }
    }
}

/// A handle that registers a postmaster with the fence before the postmaster runs.
pub(crate) struct FenceRegistration(Option<mpsc::UnboundedSender<FenceCommand>>);

impl FenceRegistration {
    #[cfg(test)]
    pub(crate) fn without_fence() -> Self {
        FenceRegistration(None)
    }

    /// Returns whether the postmaster may start: it was registered, or no fence is required.
    pub(crate) async fn register(&self, target: PostmasterIdentity) -> bool {
        let (done, registered) = oneshot::channel();
        let order = FenceCommand::SetTarget(as_target(target), Some(done));
        match &self.0 {
            Some(orders) if orders.send(order).is_ok() => {
                matches!(timeout(REGISTRATION_TIMEOUT, registered).await, Ok(Ok(())))
            }
            _ => true,
        }
    }
}

fn as_target(postmaster: PostmasterIdentity) -> Target {
    Target {
        pid: postmaster.pid,
        start_ticks: postmaster.start_ticks,
    }
}

/// The desired state of the fence.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DesiredState {
    /// Keep the state that the previous agent set.
    Untouched,
    Disarmed,
    /// Kill the target at the deadline.
    Armed(Duration, Target),
    /// Like `Armed`, but keep an earlier deadline.
    ArmedAtMost(Duration, Target),
}

impl DesiredState {
    fn target(self) -> Option<Target> {
        match self {
            DesiredState::Armed(_, target) | DesiredState::ArmedAtMost(_, target) => Some(target),
            DesiredState::Untouched | DesiredState::Disarmed => None,
        }
    }
}

/// The task that keeps the fence running and up to date.
pub(crate) struct FenceSupervisor {
    client: FenceClient,
    mode: FencingMode,
    order: Option<FenceOrder>,
    target: Option<Target>,
    is_up_to_date: bool,
    queue: mpsc::UnboundedReceiver<FenceCommand>,
    state: FenceState,
}

impl FenceSupervisor {
    fn new(
        client: FenceClient,
        mode: FencingMode,
        queue: mpsc::UnboundedReceiver<FenceCommand>,
    ) -> Self {
        FenceSupervisor {
            client,
            mode,
            order: None,
            target: None,
            is_up_to_date: true,
            queue,
            state: FenceState::Disarmed,
        }
    }

    fn wanted(&self) -> DesiredState {
        match (self.order, self.target) {
            // An inherited fence keeps its deadline until the first order.
            (None, _) => DesiredState::Untouched,
            (Some(FenceOrder::Until(deadline)), Some(target)) => {
                DesiredState::Armed(deadline.0, target)
            }
            (Some(FenceOrder::AtMost(deadline)), Some(target)) => {
                DesiredState::ArmedAtMost(deadline.0, target)
            }
            (Some(FenceOrder::Disarm), _) | (_, None) => DesiredState::Disarmed,
        }
    }

    /// Runs until the agent exits. If a hung disk blocks the start of the fence, only this task waits.
    pub(crate) async fn run(mut self, events: mpsc::UnboundedSender<Event>) {
        let (mut last_error, mut aimed) = (None, None::<oneshot::Sender<()>>);
        let mut locked = true;
        loop {
            let result;
            (self, result) = self.bring_up_to_date().await;
            let state = self.current_state(&result);
            if let Some(aimed) = aimed.take()
                && (result.is_ok() || !self.must_hold())
            {
                let _ = aimed.send(());
            }
            let error_text = result.err().map(|error| chain(&error));
            if let Some(text) = error_text.as_ref().filter(|_| error_text != last_error) {
                tracing::error!(
                    "{text}; PostgreSQL is not fenced: if this agent is killed or frozen, an old primary may keep accepting writes"
                );
            }
            last_error = error_text;
            if std::mem::replace(&mut locked, self.client.is_locked()) && !locked {
                tracing::warn!(
                    "the fence process cannot lock its memory and may act too late when memory is low. Give \
                     the agent a higher limit of locked memory (LimitMEMLOCK=infinity in its service, or ulimit -l)"
                );
            }
            if state != self.state {
                self.state = state;
                let _ = events.send(Event::Fence(state));
            }
            let watched = self.client.connection().map(rustix::io::dup);
            let order = tokio::select! {
                order = self.queue.recv() => match order {
                    Some(order) => order,
                    None => return,
                },
                () = readable(watched) => continue,
                () = sleep(RESTART_INTERVAL), if state == FenceState::Failed => continue,
            };
            let done = match order {
                FenceCommand::SetDeadline(FenceOrder::AtMost(_))
                    if self.mode == FencingMode::Off =>
                {
                    continue;
                }
                FenceCommand::SetDeadline(_) if self.mode == FencingMode::Off => None,
                FenceCommand::SetDeadline(order) => {
                    self.order = Some(order);
                    self.is_up_to_date = false;
                    continue;
                }
                FenceCommand::SetTarget(target, done) => {
                    self.is_up_to_date &= self.target == Some(target);
                    self.target = Some(target);
                    aimed = done;
                    continue;
                }
                FenceCommand::Quit(done) => Some(done),
            };
            let mut client = self.client;
            let _ = tokio::task::spawn_blocking(move || client.quit()).await;
            let _ = events.send(Event::Fence(FenceState::Disarmed));
            if let Some(done) = done {
                let _ = done.send(());
            }
            return;
        }
    }

    /// Returns whether a postmaster may start only with an armed fence.
    fn must_hold(&self) -> bool {
        self.mode == FencingMode::Required && self.wanted().target().is_some()
    }

    /// Starts the fence if it is needed, and sends it the desired state if that has changed.
    async fn bring_up_to_date(mut self) -> (Self, Result<(), FenceError>) {
        let wanted = self.wanted();
        let needed = self.mode == FencingMode::Required || wanted.target().is_some();
        if !self.client.is_connected() && needed {
            let (client, result) = start(self.client).await;
            self.client = client;
            if let Err(error) = result {
                return (self, Err(error));
            }
            // A new fence has no deadline yet.
            self.is_up_to_date = false;
        }
        if self.is_up_to_date {
            return (self, Ok(()));
        }
        let result = match wanted {
            DesiredState::Armed(deadline, target) => self.client.arm(deadline, target),
            DesiredState::ArmedAtMost(deadline, target) => {
                self.client.arm_at_most(deadline, target)
            }
            DesiredState::Disarmed => {
                self.client.disarm();
                Ok(())
            }
            DesiredState::Untouched => Ok(()),
        };
        self.is_up_to_date = result.is_ok();
        (self, result)
    }

    fn current_state(&mut self, result: &Result<(), FenceError>) -> FenceState {
        match self.client.status() {
            _ if result.is_err() => FenceState::Failed,
            Some(Status::Armed) => FenceState::Armed,
            Some(Status::Fired) => FenceState::Fired,
            // The fence refuses an invalid message, a timer that it cannot set, and a target that has exited.
            // A refusal is a failure only if the target still exists.
            Some(Status::Refused) if self.wanted().target().is_some_and(is_alive) => {
                FenceState::Failed
            }
            Some(Status::Refused | Status::Disarmed | Status::NotLocked) | None => {
                FenceState::Disarmed
            }
        }
    }
}

async fn start(mut client: FenceClient) -> (FenceClient, Result<(), FenceError>) {
    let started = tokio::task::spawn_blocking(move || {
        let result = client.ensure();
        (client, result)
    });
    match started.await {
        Ok(started) => started,
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    }
}

/// Waits until the fence sends a status or closes the connection.
async fn readable(connection: Option<rustix::io::Result<OwnedFd>>) {
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an OwnedFd keeps what that asks for"
    )]
    let watch = |fd| AsyncFd::with_interest(fd, Interest::READABLE).ok();
    match connection.and_then(Result::ok).and_then(watch) {
        Some(connection) => drop(connection.readable().await),
        // Without a socket to watch, the status is checked only after each command.
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use primacy_config::TimingLimits;
    use primacy_ha::Moment;
    use serde_json::{Map, json};

    use super::*;

    const SERVER: PostmasterIdentity = PostmasterIdentity {
        pid: i32::MAX,
        start_ticks: 1,
    };

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    #[test]
    fn the_margin_leaves_time_to_renew() {
        let embedded = json!({"ttl": 4, "loop_wait": 1, "retry_timeout": 1});
        for (margin, dynamic, until) in [
            (5, embedded.clone(), 100 - 2),
            (1, embedded, 100 - 1),
            (5, json!({}), 100 - 5),
            (1000, json!({}), 100 - 10),
        ] {
            let dynamic: Map<_, _> = dynamic.as_object().cloned().unwrap();
            let (global, _) = GlobalConfig::from_dynamic(&dynamic, TimingLimits::EMBEDDED);
            let (orders, mut queue) = mpsc::unbounded_channel();
            let fencing = Fencing {
                config: FencingSettings {
                    mode: FencingMode::Automatic,
                    safety_margin: Duration::from_secs(margin),
                },
                orders: Some(orders),
            };
            fencing.set(FenceOrder::Until(at(100)), &global);
            let Ok(FenceCommand::SetDeadline(FenceOrder::Until(deadline))) = queue.try_recv()
            else {
                panic!("the fence gets no deadline");
            };
            assert_eq!(deadline, at(until), "{margin}");
        }
    }

    #[tokio::test]
    async fn a_server_that_needs_a_fence_does_not_begin_without_one() {
        let scratch = tempfile::tempdir().unwrap();
        for (mode, order, may_begin) in [
            (FencingMode::Required, FenceOrder::Until(at(1)), false),
            (FencingMode::Required, FenceOrder::Disarm, true),
            (FencingMode::Automatic, FenceOrder::Until(at(1)), true),
        ] {
            let client = FenceClient::new(|| Command::new("/no/such/executable"), scratch.path());
            let (orders, queue) = mpsc::unbounded_channel();
            let (events, _seen) = mpsc::unbounded_channel();
            tokio::spawn(FenceSupervisor::new(client, mode, queue).run(events));
            orders.send(FenceCommand::SetDeadline(order)).unwrap();
            let registration = FenceRegistration(Some(orders));
            assert_eq!(registration.register(SERVER).await, may_begin, "{mode:?}");
        }
        assert!(
            FenceRegistration::without_fence().register(SERVER).await,
            "there is no fence"
        );
    }
}
