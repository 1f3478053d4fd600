//! Identifies and signals the postmaster and its descendants.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::{PostmasterIdentity, Process};
use procfs::process::Process as Proc;
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal, test_kill_process,
};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::unix::AsyncFd;

use crate::read_lossy;
use crate::salvage::PRIVATE_SERVER_ARGUMENT;
use crate::settings::Settings;
use crate::upgrade::is_scratch_server;

/// Maximum difference, in seconds, between the start time in `postmaster.pid` and that of the process.
const START_TIME_TOLERANCE: u64 = 3;
/// Time between liveness checks when no pidfd is available.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// `postmaster.pid`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PidFile {
    /// Always positive, although the file has a negative PID in single-user mode.
    pub(crate) pid: i32,
    /// Written by a backend in single-user mode.
    pub(crate) single_user: bool,
    /// Seconds since the epoch.
    pub(crate) start_time: Option<u64>,
    /// The port of the addresses and of the sockets.
    pub(crate) port: Option<u16>,
    /// Directory of the first socket. Absent early in startup.
    pub(crate) socket_directory: Option<PathBuf>,
    /// The first entry of `listen_addresses`, verbatim.
    pub(crate) address: Option<String>,
    /// ID of the System V shared memory segment. Absent early in startup.
    pub(crate) shared_memory: Option<i32>,
    /// The postmaster has received a request to shut down.
    pub(crate) is_stopping: bool,
}

/// Reads the text of `postmaster.pid`; `None` when it names no process.
pub(crate) fn parse_pid_file(text: &str) -> Option<PidFile> {
    let mut lines = text.lines();
    let pid: i32 = lines.next()?.trim().parse().ok()?;
    let start_time = lines.nth(1).and_then(|line| line.trim().parse().ok());
    let port = lines.next().and_then(|line| line.trim().parse().ok());
    let mut text = || {
        let line = lines.next().map(str::trim)?;
        (!line.is_empty()).then(|| line.to_owned())
    };
    let (socket_directory, address) = (text().map(PathBuf::from), text());
    let shared_memory = text().and_then(|line| line.split_whitespace().nth(1)?.parse().ok());
    let is_stopping = text().is_some_and(|status| status == "stopping");
    (pid != 0 && pid != i32::MIN).then(|| PidFile {
        pid: pid.abs(),
        single_user: pid < 0,
        start_time,
        port,
        socket_directory,
        address,
        shared_memory,
        is_stopping,
    })
}

/// Returns whether the postmaster of this data directory has received a request to shut down. May block on disk I/O.
pub(crate) fn is_stopping(data_dir: &Path) -> bool {
    let text = read_lossy(data_dir.join("postmaster.pid")).unwrap_or_default();
    parse_pid_file(&text).is_some_and(|file| file.is_stopping)
}

/// The addresses that a running postmaster reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListenAddresses {
    pub(crate) port: Option<u16>,
    /// The first entry of `unix_socket_directories`.
    pub(crate) socket_directory: Option<PathBuf>,
    /// `listen_addresses`, or the first of them.
    pub(crate) addresses: Option<String>,
    /// `addresses` is the complete list.
    pub(crate) all: bool,
}

/// Reads a postmaster's addresses from `postmaster.pid` and from its command line. Returns `None` if the file does not name this
/// postmaster. May block on disk I/O.
pub(crate) fn listens(data_dir: &Path, postmaster: PostmasterIdentity) -> Option<ListenAddresses> {
    let text = read_lossy(data_dir.join("postmaster.pid")).ok()?;
    let file = parse_pid_file(&text).filter(|file| file.pid == postmaster.pid)?;
    let command_line = Proc::new(postmaster.pid).and_then(|process| process.cmdline());
    let given = command_line.ok().and_then(|arguments| {
        let given = |argument: &String| Some(argument.strip_prefix("--listen_addresses=")?.into());
        arguments.iter().find_map(given)
    });
    Some(ListenAddresses {
        port: file.port,
        socket_directory: file.socket_directory,
        all: given.is_some(),
        addresses: given.or(file.address),
    })
}

/// Returns the process that holds a data directory. Falls back to `last` if that process is alive and `postmaster.pid` names no live
/// postmaster. May block on disk I/O.
///
/// Errors: the file cannot be read, or it is unknown whether the process that it names is a postmaster.
pub(crate) fn find(data_dir: &Path, last: Option<PostmasterIdentity>) -> io::Result<Process> {
    let file = match read_lossy(data_dir.join("postmaster.pid")) {
        Ok(text) => parse_pid_file(&text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    let named = match &file {
        Some(file) => identify(file, data_dir)?,
        None => None,
    };
    let single_user = file.is_some_and(|file| file.single_user);
    Ok(match named {
        Some(identity) if is_killed_but_blocked(identity) => Process::Dying(identity),
        Some(identity) if single_user => Process::SingleUser(identity),
        Some(identity) if is_private(identity.pid) => Process::SingleUser(identity),
        Some(identity) => Process::Running(identity),
        None => current_state(last),
    })
}

/// Returns whether a postmaster holds its directory for one program, and serves no clients. Such a program may wait for all sessions
/// when it stops the server, as pg_upgrade does.
fn is_private(pid: i32) -> bool {
    let arguments = Proc::new(pid).and_then(|process| process.cmdline());
    is_scratch_server(pid)
        || has_argument(pid, PRIVATE_SERVER_ARGUMENT)
        || arguments.is_ok_and(|it| excludes_clients(&it))
}

/// Returns whether another program than an agent has turned TCP off, or has chosen pg_upgrade's mode `-b`.
fn excludes_clients(arguments: &[String]) -> bool {
    let is_by_agent = arguments.iter().any(|it| it.starts_with("--cluster_name="));
    let has_no_address =
        |it: &String| it.trim_start_matches("--").trim_start_matches("-c") == "listen_addresses=";
    arguments
        .iter()
        .any(|it| it == "-b" || !is_by_agent && has_no_address(it))
}

/// Returns the postmaster of a data directory whose `postmaster.pid` cannot be read. A new agent finds it by its working directory.
pub(crate) fn find_without_files(data_dir: &Path, last: Option<PostmasterIdentity>) -> Process {
    let search = || {
        let processes = working_in(data_dir);
        let is_first = |pid: &&i32| parent(**pid).is_some_and(|it| !processes.contains(&it));
        // The postmaster is older than all backends, even orphaned ones.
        let identity = |&pid: &i32| {
            Some(PostmasterIdentity {
                pid,
                start_ticks: start_ticks(pid)?,
            })
        };
        processes
            .iter()
            .filter(is_first)
            .filter_map(identity)
            .min_by_key(|it| it.start_ticks)
            .filter(|it| !is_private(it.pid))
    };
    current_state(last.or_else(search))
}

/// Returns the current state of a known postmaster, without disk I/O.
pub(crate) fn current_state(last: Option<PostmasterIdentity>) -> Process {
    match last.filter(|identity| is_alive(*identity)) {
        Some(identity) if is_killed_but_blocked(identity) => Process::Dying(identity),
        Some(identity) => Process::Running(identity),
        None => Process::Absent,
    }
}

/// Returns the process that the PID file names, if that process wrote the file. Start times prove this unless the clock was changed. The
/// working directory and the creator of the shared memory do not depend on the clock.
pub(crate) fn identify(file: &PidFile, data_dir: &Path) -> io::Result<Option<PostmasterIdentity>> {
    let (pid, own) = (file.pid, std::process::id() as i32);
    let Some(start_ticks) = start_ticks(pid) else {
        return Ok(None);
    };
    if pid == own || Some(pid) == parent(own) {
        return Ok(None);
    }
    let identity = Some(PostmasterIdentity { pid, start_ticks });
    let began = boot_time() + start_ticks / procfs::ticks_per_second();
    if file
        .start_time
        .is_some_and(|written| began.abs_diff(written) <= START_TIME_TOLERANCE)
    {
        return Ok(identity);
    }
    // The process belongs to another user. PostgreSQL uses the same test.
    if Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::PERM)) {
        return Ok(None);
    }
    let made_memory = file.shared_memory.map(|id| made_shared_memory(pid, id));
    match std::fs::metadata(format!("/proc/{pid}/cwd")) {
        Ok(works_in) => {
            let data_dir = std::fs::metadata(data_dir)?;
            let here = (works_in.dev(), works_in.ino()) == (data_dir.dev(), data_dir.ino());
            let ours = here && (is_postgres(pid) || made_memory == Some(true));
            Ok(identity.filter(|_| ours))
        }
        // The process has exited in the meantime.
        Err(_) if self::start_ticks(pid) != Some(start_ticks) => Ok(None),
        // The working directory is unreadable if the executable has capabilities.
        Err(error) => match made_memory {
            Some(ours) => Ok(identity.filter(|_| ours)),
            None => Err(error),
        },
    }
}

/// Returns the boot time in seconds since the epoch, according to the current wall clock.
fn boot_time() -> u64 {
    let seconds = |clock| u64::try_from(clock_gettime(clock).tv_sec).unwrap_or_default();
    seconds(ClockId::Realtime).saturating_sub(seconds(ClockId::Boottime))
}

/// Whether this process made that segment of System V shared memory.
fn made_shared_memory(pid: i32, id: i32) -> bool {
    std::fs::read_to_string("/proc/sysvipc/shm")
        .is_ok_and(|table| segment_creator(&table, id) == Some(pid))
}

/// Returns the PID that created a segment. `table` is the content of `/proc/sysvipc/shm`.
fn segment_creator(table: &str, id: i32) -> Option<i32> {
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(1)?.parse() == Ok(id)).then(|| fields.get(4)?.parse().ok())?
    })
}

pub(crate) fn has_argument(pid: i32, argument: &str) -> bool {
    let arguments = Proc::new(pid).and_then(|process| process.cmdline());
    arguments.is_ok_and(|arguments| arguments.iter().any(|it| it == argument))
}

pub(crate) fn is_postgres(pid: i32) -> bool {
    let executable = Proc::new(pid).and_then(|process| process.exe());
    executable.is_ok_and(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        matches!(
            name.trim_end_matches(" (deleted)"),
            "postgres" | "postmaster"
        )
    })
}

/// Start time of a live process; `None` when it is gone or a zombie.
pub(crate) fn start_ticks(pid: i32) -> Option<u64> {
    let stat = Proc::new(pid).ok()?.stat().ok()?;
    (!matches!(stat.state, 'Z' | 'X' | 'x')).then_some(stat.starttime)
}

/// Returns whether the process with this PID and start time is alive.
pub(crate) fn is_alive(identity: PostmasterIdentity) -> bool {
    start_ticks(identity.pid) == Some(identity.start_ticks)
}

/// Returns whether the process has SIGKILL pending but still exists, typically because it is blocked on disk I/O. It will never run again,
/// and neither will its descendants: [`kill_now`] kills them before the postmaster.
pub(crate) fn is_killed_but_blocked(identity: PostmasterIdentity) -> bool {
    const SIGKILL: u64 = 1 << (9 - 1);
    let status = Proc::new(identity.pid).and_then(|process| process.status());
    status.is_ok_and(|status| (status.sigpnd | status.shdpnd) & SIGKILL != 0) && is_alive(identity)
}

/// Returns whether SIGSTOP has stopped the process.
pub(crate) fn is_suspended(identity: PostmasterIdentity) -> bool {
    let stat = Proc::new(identity.pid).and_then(|process| process.stat());
    stat.is_ok_and(|stat| stat.state == 'T' && stat.starttime == identity.start_ticks)
}

fn parent(pid: i32) -> Option<i32> {
    Some(Proc::new(pid).ok()?.stat().ok()?.ppid)
}

/// Waits until the process has exited: it is gone, is a zombie, or its PID was reused. It need not be a child of the agent.
pub async fn postmaster_death(identity: PostmasterIdentity) {
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; an OwnedFd keeps what that asks for"
    )]
    let watch = open(identity).and_then(|fd| AsyncFd::new(fd).ok());
    if let Some(watch) = watch {
        // Readable as soon as the process has ended, reaped or not.
        let _ = watch.readable().await;
        return;
    }
    // No pidfd (an old kernel, or descriptors ran out).
    while is_alive(identity) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Opens a pidfd for the process, if it is alive.
fn open(identity: PostmasterIdentity) -> Option<std::os::fd::OwnedFd> {
    let fd = pidfd_open(Pid::from_raw(identity.pid)?, PidfdFlags::empty()).ok()?;
    // Check after opening: from then on, PID reuse cannot affect the descriptor.
    is_alive(identity).then_some(fd)
}

/// Sends a signal to exactly this process; `Ok(false)` when it is dead.
pub(crate) fn signal(identity: PostmasterIdentity, signal: Signal) -> io::Result<bool> {
    let result = match open(identity) {
        Some(fd) => pidfd_send_signal(fd, signal),
        None if !is_alive(identity) => return Ok(false),
        None => match Pid::from_raw(identity.pid) {
            Some(pid) => kill_process(pid, signal),
            None => return Ok(false),
        },
    };
    match result {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::SRCH) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Fences the server: sends SIGKILL to the postmaster and its descendants within milliseconds, without disk I/O. After it returns, these
/// processes cannot respond to a client. Also returns `Ok` if the postmaster was already dead.
pub fn kill_now(identity: PostmasterIdentity) -> io::Result<()> {
    // Stop the postmaster first, so that it cannot start a backend that the list below would miss.
    if !signal(identity, Signal::STOP)? {
        return Ok(());
    }
    for pid in descendants(identity.pid) {
        kill(pid, Signal::KILL);
    }
    signal(identity, Signal::KILL).map(|_| ())
}

/// Kills orphaned backends, which could still commit. Finds them by their working directory, and returns their number.
pub fn kill_leftovers(data_dir: &Path) -> usize {
    let leftovers = working_in(data_dir);
    for &pid in &leftovers {
        kill(pid, Signal::KILL);
    }
    leftovers.len()
}

/// Returns the PostgreSQL processes of a data directory, even if that cannot be read.
fn working_in(data_dir: &Path) -> Vec<i32> {
    let Ok(data_dir) = data_dir
        .canonicalize()
        .or_else(|_| std::path::absolute(data_dir))
    else {
        return Vec::new();
    };
    let works_in = |pid: i32| Proc::new(pid).and_then(|process| process.cwd());
    pids()
        .filter(|&pid| is_postgres(pid) && works_in(pid).is_ok_and(|place| place == data_dir))
        .collect()
}

/// Signals a process group and all descendants of its leader.
pub(crate) fn signal_tree(pid: i32, signal: Signal) {
    let below = descendants(pid);
    if let Some(pid) = Pid::from_raw(pid) {
        let _ = rustix::process::kill_process_group(pid, signal);
    }
    for pid in below {
        kill(pid, signal);
    }
}

pub(crate) fn kill(pid: i32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid).filter(|pid| pid.as_raw_nonzero().get() > 1) {
        let _ = kill_process(pid, signal);
    }
}

pub(crate) fn pids() -> impl Iterator<Item = i32> {
    let own = std::process::id() as i32;
    std::fs::read_dir("/proc")
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(move |&pid| pid != own)
}

/// Returns all descendants of `root`.
pub(crate) fn descendants(root: i32) -> Vec<i32> {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for pid in pids() {
        if let Some(parent) = parent(pid) {
            children.entry(parent).or_default().push(pid);
        }
    }
    let mut found = BTreeSet::new();
    let mut next = vec![root];
    while let Some(pid) = next.pop() {
        for &child in children.get(&pid).into_iter().flatten() {
            if found.insert(child) {
                next.push(child);
            }
        }
    }
    found.into_iter().collect()
}

/// Names in the titles of the postmaster's children that serve no client.
const AUXILIARY: &[&str] = &[
    "archiver",
    "autovacuum",
    "background writer",
    "bgwriter",
    "checkpointer",
    "datachecksum",
    "io worker",
    "logger",
    "logical replication",
    "slotsync worker",
    "startup",
    "stats collector",
    "syslogger",
    "walreceiver",
    "walsummarizer",
    "walwriter",
    "wal writer",
];
/// Activities in a walsender's process title, other than the names of replication commands.
const WALSENDER_ACTIVITIES: &[&str] = &["idle", "streaming", "sending backup"];
/// PostgreSQL truncates `cluster_name` to this length (`NAMEDATALEN` - 1).
const CLUSTER_NAME_BYTES: usize = 63;

/// Returns the children of the postmaster that may serve a client. An unknown process counts as one.
pub(crate) fn client_backends(postmaster: i32, settings: &Settings) -> Vec<i32> {
    children(postmaster, settings)
        .into_iter()
        .filter(|(_, title)| !is_auxiliary(title))
        .map(|(process, _)| process.pid)
        .collect()
}

/// The process that replays WAL.
pub(crate) struct StartupProcess {
    pub(crate) identity: PostmasterIdentity,
    /// Its title says that it waits for queries to end. PostgreSQL 12 shows this nowhere else.
    pub(crate) waits_for_queries: bool,
}

/// Returns the process that replays WAL, or `None` once recovery has ended.
pub(crate) fn startup_process(postmaster: i32, settings: &Settings) -> Option<StartupProcess> {
    let (identity, title) = children(postmaster, settings)
        .into_iter()
        .find(|(_, title)| title.starts_with("startup") && is_auxiliary(title))?;
    Some(StartupProcess {
        identity,
        waits_for_queries: title.ends_with(" waiting"),
    })
}

/// Returns the WAL receiver with its activity, which is empty until it streams, and without `update_process_title`.
pub(crate) fn wal_receiver(
    postmaster: i32,
    settings: &Settings,
) -> Option<(PostmasterIdentity, String)> {
    let mut children = children(postmaster, settings).into_iter();
    children.find_map(|(identity, title)| {
        let activity = title.strip_prefix("walreceiver")?.trim().to_owned();
        is_auxiliary(&title).then_some((identity, activity))
    })
}

/// Returns the process that runs `archive_command` or `archive_library`.
pub(crate) fn archiver(postmaster: i32, settings: &Settings) -> Option<PostmasterIdentity> {
    let mut children = children(postmaster, settings).into_iter();
    let found = children.find(|(_, title)| title.starts_with("archiver") && is_auxiliary(title));
    found.map(|(identity, _)| identity)
}

/// Returns the living children of the postmaster with their titles, which are empty if they are not PostgreSQL's.
pub(crate) fn children(postmaster: i32, settings: &Settings) -> Vec<(PostmasterIdentity, String)> {
    let configured = settings.parameters.get("cluster_name");
    let in_use = cluster_name(postmaster)
        .unwrap_or_else(|| configured.unwrap_or(&settings.scope).to_owned());
    let child = |pid: i32| {
        let process = Proc::new(pid).ok()?;
        let stat = process.stat().ok()?;
        let identity = PostmasterIdentity {
            pid,
            start_ticks: stat.starttime,
        };
        let title = process.cmdline().unwrap_or_default().join(" ");
        let title = without_cluster_name(title.trim_end(), &in_use).unwrap_or_default();
        (stat.ppid == postmaster && stat.state != 'Z').then(|| (identity, title.to_owned()))
    };
    descendants(postmaster)
        .into_iter()
        .filter_map(child)
        .collect()
}

/// Returns the `cluster_name` with which an agent started the postmaster. The configuration may have changed since.
fn cluster_name(postmaster: i32) -> Option<String> {
    let arguments = Proc::new(postmaster).and_then(|process| process.cmdline());
    arguments.ok()?.iter().find_map(|argument| {
        let name = argument.strip_prefix("--cluster_name=")?;
        Some(name.to_owned())
    })
}

/// Removes what all titles of a server begin with. PostgreSQL shortens the name and replaces every byte that is not
/// printable ASCII: by `?` up to version 15, by `\xNN` since.
fn without_cluster_name<'a>(title: &'a str, cluster_name: &str) -> Option<&'a str> {
    let title = title.strip_prefix("postgres: ")?;
    let bytes = &cluster_name.as_bytes()[..cluster_name.len().min(CLUSTER_NAME_BYTES)];
    let shown = |replace: fn(u8) -> String| -> String {
        let shown = |&byte: &u8| match byte {
            b' '..=b'~' => char::from(byte).to_string(),
            _ => replace(byte),
        };
        bytes.iter().map(shown).collect()
    };
    let names = [
        shown(|_| "?".into()),
        shown(|byte| format!("\\x{byte:02x}")),
    ];
    let rest = names
        .iter()
        .find_map(|name| title.strip_prefix(name.as_str())?.strip_prefix(": "));
    Some(rest.unwrap_or(title))
}

/// Returns whether a title, without the name of the cluster, is that of a process that serves no client. A role may be
/// called like such a process, but only sessions have the client's address in their title.
fn is_auxiliary(title: &str) -> bool {
    match session_activity(title) {
        None => AUXILIARY.iter().any(|name| title.starts_with(name)),
        Some(activity) => {
            let replicates = |known: &&str| activity.starts_with(known);
            // Names of replication commands have an underscore, those of SQL commands do not.
            title.starts_with("walsender ")
                && !activity.starts_with("idle in transaction")
                && (activity.contains('_') || WALSENDER_ACTIVITIES.iter().any(replicates))
        }
    }
}

/// Returns what follows the client's address: `[local]`, or an address with its port in parentheses.
fn session_activity(title: &str) -> Option<&str> {
    let is_address = |word: &str| {
        let port = word
            .strip_suffix(')')
            .and_then(|word| Some(word.rsplit_once('(')?.1));
        word == "[local]" || port.is_some_and(|port| port.parse::<u16>().is_ok())
    };
    let address = title.split(' ').find(|word| is_address(word))?;
    let (_, activity) = title.split_once(address)?;
    Some(activity.trim_start())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn pid_files() {
        let full = "1234\n/data\n1700000000\n5432\n/tmp\nlocalhost\n  5432001    32768\nready   \n";
        let expected = PidFile {
            pid: 1234,
            single_user: false,
            start_time: Some(1_700_000_000),
            port: Some(5432),
            socket_directory: Some("/tmp".into()),
            address: Some("localhost".into()),
            shared_memory: Some(32768),
            is_stopping: false,
        };
        assert_eq!(parse_pid_file(full), Some(expected.clone()));
        let starting = PidFile {
            port: Some(5432),
            socket_directory: None,
            address: None,
            shared_memory: None,
            ..expected
        };
        assert_eq!(
            parse_pid_file("1234\n/data\n1700000000\n5432\n\n"),
            Some(starting.clone())
        );
        let single = PidFile {
            pid: 77,
            single_user: true,
            start_time: Some(5),
            port: None,
            ..starting.clone()
        };
        assert_eq!(parse_pid_file("-77\n/data\n5\n"), Some(single));
        assert_eq!(
            parse_pid_file("1234"),
            Some(PidFile {
                start_time: None,
                port: None,
                ..starting
            })
        );
        for text in ["", "\n", "x\n", "0\n/data\n1\n", "99999999999\n"] {
            assert_eq!(parse_pid_file(text), None, "{text:?}");
        }
    }

    #[test]
    fn the_creator_of_a_shared_memory_segment() {
        let table = "       key      shmid perms                  size  cpid  lpid nattch\n    \
                     6160408          7   600                    56 24870 24873      6\n  \
                     -12345678          8   600                    56   311   311      1\n";
        assert_eq!(segment_creator(table, 7), Some(24870));
        assert_eq!(segment_creator(table, 8), Some(311));
        assert_eq!(segment_creator(table, 600), None);
        assert_eq!(segment_creator("", 7), None);
    }

    #[test]
    fn only_processes_without_a_client_are_auxiliary() {
        for title in [
            "checkpointer",
            "checkpointer performing shutdown checkpoint",
            "archiver archiving 000000010000000000000001",
            "startup recovering 000000010000000000000001",
            "startup recovering 000000010000000000000001 waiting",
            "autovacuum worker postgres",
            "walsender rep 127.0.0.1(4711) streaming 0/3000148",
            "walsender rep postgres [local] START_REPLICATION",
            "walsender rep [local] idle",
            "walsender rep ::1(4711) sending backup \"base\"",
        ] {
            assert!(is_auxiliary(title), "{title}");
        }
        for title in [
            "joe db [local] idle",
            "joe db",
            "archiver archiver [local] COMMIT",
            "startup db 10.0.0.1(4711) INSERT waiting",
            "checkpointer db host.example(4711) idle in transaction",
            "walsender db [local] COMMIT",
            "walsender db [local] idle in transaction",
            "background writer [local] SELECT",
            "",
        ] {
            assert!(!is_auxiliary(title), "{title}");
        }
    }

    #[test]
    fn titles_begin_with_the_name_that_postgresql_makes_of_the_clusters() {
        let long = "shop-".repeat(20);
        for (cluster_name, shown) in [
            ("batman", "batman"),
            ("eu: shop: archiver", "eu: shop: archiver"),
            (&long, &long[..63]),
            ("Köln", "K??ln"),
            ("Köln", "K\\xc3\\xb6ln"),
            ("a\tb", "a?b"),
        ] {
            let title = format!("postgres: {shown}: checkpointer");
            let rest = without_cluster_name(&title, cluster_name);
            assert_eq!(rest, Some("checkpointer"), "{title}");
        }
        let unnamed = without_cluster_name("postgres: checkpointer", "");
        assert_eq!(unnamed, Some("checkpointer"));
        assert_eq!(without_cluster_name("cp a b", "batman"), None);
    }

    #[tokio::test]
    async fn the_death_of_a_process_is_noticed_before_it_is_reaped() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let pid = child.id() as i32;
        let identity = PostmasterIdentity {
            pid,
            start_ticks: start_ticks(pid).unwrap(),
        };
        assert!(is_alive(identity));
        kill_now(identity).unwrap();
        tokio::time::timeout(Duration::from_secs(10), postmaster_death(identity))
            .await
            .unwrap();
        assert!(!is_alive(identity));
        child.wait().unwrap();
        postmaster_death(identity).await;
        kill_now(identity).unwrap();
    }

    proptest! {
        #[test]
        fn any_pid_file_is_parsed_or_refused(text: String) {
            if let Some(file) = parse_pid_file(&text) {
                prop_assert!(file.pid > 0);
            }
        }
    }
}
