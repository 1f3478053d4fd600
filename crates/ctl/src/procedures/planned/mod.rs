//! Planned work that takes several steps: `restart --rolling` and `switchover-site`.
//!
//! Each command reads a [`Snapshot`] before every step, and a pure `plan` module decides from it. So a command that was interrupted
//! continues when it is run again.

pub(crate) mod rolling;
pub(crate) mod sites;
mod snapshot;
pub(crate) mod upstreams;

use std::time::Duration;

use primacy_client::operations::config::{self, IfUnchanged, WRITE_ATTEMPTS};
use primacy_client::{Remote, Target};
use primacy_config::Map;
use primacy_dcs::StoreError;
use primacy_model::Version;
use tokio::time::{Instant, sleep, timeout_at};

use self::snapshot::Snapshot;
use crate::console::ErrorStream;
use crate::schedule::timestamp;

/// Shortest time between two reads. A client waits this long in addition for each step of an outage.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Longest time between two reads, which a wait reaches after 20 s.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two lines about the same wait.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time until a cluster is fit for the first step. It covers the step that an interrupted run has left in progress.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// One cluster, with the clients that reach it.
struct Site {
    /// Its name in messages.
    name: String,
    remote: Remote,
    target: Target,
}

impl Site {
    async fn replace_config(&self, config: &Map, version: Version) -> Result<bool, StoreError> {
        config::replace(&self.remote, &self.target, config, version).await
    }

    async fn edit_config(&self, edit: impl Fn(&mut Map)) -> Result<(), String> {
        let edited = config::edit(&self.remote, &self.target, IfUnchanged::Skip, edit).await;
        edited
            .map_err(|reason| format!("cannot change the configuration of {}: {reason}", self.name))
    }
}

/// Prints a step. The work continues if the terminal is gone.
fn report(progress: &ErrorStream, text: impl AsRef<str>) {
    let line = primacy_client::escape::lines(text.as_ref());
    progress.clone().write(&format!("{} {line}\n", timestamp()));
}

/// Repeats `probe` until it succeeds. After `limit`, returns its last error.
async fn wait_for<T>(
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
        if reported_at.elapsed() > PROGRESS_INTERVAL {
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

/// Returns the formatted obstacle from the function, unless the condition holds.
macro_rules! require {
    ($condition:expr, $($text:tt)*) => {
        match $condition {
            true => {}
            false => return Err(format!($($text)*)),
        }
    };
}
use require;
