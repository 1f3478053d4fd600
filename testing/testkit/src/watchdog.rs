//! Simulates a watchdog device.
//!
//! A preloaded library (`watchdog.c`) redirects the agent's system calls to this module, which follows the kernel's documented behavior.
//! Setting the timeout restarts the timer, and so does any write. Closing stops the timer only after a write of `V`, so killing the agent
//! leaves it running. When the timer expires, the device logs a reset but does not perform one.

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::agent::Agent;
use crate::scratch::Scratch;

// Must match watchdog.c.
const VARIABLE: &str = "PRIMACY_TEST_WATCHDOG";
const CAN_SET_TIMEOUT: i32 = 1;
const CAN_BE_CLOSED: i32 = 2;

#[derive(Clone, Copy, Debug)]
pub struct Hardware {
    /// `WDIOF_SETTIMEOUT`.
    pub settable: bool,
    /// The granularity in seconds. Timeouts are rounded up to a multiple of it.
    pub step: u32,
    /// The initial timeout in seconds.
    pub timeout: u32,
}

impl Default for Hardware {
    fn default() -> Self {
        Hardware {
            settable: true,
            step: 1,
            timeout: 60,
        }
    }
}

/// A request to the device, or a change of its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeviceEvent {
    /// The device was opened, which starts the timer.
    Open {
        /// True if the member's server was a standby at that time.
        standby: bool,
    },
    /// An open failed because the device was already open.
    Busy,
    /// `WDIOC_GETSUPPORT`
    GetSupport,
    /// `WDIOC_SETTIMEOUT`, in seconds.
    SetTimeout(u32),
    /// `WDIOC_GETTIMEOUT`
    GetTimeout,
    /// A write, or `WDIOC_KEEPALIVE`.
    Ping,
    /// A write of `V`.
    MagicClose,
    /// The file was closed, and the timer stopped.
    Closed,
    /// The file was closed, but the timer keeps running.
    LeftCounting,
    /// The timer expired. A real device would have reset the host.
    Reset,
}

/// The events of a device with their times.
#[derive(Clone, Debug, Default)]
pub struct Log(Vec<(Instant, DeviceEvent)>);

impl Log {
    /// Returns the events without their times.
    pub fn events(&self) -> Vec<DeviceEvent> {
        self.0.iter().map(|(_, event)| *event).collect()
    }

    /// Returns the time of the event's last occurrence.
    pub fn last(&self, what: DeviceEvent) -> Option<Instant> {
        let found = self.0.iter().rfind(|(_, event)| *event == what);
        found.map(|(at, _)| *at)
    }
}

impl fmt::Display for Log {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let begin = self.0.first().map(|(at, _)| *at);
        for (at, event) in &self.0 {
            let seconds = begin.map_or(0.0, |begin| at.duration_since(begin).as_secs_f64());
            writeln!(f, "{seconds:8.3} {event:?}")?;
        }
        Ok(())
    }
}

/// A simulated device that exists until it is dropped.
#[derive(Debug)]
pub struct WatchdogDevice {
    path: PathBuf,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    log: Mutex<Log>,
    hardware: Mutex<Hardware>,
    /// The file that exists while the server is a standby.
    standby_signal: PathBuf,
}

impl WatchdogDevice {
    /// Creates a device that the agent can use after its next start.
    ///
    /// # Errors
    /// No C compiler, or no kernel headers.
    pub fn plug_into(agent: &mut Agent, scratch: &Scratch) -> Result<Self> {
        let library = library(scratch)?;
        let path = agent.dir.join("watchdog");
        let listener = UnixListener::bind(&path)?;
        scratch.account().own(&path)?;
        agent.set_variable("LD_PRELOAD", &library.display().to_string());
        agent.set_variable(VARIABLE, &path.display().to_string());
        let shared = Arc::new(Shared {
            log: Mutex::default(),
            hardware: Mutex::default(),
            standby_signal: agent.data_dir().join("standby.signal"),
        });
        let device = Device {
            shared: Arc::clone(&shared),
            open: None,
            timeout: Duration::ZERO,
            resets_at: None,
            stops_with_close: false,
        };
        let task = tokio::spawn(device.serve(listener));
        Ok(WatchdogDevice { path, shared, task })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Changes the device's capabilities. Call it before the device is opened again.
    pub fn replace(&self, hardware: Hardware) {
        *lock(&self.shared.hardware) = hardware;
    }

    pub fn log(&self) -> Log {
        lock(&self.shared.log).clone()
    }
}

impl Drop for WatchdogDevice {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Compiles the preload library into a directory that the unprivileged account can read.
fn library(scratch: &Scratch) -> Result<PathBuf> {
    let (source, library) = ("bin/watchdog.c", "bin/watchdog.so");
    let [source, library] = [source, library].map(|path| scratch.path().join(path));
    if library.exists() {
        return Ok(library);
    }
    let account = scratch.account();
    account.write(&source, include_str!("watchdog.c"))?;
    let output = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-Wall", "-Werror", "-o"])
        .args([&library, &source])
        .output()
        .context("cannot run cc: install build-essential (make setup)")?;
    ensure!(
        output.status.success(),
        "cc: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    account.own(&library)?;
    Ok(library)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}

struct Device {
    shared: Arc<Shared>,
    /// The connection of the process that has the device open.
    open: Option<BufReader<UnixStream>>,
    timeout: Duration,
    /// The expiry time, if the timer is running.
    resets_at: Option<Instant>,
    stops_with_close: bool,
}

impl Device {
    async fn serve(mut self, listener: UnixListener) {
        loop {
            tokio::select! {
                opening = listener.accept() => if let Ok((stream, _)) = opening {
                    self.open(stream).await;
                },
                byte = next_byte(&mut self.open) => match byte {
                    Some(0) => self.request().await,
                    Some(byte) => self.write(byte),
                    None => self.close(),
                },
                () = at(self.resets_at) => {
                    self.resets_at = None;
                    self.note(DeviceEvent::Reset);
                }
            }
        }
    }

    fn note(&self, event: DeviceEvent) {
        lock(&self.shared.log).0.push((Instant::now(), event));
    }

    fn hardware(&self) -> Hardware {
        *lock(&self.shared.hardware)
    }

    fn restart_timer(&mut self) {
        self.resets_at = Some(Instant::now() + self.timeout);
    }

    async fn open(&mut self, mut stream: UnixStream) {
        if self.open.is_some() {
            self.note(DeviceEvent::Busy);
            let _ = stream.write_all(&line(Err(Errno::EBUSY))).await;
            return;
        }
        let standby = self.shared.standby_signal.exists();
        self.note(DeviceEvent::Open { standby });
        if stream.write_all(&line(Ok(0))).await.is_ok() {
            self.open = Some(BufReader::new(stream));
        }
        if self.resets_at.is_none() {
            self.timeout = Duration::from_secs(self.hardware().timeout.into());
        }
        self.stops_with_close = false;
        self.restart_timer();
    }

    fn write(&mut self, byte: u8) {
        self.stops_with_close = byte == b'V';
        self.note(match self.stops_with_close {
            true => DeviceEvent::MagicClose,
            false => DeviceEvent::Ping,
        });
        self.restart_timer();
    }

    fn close(&mut self) {
        self.open = None;
        if self.stops_with_close {
            self.resets_at = None;
            self.note(DeviceEvent::Closed);
        } else {
            self.note(DeviceEvent::LeftCounting);
        }
    }

    async fn request(&mut self) {
        let Some(stream) = &mut self.open else {
            return;
        };
        let mut text = String::new();
        if stream.read_line(&mut text).await.is_err() {
            return;
        }
        let answer = self.answer(&text);
        if let Some(stream) = &mut self.open {
            let _ = stream.write_all(&line(answer)).await;
        }
    }

    fn answer(&mut self, request: &str) -> Result<i32, Errno> {
        let hardware = self.hardware();
        let (name, value) = request.trim().split_once(' ').ok_or(Errno::ENOTTY)?;
        let value: u32 = value.parse().map_err(|_| Errno::EINVAL)?;
        match name {
            "GETSUPPORT" => {
                self.note(DeviceEvent::GetSupport);
                let set = i32::from(hardware.settable) * CAN_SET_TIMEOUT;
                Ok(set | CAN_BE_CLOSED)
            }
            "SETTIMEOUT" => {
                self.note(DeviceEvent::SetTimeout(value));
                if !hardware.settable {
                    return Err(Errno::EOPNOTSUPP);
                }
                let chosen = value.next_multiple_of(hardware.step);
                self.timeout = Duration::from_secs(chosen.into());
                self.restart_timer();
                i32::try_from(chosen).map_err(|_| Errno::EINVAL)
            }
            "GETTIMEOUT" => {
                self.note(DeviceEvent::GetTimeout);
                i32::try_from(self.timeout.as_secs()).map_err(|_| Errno::EINVAL)
            }
            "KEEPALIVE" => {
                self.note(DeviceEvent::Ping);
                self.restart_timer();
                Ok(0)
            }
            _ => Err(Errno::ENOTTY),
        }
    }
}

fn line(answer: Result<i32, Errno>) -> Vec<u8> {
    let (error, value) = match answer {
        Ok(value) => (0, value),
        Err(errno) => (errno as i32, 0),
    };
    format!("{error} {value}\n").into_bytes()
}

/// Returns `None` when the connection is closed.
async fn next_byte(open: &mut Option<BufReader<UnixStream>>) -> Option<u8> {
    match open {
        Some(stream) => stream.read_u8().await.ok(),
        None => std::future::pending().await,
    }
}

async fn at(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}
