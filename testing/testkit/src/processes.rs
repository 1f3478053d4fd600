//! Finds, signals, and cleans up the processes of a test.
//!
//! PostgreSQL runs in its own session, so after its agent is killed, neither parent nor process group links it to the test. Each process
//! therefore inherits an environment variable ([`MARK`]), which is visible in `/proc/PID/environ`. Backends overwrite that memory with
//! their title, so they are found as descendants of their postmaster.
//!
//! A zombie counts as dead: an orphan may wait a while for pid 1 to collect it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, setfsgid, setfsuid};

use crate::account::is_root;

/// The environment variable that names the scratch directory a process belongs to.
pub const MARK: &str = "PRIMACY_TEST_SCRATCH";
/// Maximum time for an immediate shutdown. It takes milliseconds, unless the test has frozen a backend.
const QUIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Marks the command's process and its descendants as belonging to `scratch`.
pub fn mark(command: &mut Command, scratch: &Path) {
    command.env(MARK, scratch);
}

/// Returns true if the process exists and is not a zombie.
pub fn alive(pid: Pid) -> bool {
    stat(pid).is_some_and(|stat| !matches!(stat.state, 'Z' | 'X'))
}

/// Sends a signal and ignores errors, because the process may have exited.
pub fn signal(pid: Pid, signal: Signal) {
    let _ = kill(pid, signal);
}

/// Reads `/proc/PID/NAME`, if necessary as the user of that process.
///
/// Entries such as `environ`, `exe`, and `fd` of another user's process need `CAP_SYS_PTRACE`, which root does not have in a container.
pub fn inspect<T>(
    pid: impl Display,
    name: &str,
    read: impl Fn(PathBuf) -> io::Result<T>,
) -> io::Result<T> {
    let process = PathBuf::from(format!("/proc/{pid}"));
    match read(process.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && is_root() => {
            let owner = std::fs::metadata(&process)?;
            // These calls affect only this thread.
            let own = (setfsuid(owner.uid().into()), setfsgid(owner.gid().into()));
            let result = read(process.join(name));
            setfsuid(own.0);
            setfsgid(own.1);
            result
        }
        result => result,
    }
}

/// The pid in a `postmaster.pid`, if that postmaster is alive.
pub fn postmaster_pid(data_dir: &Path) -> Option<Pid> {
    let text = std::fs::read_to_string(data_dir.join("postmaster.pid")).ok()?;
    let pid = Pid::from_raw(text.lines().next()?.trim().parse::<i32>().ok()?.abs());
    (pid.as_raw() > 1 && alive(pid)).then_some(pid)
}

/// All live processes below `root`, itself not included.
pub fn descendants(root: Pid) -> BTreeSet<Pid> {
    descendants_of(&BTreeSet::from([root]), &live_processes())
}

/// Begins an immediate shutdown, also of a server whose processes are all suspended.
fn quit(postmaster: Pid) {
    signal(postmaster, Signal::SIGQUIT);
    for pid in descendants(postmaster).into_iter().chain([postmaster]) {
        signal(pid, Signal::SIGCONT);
    }
}

/// Gives the server of this directory time for an immediate shutdown. A killed server would leave a megabyte in `/dev/shm`, which has
/// only 64 MB in a container.
pub fn quit_server(data_dir: &Path) {
    let Some(pid) = postmaster_pid(data_dir).filter(|pid| is_postmaster(*pid)) else {
        return;
    };
    quit(pid);
    let give_up = Instant::now() + QUIT_TIMEOUT;
    while alive(pid) && Instant::now() < give_up {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Kills all processes of the scratch directory. Postmasters first get time for an immediate shutdown, which frees their shared memory.
pub fn end_all(scratch: &Path) {
    let give_up = Instant::now() + Duration::from_secs(10);
    let postmasters_until = Instant::now() + QUIT_TIMEOUT;
    let mut asked = BTreeSet::new();
    while Instant::now() < give_up {
        let (postmasters, others) = belonging_to(scratch);
        if postmasters.is_empty() && others.is_empty() {
            return;
        }
        // Agents and fences first: they would start the server again, or wait for it.
        for pid in &others {
            signal(*pid, Signal::SIGKILL);
        }
        for pid in postmasters {
            if Instant::now() > postmasters_until {
                signal(pid, Signal::SIGKILL);
            } else if others.is_empty() && asked.insert(pid) {
                quit(pid);
            }
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    eprintln!("processes of {} could not be ended", scratch.display());
}

/// Returns the live processes that have the mark of `scratch`.
pub fn marked(scratch: &Path) -> BTreeSet<Pid> {
    let pids = live_processes().into_iter().map(|(pid, _)| pid);
    pids.filter(|pid| is_marked(*pid, scratch)).collect()
}

/// Returns the postmasters and, separately, all other processes except the postmasters' descendants.
fn belonging_to(scratch: &Path) -> (BTreeSet<Pid>, BTreeSet<Pid>) {
    let marked = marked(scratch);
    let processes = live_processes();
    let is_server = |pid: &Pid| is_postmaster(*pid);
    let mut postmasters: BTreeSet<Pid> = marked.iter().copied().filter(is_server).collect();
    // A forked backend may still look like its postmaster for an instant: the topmost is the postmaster.
    let nested = descendants_of(&postmasters, &processes);
    postmasters.retain(|pid| !nested.contains(pid));
    let below_postmasters = descendants_of(&postmasters, &processes);
    let mut others = descendants_of(&marked, &processes);
    others.extend(&marked);
    others.retain(|pid| !postmasters.contains(pid) && !below_postmasters.contains(pid));
    (postmasters, others)
}

fn is_marked(pid: Pid, scratch: &Path) -> bool {
    let wanted = format!("{MARK}={}", scratch.display());
    inspect(pid, "environ", std::fs::read).is_ok_and(|environ| {
        environ
            .split(|byte| *byte == 0)
            .any(|entry| entry == wanted.as_bytes())
    })
}

fn is_postmaster(pid: Pid) -> bool {
    inspect(pid, "exe", std::fs::read_link)
        .is_ok_and(|exe| exe.file_name().is_some_and(|name| name == "postgres"))
}

struct Stat {
    state: char,
    parent: Pid,
}

fn stat(pid: Pid) -> Option<Stat> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The command name is in parentheses and may itself contain anything.
    let mut fields = text[text.rfind(')')? + 1..].split_ascii_whitespace();
    let state = fields.next()?.chars().next()?;
    let parent = Pid::from_raw(fields.next()?.parse().ok()?);
    Some(Stat { state, parent })
}

fn live_processes() -> Vec<(Pid, Pid)> {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .map(Pid::from_raw)
        .filter_map(|pid| {
            let stat = stat(pid)?;
            (!matches!(stat.state, 'Z' | 'X')).then_some((pid, stat.parent))
        })
        .collect()
}

fn descendants_of(roots: &BTreeSet<Pid>, processes: &[(Pid, Pid)]) -> BTreeSet<Pid> {
    let mut found = BTreeSet::new();
    loop {
        let before = found.len();
        for (pid, parent) in processes {
            if roots.contains(parent) || found.contains(parent) {
                found.insert(*pid);
            }
        }
        if found.len() == before {
            return found;
        }
    }
}
