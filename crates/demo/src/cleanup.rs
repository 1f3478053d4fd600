//! Stops all processes of the demo and removes its directory.
//!
//! A second process of this executable waits on a pipe that the demo holds open. The pipe closes when the demo exits, even after a panic or
//! SIGKILL, and the second process then cleans up. A normal exit uses the same code path.

use std::fs;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use nix::sys::signal::Signal;

use crate::account::Executable;
use crate::process::{of_demo, postmaster, runs_server, signal};
use crate::setup::{DIRECTORY_PREFIX, data_directories};

/// Maximum time for a clean shutdown. Small servers need far less, but the last agent may wait for a store that has lost its quorum.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for a server to free its shared memory after SIGQUIT.
const QUIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for a process to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The cleanup process. Dropping this value starts the cleanup and waits for it.
pub(crate) struct Cleaner {
    process: Child,
}

impl Cleaner {
    pub(crate) fn start(
        executable: &Executable,
        directory: &Path,
        keep: bool,
    ) -> anyhow::Result<Self> {
        let mut command = executable.command();
        command.args(["demo", "--clean-up"]).arg(directory);
        if keep {
            command.arg("--keep");
        }
        let process = command
            .current_dir("/")
            // Ctrl-C goes to the demo's process group and must not reach the cleanup process.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .context("cannot start the process that cleans up")?;
        Ok(Cleaner { process })
    }
}

impl Drop for Cleaner {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT + QUIT_TIMEOUT + KILL_TIMEOUT * 2;
        while Instant::now() < deadline && matches!(self.process.try_wait(), Ok(None)) {
            sleep(POLL_INTERVAL);
        }
    }
}

/// Runs in the cleanup process: waits until standard input closes, then cleans up.
pub(crate) fn wait_and_clean_up(directory: &Path, keep: bool) -> anyhow::Result<()> {
    let name = directory.file_name().and_then(|name| name.to_str());
    ensure!(
        name.is_some_and(|name| name.starts_with(DIRECTORY_PREFIX)),
        "{} is not a directory of the demo; nothing was removed",
        directory.display()
    );
    let _ = io::stdin().read_to_end(&mut Vec::new());
    stop_everything(directory);
    if keep {
        return Ok(());
    }
    remove(directory)
        .with_context(|| format!("cannot remove {}; remove it by hand", directory.display()))
}

/// Sends SIGTERM to the agents first, so that they can shut down their servers cleanly.
fn stop_everything(directory: &Path) {
    let mut segments = shared_memory(directory);
    for agent in of_demo(directory)
        .into_iter()
        .filter(|pid| !runs_server(*pid))
    {
        signal(agent, Signal::SIGTERM);
        signal(agent, Signal::SIGCONT);
    }
    wait_until_none(directory, SHUTDOWN_TIMEOUT);
    for agent in of_demo(directory)
        .into_iter()
        .filter(|pid| !runs_server(*pid))
    {
        signal(agent, Signal::SIGKILL);
    }
    for data_dir in data_directories(directory) {
        if let Some(pid) = postmaster(&data_dir) {
            signal(pid, Signal::SIGCONT);
            signal(pid, Signal::SIGQUIT);
        }
    }
    wait_until_none(directory, QUIT_TIMEOUT);
    let deadline = Instant::now() + KILL_TIMEOUT;
    while Instant::now() < deadline {
        let left = of_demo(directory);
        if left.is_empty() {
            break;
        }
        for pid in left {
            signal(pid, Signal::SIGKILL);
        }
        sleep(POLL_INTERVAL);
    }
    segments.extend(shared_memory(directory));
    release(&segments);
}

fn wait_until_none(directory: &Path, within: Duration) {
    let deadline = Instant::now() + within;
    while Instant::now() < deadline && !of_demo(directory).is_empty() {
        sleep(POLL_INTERVAL);
    }
}

/// A System V shared memory segment: key and identifier.
type Segment = (String, String);

/// Returns the segments that servers use to lock their data directories (line 7 of `postmaster.pid`). A killed server leaks its segment.
fn shared_memory(directory: &Path) -> Vec<Segment> {
    data_directories(directory)
        .filter_map(|data_dir| {
            let pid_file = fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
            let mut words = pid_file.lines().nth(6)?.split_whitespace();
            Some((words.next()?.to_owned(), words.next()?.to_owned()))
        })
        .collect()
}

/// Removes the segments that have no attached process. Another program may have reused a key and identifier.
fn release(segments: &[Segment]) {
    let existing = fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default();
    for line in existing.lines() {
        let column: Vec<&str> = line.split_whitespace().collect();
        // key shmid perms size cpid lpid nattch ...
        let [key, id, _, _, _, _, "0", ..] = column[..] else {
            continue;
        };
        if segments
            .iter()
            .any(|segment| segment.0 == key && segment.1 == id)
        {
            let _ = Command::new("ipcrm").args(["-m", id]).status();
        }
    }
}

/// Removes the directory with retries, because a dying process may still create a file.
fn remove(directory: &Path) -> io::Result<()> {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        match fs::remove_dir_all(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}
