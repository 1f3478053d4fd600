//! Notifications to systemd (`Type=notify`): readiness, reloads, shutdown, status, and watchdog pings. Sending never blocks. Without
//! `NOTIFY_SOCKET`, nothing is sent and no timer runs.

use std::ffi::{OsStr, OsString};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use crate::clock::until;

/// Time by which each request extends systemd's stop timeout, so that `primary_stop_timeout` alone limits the shutdown. A hung agent sends
/// no further requests.
const STOP_EXTENSION: Duration = Duration::from_secs(60);
/// Time between two extensions of the stop timeout.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);
/// Pings per `WatchdogSec`, so that one late ping is harmless.
const PINGS: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct SystemdNotifier {
    socket: Option<UnixDatagram>,
    /// The unit's `WatchdogSec`.
    watchdog_timeout: Option<Duration>,
    next: Option<Instant>,
    status: String,
    stopping: bool,
}

impl SystemdNotifier {
    /// Connects to `NOTIFY_SOCKET`, if it is set.
    pub(crate) fn of_process() -> Self {
        let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
        let meant = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let watchdog_timeout = number("WATCHDOG_USEC").filter(|usec| meant && *usec > 0);
        let address = std::env::var_os("NOTIFY_SOCKET");
        SystemdNotifier::at(address, watchdog_timeout.map(Duration::from_micros))
    }

    fn at(address: Option<OsString>, watchdog_timeout: Option<Duration>) -> Self {
        let Some(address) = address.filter(|address| !address.is_empty()) else {
            return SystemdNotifier::default();
        };
        let socket = connect(&address)
            .inspect_err(|error| {
                tracing::warn!(
                    "cannot notify systemd: the socket {} cannot be used: {error}",
                    address.display()
                );
            })
            .ok();
        SystemdNotifier {
            watchdog_timeout: watchdog_timeout.filter(|_| socket.is_some()),
            socket,
            ..SystemdNotifier::default()
        }
    }

    /// Reports that startup is complete, or is only waiting for other hosts.
    pub(crate) fn ready(&mut self) {
        self.notify("READY=1");
        self.next = self.watchdog_timeout.map(|_| Instant::now());
    }

    /// Reports the start of a reload. [`SystemdNotifier::reloaded`] must follow.
    pub(crate) fn reloading(&self) {
        let now = clock_gettime(ClockId::Monotonic);
        let usec = now.tv_sec * 1_000_000 + now.tv_nsec / 1000;
        self.notify(&format!("RELOADING=1\nMONOTONIC_USEC={usec}"));
    }

    /// Reports the end of a reload, even a failed one.
    pub(crate) fn reloaded(&self) {
        self.notify("READY=1");
    }

    /// Reports the start of the shutdown.
    pub(crate) fn stopping(&mut self) {
        if !self.stopping {
            self.stopping = true;
            self.notify("STOPPING=1");
            self.extend_stop_timeout();
            self.next = self.socket.as_ref().map(|_| Instant::now());
        }
    }

    /// Sends watchdog pings while it waits for `work`.
    pub(crate) async fn keep_alive_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            let due = self.due();
            tokio::select! {
                done = &mut work => return done,
                () = until(due) => self.tick(true),
            }
        }
    }

    /// For `systemctl status`.
    pub(crate) fn status(&mut self, text: &str) {
        if self.socket.is_some() && self.status != text {
            text.clone_into(&mut self.status);
            // A newline would start another message.
            self.notify(&format!("STATUS={}", text.replace('\n', " ")));
        }
    }

    /// When [`SystemdNotifier::tick`] is due.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.next
    }

    /// Sends a ping. Call it only from the loop whose liveness it proves. If `on_time` is false, it sends nothing, so systemd times out.
    pub(crate) fn tick(&mut self, on_time: bool) {
        if on_time {
            if self.watchdog_timeout.is_some() {
                self.notify("WATCHDOG=1");
            }
            if self.stopping {
                self.extend_stop_timeout();
            }
        }
        let ping = self
            .watchdog_timeout
            .map(|watchdog_timeout| watchdog_timeout / PINGS);
        let ask = self.stopping.then_some(EXTENSION_INTERVAL);
        let pause = ping.into_iter().chain(ask).min();
        self.next = pause.map(|pause| Instant::now() + pause);
    }

    fn extend_stop_timeout(&self) {
        self.notify(&format!(
            "EXTEND_TIMEOUT_USEC={}",
            STOP_EXTENSION.as_micros()
        ));
    }

    /// Sends a message, or drops it if the socket is full.
    fn notify(&self, message: &str) {
        if let Some(socket) = &self.socket
            && let Err(error) = socket.send(message.as_bytes())
        {
            tracing::debug!("cannot send {message:?} to systemd: {error}");
        }
    }
}

/// Connects to a path, or to an abstract socket name that starts with `@`.
fn connect(address: &OsStr) -> std::io::Result<UnixDatagram> {
    let address = match address.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(address)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(listener: &UnixDatagram) -> Vec<String> {
        listener.set_nonblocking(true).unwrap();
        let mut messages = Vec::new();
        let mut buffer = [0; 4096];
        while let Ok(length) = listener.recv(&mut buffer) {
            messages.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
        }
        messages
    }

    const ASKED: &str = "EXTEND_TIMEOUT_USEC=60000000";

    #[tokio::test(start_paused = true)]
    async fn systemd_is_notified() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let listener = UnixDatagram::bind(&path).unwrap();
        let mut supervisor = SystemdNotifier::at(Some(path.into()), Some(Duration::from_secs(30)));
        assert_eq!(supervisor.due(), None, "no ping before it is ready");
        supervisor.ready();
        supervisor.status("no action");
        supervisor.status("no action");
        assert_eq!(received(&listener), ["READY=1", "STATUS=no action"]);

        assert_eq!(supervisor.due(), Some(Instant::now()));
        supervisor.tick(true);
        assert_eq!(received(&listener), ["WATCHDOG=1"]);
        supervisor
            .keep_alive_during(tokio::time::sleep(Duration::from_secs(35)))
            .await;
        assert_eq!(received(&listener), ["WATCHDOG=1"; 3]);
        supervisor.tick(true);
        received(&listener);
        let third = Duration::from_secs(10);
        assert_eq!(supervisor.due(), Some(Instant::now() + third));
        supervisor.tick(false);
        assert!(
            received(&listener).is_empty(),
            "a stuck loop sends no keep-alive"
        );

        supervisor.reloading();
        supervisor.reloaded();
        let reload = received(&listener);
        assert!(
            reload[0].starts_with("RELOADING=1\nMONOTONIC_USEC="),
            "{reload:?}"
        );
        assert_eq!(reload[1], "READY=1");

        supervisor.stopping();
        supervisor.stopping();
        assert_eq!(received(&listener), ["STOPPING=1", ASKED]);
        supervisor.tick(true);
        assert_eq!(received(&listener), ["WATCHDOG=1", ASKED]);
    }

    #[tokio::test(start_paused = true)]
    async fn names_outside_the_file_system_are_reached() {
        let name = format!("primacy-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let listener = UnixDatagram::bind_addr(&address).unwrap();
        let mut supervisor = SystemdNotifier::at(Some(format!("@{name}").into()), None);
        supervisor.ready();
        assert_eq!(received(&listener), ["READY=1"]);
        assert_eq!(supervisor.due(), None, "no timer runs without a watchdog");
    }

    #[tokio::test(start_paused = true)]
    async fn without_systemd_nothing_wakes_up() {
        let mut supervisor = SystemdNotifier::at(None, Some(Duration::from_secs(30)));
        supervisor.ready();
        supervisor.stopping();
        assert_eq!(supervisor.due(), None);
    }
}
