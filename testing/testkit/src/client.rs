//! Runs third-party programs against a test cluster.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use crate::processes;
use crate::scratch::Scratch;

/// A client process. It is killed when this value or the scratch directory is dropped.
#[derive(Debug)]
pub struct Client {
    process: Child,
    log: PathBuf,
}

impl Client {
    /// Starts `command`, which must come from `scratch`. Its output goes to `NAME.log`.
    pub fn start(scratch: &Scratch, name: &str, mut command: Command) -> Result<Self> {
        let log = scratch.path().join(format!("{name}.log"));
        let file = File::create(&log)?;
        let process = command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| {
                format!("cannot run {name} (make test-full installs it): {command:?}")
            })?;
        Ok(Self { process, log })
    }

    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.process.id().cast_signed())
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        processes::signal(self.pid(), signal);
        Ok(())
    }

    /// Returns the output so far.
    pub fn log(&self) -> String {
        let log = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs `command` with a timeout and returns its output.
pub async fn output(mut command: Command, within: Duration) -> Result<Output> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let what = format!("{command:?}");
    let mut command = tokio::process::Command::from(command);
    tokio::time::timeout(within, command.kill_on_drop(true).output())
        .await
        .map_err(|_| anyhow!("{what} did not end within {within:?}"))?
        .with_context(|| format!("cannot run {what}"))
}
