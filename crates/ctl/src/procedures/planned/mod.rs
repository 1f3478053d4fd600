//! Planned work that takes several steps: `restart --rolling` and `switchover-site`.
//!
//! Each command reads a [`Snapshot`] before every step, and a pure `plan` module decides from it. So a command that was interrupted
//! continues when it is run again.

pub(crate) mod rolling;
pub(crate) mod sites;
mod snapshot;
pub(crate) mod upstreams;

use std::time::Duration;

use primacy_client::{Remote, Target, store_deadline};
use primacy_config::Map;
use primacy_dcs::{Expected, Outcome, StoreError};
use primacy_model::{DynamicConfig, Version, chain};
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
/// Attempts of one write. Together, they outlast an election in the store.
const WRITE_ATTEMPTS: usize = 3;

/// One cluster, with the clients that reach it.
struct Site {
    /// Its name in messages.
    name: String,
    remote: Remote,
    target: Target,
}

impl Site {
    /// Replaces `/config` if it has this version. After `Ok(false)`, only a read shows whether an earlier attempt was applied, but none
    /// can be applied later.
    ///
    /// # Errors
    /// The error [is unknown](StoreError::is_unknown) if any attempt may have been applied, or may still be.
    async fn replace_config(&self, config: &Map, version: Version) -> Result<bool, StoreError> {
        let store = self.remote.cluster(&self.target);
        let write = async || {
            let outcome = store.write_config(config, Expected::Version(version), store_deadline());
            Ok(matches!(outcome.await?, Outcome::Done(_)))
        };
        let first: Result<bool, StoreError> = write().await;
        if first.as_ref().is_err_and(StoreError::is_unknown) {
            for _ in 1..WRITE_ATTEMPTS {
                if let Ok(is_done) = write().await {
                    return Ok(is_done);
                }
            }
        }
        first
    }

    /// Changes `/config`, and keeps what other clients write meanwhile.
    async fn edit_config(&self, edit: impl Fn(&mut Map)) -> Result<(), String> {
        let failed = |reason| format!("cannot change the configuration of {}: {reason}", self.name);
        for _ in 0..WRITE_ATTEMPTS {
            let cluster = self.remote.read(&self.target).await;
            let stored = cluster.map_err(|error| failed(error.to_string()))?.config;
            let DynamicConfig { value, version } =
                stored.ok_or_else(|| failed("the store has none".into()))?;
            let mut config = value.clone();
            edit(&mut config);
            if config == value {
                return Ok(());
            }
            let is_done = self.replace_config(&config, version).await;
            if is_done.map_err(|error| failed(chain(&error)))? {
                return Ok(());
            }
        }
        Err(failed("another client keeps changing it".into()))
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
