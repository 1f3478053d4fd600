//! The thread that owns the watchdog device. An unresponsive device blocks only this thread, misses its pings, and resets the host.

use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::bail;
use primacy_config::{Watchdog as Config, WatchdogMode};
use primacy_ha::{Moment, StepOutcome};
use primacy_model::chain;
use primacy_watchdog::{Driver, Watchdog, WatchdogError, is_usable};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::clock;

/// A command for the thread. Commands run in order.
enum WatchdogCommand {
    Activate {
        config: Config,
        timeout: Duration,
        least: Duration,
        reply: oneshot::Sender<StepOutcome>,
    },
    Ping {
        timeout: Duration,
        until: Moment,
    },
    Disable,
    Flush(oneshot::Sender<()>),
}

#[derive(Clone)]
pub(crate) struct WatchdogThread(mpsc::Sender<WatchdogCommand>);

impl WatchdogThread {
    pub(crate) fn start() -> std::io::Result<Self> {
        let (orders, queue) = mpsc::channel();
        std::thread::Builder::new()
            .name("watchdog".into())
            .spawn(move || Owner::default().run(&queue))?;
        Ok(WatchdogThread(orders))
    }

    /// Opens the device. If that misses the deadline, the device is disabled again.
    pub(crate) async fn activate(
        &self,
        config: Config,
        timeout: Duration,
        least: Duration,
        deadline: Instant,
    ) -> StepOutcome {
        let (reply, answer) = oneshot::channel();
        self.send(WatchdogCommand::Activate {
            config,
            timeout,
            least,
            reply,
        });
        match timeout_at(deadline, answer).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_)) => StepOutcome::Failed("the watchdog's thread has ended".into()),
            Err(_) => {
                self.send(WatchdogCommand::Disable);
                StepOutcome::Failed("the watchdog device did not answer in time".into())
            }
        }
    }

    /// Queues a ping. The thread shortens the timeout or drops the ping, so that the countdown never extends beyond `until`.
    pub(crate) fn ping(&self, timeout: Duration, until: Moment) {
        self.send(WatchdogCommand::Ping { timeout, until });
    }

    pub(crate) fn disable(&self) {
        self.send(WatchdogCommand::Disable);
    }

    /// Waits until the thread has run all earlier commands, or until the deadline.
    pub(crate) async fn flush(&self, deadline: Instant) {
        let (done, flushed) = oneshot::channel();
        self.send(WatchdogCommand::Flush(done));
        let _ = timeout_at(deadline, flushed).await;
    }

    fn send(&self, order: WatchdogCommand) {
        let _ = self.0.send(order);
    }
}

/// Devices count whole seconds, and the effect of a zero timeout depends on the device.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether the device appears usable, without opening it.
pub(crate) async fn usable(config: &Config, deadline: Instant) -> bool {
    if config.mode == WatchdogMode::Off || driver(&config.driver).is_none() {
        return false;
    }
    let path = config.device.clone();
    let look = tokio::task::spawn_blocking(move || is_usable(Path::new(&path)));
    matches!(timeout_at(deadline, look).await, Ok(Ok(true)))
}

pub(crate) fn driver(name: &str) -> Option<Driver> {
    match name {
        "default" => Some(Driver::Linux),
        "testing" => Some(Driver::Testing),
        _ => None,
    }
}

/// Fails if a watchdog is required and its driver is unknown.
pub(crate) fn check(config: &Config) -> anyhow::Result<()> {
    if config.mode == WatchdogMode::Required && driver(&config.driver).is_none() {
        bail!(
            "Configuration requires a watchdog, but watchdog is not supported on this platform: there is no \
             watchdog.driver {}; leave it out, or set watchdog.mode to automatic",
            config.driver
        );
    }
    Ok(())
}

#[derive(Default)]
struct Owner {
    device: Option<Watchdog>,
    /// The last logged error, to suppress repetitions.
    last_error: Option<String>,
}

impl Owner {
    fn run(mut self, queue: &mpsc::Receiver<WatchdogCommand>) {
        while let Ok(order) = queue.recv() {
            match order {
                WatchdogCommand::Activate {
                    config,
                    timeout,
                    least,
                    reply,
                } => {
                    let outcome = self.activate(&config, timeout, least);
                    let _ = reply.send(outcome);
                }
                WatchdogCommand::Ping { timeout, until } => self.ping(timeout, until),
                WatchdogCommand::Disable => self.disable(),
                WatchdogCommand::Flush(done) => drop(done.send(())),
            }
        }
    }

    fn activate(&mut self, config: &Config, timeout: Duration, least: Duration) -> StepOutcome {
        self.disable();
        let Some(driver) = driver(&config.driver) else {
            return StepOutcome::Failed(format!("watchdog.driver {} is unknown", config.driver));
        };
        let mut device = Watchdog::new(&config.device, driver);
        let activated = match device.activate(timeout, least) {
            Ok(activated) => activated,
            Err(error) => return StepOutcome::Failed(chain(&error)),
        };
        self.device = Some(device);
        let seconds = activated.timeout.as_secs();
        match activated.unsafe_because {
            None => tracing::info!("{} activated with {seconds} s", config.device),
            Some(error) if config.mode == WatchdogMode::Required => {
                self.disable();
                return StepOutcome::Failed(chain(&error));
            }
            Some(error) => tracing::warn!(
                "watchdog {} is active but cannot guarantee fencing: {}",
                config.device,
                chain(&error)
            ),
        }
        StepOutcome::Done
    }

    /// Pings the device. Recomputes the timeout, because starvation or a slow previous ping may have delayed this command.
    fn ping(&mut self, timeout: Duration, until: Moment) {
        let timeout = timeout.min(until.since(clock::now()));
        if timeout >= MIN_TIMEOUT
            && let Some(device) = &mut self.device
        {
            let result = device.ping(timeout);
            self.log_new_error(result);
        }
    }

    fn disable(&mut self) {
        let Some(mut device) = self.device.take() else {
            return;
        };
        match device.disable() {
            Ok(true) => self.log_new_error(Ok(())),
            Ok(false) => {
                tracing::warn!("the watchdog device cannot be stopped: it will reset this machine");
            }
            Err(error) => self.log_new_error(Err(error)),
        }
    }

    fn log_new_error(&mut self, result: Result<(), WatchdogError>) {
        let error_text = result.err().map(|error| chain(&error));
        if let Some(text) = error_text
            .as_ref()
            .filter(|_| error_text != self.last_error)
        {
            tracing::error!("{text}");
        }
        self.last_error = error_text;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn watchdog_reports_the_rest_of_the_lease_after_a_late_ping() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("device");
        std::fs::write(&path, "").unwrap();
        let config = Config {
            mode: WatchdogMode::Required,
            device: path.to_str().unwrap().into(),
            safety_margin: 5,
            driver: "testing".into(),
        };
        let timeout = Duration::from_secs(300);
        let mut owner = Owner::default();
        let activated = owner.activate(&config, timeout, Duration::from_secs(10));
        assert_matches!(activated, StepOutcome::Done);
        // Returns what a ping writes to the device when `left` remains.
        let mut ping = |left: Duration| {
            let before = std::fs::read_to_string(&path).unwrap();
            owner.ping(timeout, clock::now() + left);
            let written = std::fs::read_to_string(&path).unwrap();
            written.strip_prefix(&before).unwrap().to_owned()
        };
        assert_eq!(ping(Duration::from_secs(400)), "1");
        let late = ping(Duration::from_secs(200));
        let seconds = late
            .strip_prefix("Ctimeout=")
            .and_then(|written| written.strip_suffix("\n1")?.parse::<u64>().ok());
        assert!(
            seconds.is_some_and(|seconds| (1..=200).contains(&seconds)),
            "{late}"
        );
        // Below one second, no ping is sent and the previous countdown continues.
        assert_eq!(ping(Duration::from_millis(999)), "");
        assert_eq!(ping(Duration::ZERO), "");
    }
}
