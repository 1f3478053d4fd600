//! Shows the steps of a command on the error stream. The work continues if the terminal is gone.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::Failure;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;

/// Maximum time for a step of an agent that does not depend on the size of the data. It covers an election and a lease.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(90);

/// Time between two lines about the same step.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Shortest time between two tests of a condition. It grows during a long wait.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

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

    /// Repeats `probe` while it returns an obstacle, which is its inner error. A step whose time depends on the size of the data has no `limit`.
    pub(crate) async fn wait<T>(
        &self,
        limit: Option<Duration>,
        mut probe: impl AsyncFnMut() -> Result<Result<T, String>, Failure>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let mut reported_at = began;
        loop {
            match probe().await? {
                Ok(value) => return Ok(value),
                Err(obstacle) if limit.is_some_and(|it| began.elapsed() > it) => {
                    refuse!("{obstacle}. When that is corrected, run the command again")
                }
                Err(obstacle) if reported_at.elapsed() > REPORT_INTERVAL => {
                    reported_at = Instant::now();
                    self.report(began, &obstacle);
                }
                Err(_) => {}
            }
            sleep((began.elapsed() / 30).clamp(POLL_INTERVAL, REPORT_INTERVAL)).await;
        }
    }
}

/// Returns the size of the files in a directory, as a text.
pub(crate) fn size_of(directory: &Path) -> String {
    let files = walkdir::WalkDir::new(directory).into_iter().flatten();
    primacy_model::readable_size(
        files
            .filter_map(|it| it.metadata().ok())
            .map(|it| it.len())
            .sum(),
    )
}
