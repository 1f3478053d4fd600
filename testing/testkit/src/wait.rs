//! Waiting for a condition.

use std::future::Future;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::time::Instant;

/// Time between probes: a compromise between the precision of measurements and the load on the machine.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `probe` until it returns `Ok`, and returns that value.
///
/// # Errors
/// `within` has passed. The error includes `what` and the probe's last error.
pub async fn wait_until<T, F, P>(what: &str, within: Duration, mut probe: F) -> Result<T>
where
    F: FnMut() -> P,
    P: Future<Output = Result<T>>,
{
    let deadline = Instant::now() + within;
    let mut seen = anyhow!("nothing yet");
    loop {
        // A probe that hangs must not outlive the wait.
        match tokio::time::timeout_at(deadline, probe()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => seen = error,
            Err(_) => break,
        }
        if Instant::now() + POLL_INTERVAL >= deadline {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let error = anyhow!("waited {within:?} for {what}; last seen: {seen:#}");
    // A test prints its error only after the logs of its cluster, where a shortened report loses it.
    eprintln!("{error}");
    Err(error)
}
