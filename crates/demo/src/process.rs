//! Finds the demo's processes through `/proc`.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Environment variable with the demo's directory. Every agent has it, and its children inherit it.
pub(crate) const MARKER: &str = "PRIMACY_DEMO_DIRECTORY";

/// The state of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Alive,
    /// Stopped by SIGSTOP.
    Frozen,
    /// Exited. Includes zombies.
    Dead,
}

pub(crate) fn state(pid: Pid) -> ProcessState {
    let Ok(stat) = fs::read_to_string(format!("/proc/{pid}/stat")) else {
        return ProcessState::Dead;
    };
    // The name in parentheses may hold anything; the state is the first letter after it.
    match stat
        .rsplit_once(") ")
        .and_then(|(_, rest)| rest.chars().next())
    {
        None | Some('Z' | 'X') => ProcessState::Dead,
        Some('T') => ProcessState::Frozen,
        Some(_) => ProcessState::Alive,
    }
}

/// Sends a signal and ignores errors, because the process may have exited.
pub(crate) fn signal(pid: Pid, signal: Signal) {
    let _ = kill(pid, signal);
}

/// Returns the postmaster of a data directory. Checks its working directory too, because a stale pid file may name a reused pid.
pub(crate) fn postmaster(data_dir: &Path) -> Option<Pid> {
    let file = fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
    let pid = Pid::from_raw(file.lines().next()?.trim().parse().ok()?);
    (state(pid) != ProcessState::Dead && is_server_in(pid, data_dir)).then_some(pid)
}

/// Returns all live processes of the demo. Finds PostgreSQL's by working directory, because their titles overwrite the environment.
pub(crate) fn of_demo(directory: &Path) -> Vec<Pid> {
    let mut marker = OsString::from(MARKER);
    marker.push("=");
    marker.push(directory);
    let marked = |pid: Pid| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment
            .split(|byte| *byte == 0)
            .any(|variable| variable == marker.as_bytes())
    };
    // The router keeps its passwords out of core dumps, so only root can read its environment.
    let config = directory.join("router.yml");
    let arguments = [b"\0router\0", config.as_os_str().as_bytes(), b"\0"].concat();
    let is_router = |pid: Pid| {
        fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.ends_with(&arguments))
    };
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .map(Pid::from_raw)
        .filter(|pid| state(*pid) != ProcessState::Dead)
        .filter(|pid| marked(*pid) || is_router(*pid) || is_server_in(*pid, directory))
        .collect()
}

/// Whether this is a process of PostgreSQL's server with its working directory in `directory`.
fn is_server_in(pid: Pid, directory: &Path) -> bool {
    let link = |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).unwrap_or_default();
    link("cwd").starts_with(directory) && is_server(&link("exe"))
}

fn is_server(executable: &Path) -> bool {
    executable
        .file_name()
        .is_some_and(|name| name == "postgres")
}

pub(crate) fn runs_server(pid: Pid) -> bool {
    fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|executable| is_server(&executable))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn marked_processes_are_found_frozen_ones_too() {
        let directory = tempfile::tempdir().unwrap();
        let mut child = Command::new("sleep")
            .arg("600")
            .env(MARKER, directory.path())
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let pid = Pid::from_raw(child.id() as i32);
        assert_eq!(state(pid), ProcessState::Alive);
        signal(pid, Signal::SIGSTOP);
        while state(pid) != ProcessState::Frozen {
            std::thread::yield_now();
        }
        assert_eq!(of_demo(directory.path()), [pid]);
        assert_eq!(of_demo(&directory.path().join("other")), []);
        signal(pid, Signal::SIGKILL);
        child.wait().unwrap();
        assert_eq!(state(pid), ProcessState::Dead);
        assert_eq!(of_demo(directory.path()), []);
    }

    #[test]
    fn stale_pid_file_names_no_postmaster() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(postmaster(directory.path()), None);
        let own = std::process::id();
        fs::write(directory.path().join("postmaster.pid"), format!("{own}\n")).unwrap();
        assert_eq!(postmaster(directory.path()), None);
    }
}
