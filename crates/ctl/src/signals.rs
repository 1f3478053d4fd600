//! Signals for commands that must clean up before they exit.

use tokio::signal::unix::{SignalKind, signal};

use crate::Failure;

/// Returns a future that completes at SIGINT, SIGTERM, or SIGHUP. These signals no longer end the process.
pub(crate) fn termination() -> Result<impl Future<Output = ()>, Failure> {
    let listen = |kind| {
        signal(kind).map_err(|error| Failure::refused(format!("cannot handle signals: {error}")))
    };
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hang_up = listen(SignalKind::hangup())?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hang_up.recv() => {}
        }
    })
}
