//! Shows the steps of a command on the error stream, and waits for them. The work continues if the terminal is gone.
//!
//! [`Progress::wait`] is for work on a host: its probes may act, so it never cancels one. [`wait_for`] is for planned work, where clients
//! may be waiting: it polls faster, and keeps its deadline.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::Failure;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;
use crate::schedule::timestamp;

/// Time between two lines about the same step.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Shortest time between two tests of a condition. It grows during a long wait.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Shortest time between two reads of [`wait_for`]. A client waits this long in addition for each step of an outage.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest time between two reads, which a wait reaches after 20 s.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of one test of a condition.
pub(crate) enum Probe<T> {
    Ready(T),
    /// What is still missing.
    Waiting(String),
}

impl Probe<()> {
    pub(crate) fn ready_if(condition: bool, obstacle: impl Into<String>) -> Self {
        match condition {
            true => Probe::Ready(()),
            false => Probe::Waiting(obstacle.into()),
        }
    }
}

/// An error is a reason to wait.
impl<T, E: ToString> From<Result<T, E>> for Probe<T> {
    fn from(result: Result<T, E>) -> Self {
        result.map_or_else(|it| Probe::Waiting(it.to_string()), Probe::Ready)
    }
}

pub(crate) struct Progress(ErrorStream);

impl Progress {
    pub(crate) fn of(context: &Context) -> Self {
        Progress(ErrorStream::of(&context.console))
    }

    pub(crate) fn step(&self, text: impl AsRef<str>) {
        self.0.clone().write(&format!("{}\n", text.as_ref()));
    }

    fn report(&self, began: Instant, state: &str) {
        self.step(format!("  after {} s: {state}", began.elapsed().as_secs()));
    }

    pub(crate) async fn during<T>(
        &self,
        work: impl Future<Output = T>,
        state: impl AsyncFn() -> String,
    ) -> T {
        let (mut work, began) = (std::pin::pin!(work), Instant::now());
        loop {
            match timeout(REPORT_INTERVAL, &mut work).await {
                Ok(result) => return result,
                Err(_) => self.report(began, &state().await),
            }
        }
    }

    /// Repeats `probe` until it is ready or fails. A step whose time depends on the size of the data has no `limit`.
    pub(crate) async fn wait<T>(
        &self,
        limit: Option<Duration>,
        mut probe: impl AsyncFnMut() -> Result<Probe<T>, Failure>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let mut reported_at = began;
        loop {
            match probe().await? {
                Probe::Ready(value) => return Ok(value),
                Probe::Waiting(obstacle) if limit.is_some_and(|it| began.elapsed() > it) => {
                    refuse!("{obstacle}. When that is corrected, run the command again")
                }
                Probe::Waiting(obstacle) if reported_at.elapsed() > REPORT_INTERVAL => {
                    reported_at = Instant::now();
                    self.report(began, &obstacle);
                }
                Probe::Waiting(_) => {}
            }
            sleep((began.elapsed() / 30).clamp(POLL_INTERVAL, REPORT_INTERVAL)).await;
        }
    }
}

/// Prints a step of planned work, with its time.
pub(super) fn report(progress: &ErrorStream, text: impl AsRef<str>) {
    let line = primacy_client::escape::lines(text.as_ref());
    progress.clone().write(&format!("{} {line}\n", timestamp()));
}

/// Repeats `probe` until it succeeds. It must only read, because the deadline cancels it. After `limit`, returns its last error.
pub(super) async fn wait_for<T>(
    progress: &ErrorStream,
    limit: Duration,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let began = Instant::now();
    let mut reported_at = began;
    // The first attempt may take longer, because only its result names the obstacle.
    let mut result = probe().await;
    loop {
        let obstacle = match result {
            Ok(value) => return Ok(value),
            Err(obstacle) => obstacle,
        };
        if reported_at.elapsed() > REPORT_INTERVAL {
            reported_at = Instant::now();
            report(progress, format!("waiting: {obstacle}"));
        }
        let next = async {
            sleep((began.elapsed() / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
            probe().await
        };
        result = timeout_at(began + limit, next).await.or(Err(obstacle))?;
    }
}
