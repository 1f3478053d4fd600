//! A server process of a test that can be killed, stopped, and started again.

use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

use crate::processes;

#[derive(Debug, Default)]
pub(crate) struct Daemon {
    process: Mutex<Option<Child>>,
}

impl Daemon {
    /// Runs the command, with its output at the end of the file `log`. Nothing happens if the process runs already.
    pub(crate) fn start(&self, log: &Path, command: impl FnOnce() -> Command) -> Result<()> {
        let mut process = self.process();
        if process.is_some() {
            return Ok(());
        }
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)?;
        let mut command = command();
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let program = command.get_program().display().to_string();
        let child = command
            .spawn()
            .with_context(|| format!("cannot run {program}: is it installed (make setup)?"))?;
        *process = Some(child);
        Ok(())
    }

    /// Kills the process. Nothing happens if there is none.
    pub(crate) fn kill(&self) -> Result<()> {
        if let Some(mut process) = self.process().take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    /// Returns the exit status once, if the process has ended. It can then be started again.
    pub(crate) fn exit_status(&self) -> Result<Option<ExitStatus>> {
        let mut process = self.process();
        let status = process.as_mut().context("it was not started")?.try_wait()?;
        if status.is_some() {
            *process = None;
        }
        Ok(status)
    }

    pub(crate) fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            processes::signal(pid, signal);
        }
    }

    pub(crate) fn pid(&self) -> Option<Pid> {
        let process = self.process();
        let pid = i32::try_from(process.as_ref()?.id()).ok()?;
        Some(Pid::from_raw(pid))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process().is_some()
    }

    fn process(&self) -> MutexGuard<'_, Option<Child>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
