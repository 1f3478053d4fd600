//! The watchdog device: hardware or a kernel driver that resets the host unless it is pinged in time.
//!
//! On a starved or hung host, neither the agent nor the fence may be able to stop PostgreSQL when the lease expires. The device needs
//! neither of them. The caller must follow these rules:
//!
//! 1. Open the device, which starts the countdown, before PostgreSQL may accept writes.
//! 2. Ping it only after a confirmed lease renewal, with a timeout that expires before the lease.
//! 3. Disable it only when PostgreSQL can no longer accept writes. If the agent dies before that, the device resets the host.
//!
//! Every call may block on the device, so use a thread that may block.

mod device;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use device::{Device, Driver};

/// The reason why the device cannot guarantee fencing.
#[derive(Debug, thiserror::Error)]
pub enum WatchdogError {
    /// The file cannot be opened, or is not a watchdog.
    #[error("the watchdog device {path} cannot be used")]
    Unusable {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The device would reset the host only after the lease has expired.
    #[error(
        "the watchdog device {path} has a timeout of {actual} s, which cannot be set to {wanted} s"
    )]
    TooLong {
        path: PathBuf,
        /// Seconds.
        actual: u32,
        /// Seconds.
        wanted: u32,
    },
    /// The device would reset the host before the next renewal.
    #[error(
        "the watchdog device {path} has a timeout of {actual} s, shorter than the {least} s from one ping to the next"
    )]
    TooShort {
        path: PathBuf,
        /// Seconds.
        actual: u32,
        /// Seconds.
        least: u32,
    },
    /// A command to the device failed.
    #[error(
        "cannot write to the watchdog device {path}; it will reset this host unless the next ping succeeds"
    )]
    Write {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// The result of [`Watchdog::activate`].
#[derive(Debug)]
pub struct Activated {
    pub timeout: Duration,
    /// Set if the countdown runs with an unsuitable timeout.
    pub unsafe_because: Option<WatchdogError>,
}

/// One device, open or not.
pub struct Watchdog {
    path: PathBuf,
    driver: Driver,
    device: Option<Box<dyn Device>>,
    /// The last requested timeout, in seconds.
    wanted: u32,
}

impl Watchdog {
    /// Creates the handle without opening the device.
    pub fn new(path: impl Into<PathBuf>, driver: Driver) -> Self {
        Watchdog {
            path: path.into(),
            driver,
            device: None,
            wanted: 0,
        }
    }

    /// Opens the device and starts the countdown with the timeout `wanted`. `least` is the time between two pings.
    ///
    /// If the effective timeout is too long, or is too short on a device that cannot be disabled, the device stays open.
    /// [`Activated::unsafe_because`] then contains the reason.
    ///
    /// # Errors
    /// The device could not be set up, or was closed again because it would reset the host between two pings.
    pub fn activate(
        &mut self,
        wanted: Duration,
        least: Duration,
    ) -> Result<Activated, WatchdogError> {
        let device = self
            .driver
            .open(&self.path)
            .map_err(|source| self.unusable(source))?;
        self.activate_device(device, wanted, least)
    }

    fn activate_device(
        &mut self,
        mut device: Box<dyn Device>,
        wanted: Duration,
        least: Duration,
    ) -> Result<Activated, WatchdogError> {
        let (wanted, least) = (seconds(wanted), seconds(least));
        let set = match device.can_set_timeout() {
            true => set_timeout(device.as_mut(), wanted),
            false => device.timeout(),
        };
        let actual = match set {
            Ok(actual) => actual,
            Err(source) => {
                let error = self.unusable(source);
                self.close(device)?;
                return Err(error);
            }
        };
        let path = self.path.clone();
        let mut unsafe_because = (actual > wanted).then(|| WatchdogError::TooLong {
            path: path.clone(),
            actual,
            wanted,
        });
        if actual < least {
            let error = WatchdogError::TooShort {
                path,
                actual,
                least,
            };
            if device.can_be_closed() {
                self.close(device)?;
                return Err(error);
            }
            unsafe_because = Some(error);
        }
        self.device = Some(device);
        self.wanted = wanted;
        Ok(Activated {
            timeout: Duration::from_secs(actual.into()),
            unsafe_because,
        })
    }

    /// Restarts the countdown, with the new timeout if the device supports setting one.
    ///
    /// # Errors
    /// The command failed and the previous countdown continues, or the ping succeeded but the effective timeout is too long.
    pub fn ping(&mut self, timeout: Duration) -> Result<(), WatchdogError> {
        let wanted = seconds(timeout);
        let path = &self.path;
        let failed = |source| WatchdogError::Write {
            path: path.clone(),
            source,
        };
        let Some(device) = &mut self.device else {
            return Ok(());
        };
        let mut actual = wanted;
        if device.can_set_timeout() && wanted != self.wanted {
            actual = set_timeout(device.as_mut(), wanted).map_err(failed)?;
            self.wanted = wanted;
        }
        device.ping().map_err(failed)?;
        match actual > wanted {
            true => Err(WatchdogError::TooLong {
                path: self.path.clone(),
                actual,
                wanted,
            }),
            false => Ok(()),
        }
    }

    /// Disables the device. Returns false if it cannot be disabled: it was pinged once more and will reset the host.
    ///
    /// # Errors
    /// The command failed, and the device will reset the host.
    pub fn disable(&mut self) -> Result<bool, WatchdogError> {
        match self.device.take() {
            Some(device) => self.close(device),
            None => Ok(true),
        }
    }

    fn close(&self, mut device: Box<dyn Device>) -> Result<bool, WatchdogError> {
        let can_be_closed = device.can_be_closed();
        let result = match can_be_closed {
            true => device.close(),
            false => device.ping(),
        };
        result.map_err(|source| WatchdogError::Write {
            path: self.path.clone(),
            source,
        })?;
        Ok(can_be_closed)
    }

    fn unusable(&self, source: io::Error) -> WatchdogError {
        WatchdogError::Unusable {
            path: self.path.clone(),
            source,
        }
    }
}

/// Sets and returns the longest supported timeout of at most `wanted` seconds. Devices may round up, so this retries with smaller values.
/// The result exceeds `wanted` if the device supports nothing shorter.
fn set_timeout(device: &mut dyn Device, wanted: u32) -> io::Result<u32> {
    device.set_timeout(wanted)?;
    let mut actual = device.timeout()?;
    for less in (1..wanted).rev() {
        if actual <= wanted || device.set_timeout(less).is_err() {
            break;
        }
        actual = device.timeout()?;
    }
    Ok(actual)
}

/// Returns whether the device exists and is writable. Does not open it, because that would start the countdown.
pub fn is_usable(path: &Path) -> bool {
    rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok()
}

fn seconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_secs()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests;
