//! Signals during a drill. They are only recorded: a cancelled request would leave its outcome unknown.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::Instant;

use crate::console::ErrorStream;
use crate::signals::termination;
use crate::{Console, Failure};

pub(super) struct Interrupt(Arc<OnceLock<Instant>>);

impl Interrupt {
    /// Takes over SIGINT, SIGTERM, and SIGHUP for the rest of the process.
    pub(super) fn listen(console: &Console) -> Result<Self, Failure> {
        let signal = termination()?;
        console.set_terminal_in_use(true);
        let received = Arc::new(OnceLock::new());
        let (shared, mut errors) = (received.clone(), ErrorStream::of(console));
        tokio::spawn(async move {
            signal.await;
            shared.get_or_init(Instant::now);
            errors.write("\nInterrupted. The drill finishes the current request, cleans up, and reports the cluster's state.\n");
        });
        Ok(Interrupt(received))
    }

    /// Returns the time since the first signal, if there was one.
    pub(super) fn elapsed(&self) -> Option<Duration> {
        self.0.get().map(Instant::elapsed)
    }
}
