//! Reads from `/proc` whether processes do any work. All functions block, but never on a disk.

use procfs::net::TcpNetEntry;
use procfs::process::{FDTarget, Process};

/// Smaller amounts are no work: a process that waits still writes log lines, and single bytes to wake itself.
const PAGE_BYTES: u64 = 8192;

/// Returns the pages that a process has read from files or written to them, or `None` if the kernel does not report that.
pub(crate) fn moved_pages(pid: i32) -> Option<u64> {
    let io = Process::new(pid).ok()?.io().ok()?;
    Some((io.rchar + io.wchar) / PAGE_BYTES)
}

/// Returns whether a process waits for a disk, as during a long fsync.
pub(crate) fn waits_for_disk(pid: i32) -> bool {
    let stat = Process::new(pid).and_then(|it| it.stat());
    stat.is_ok_and(|it| it.state == 'D')
}

/// Returns whether a process is stopped or waits for a disk, and so neither works nor waits for its sockets.
pub(crate) fn is_halted(pid: i32) -> bool {
    let stat = Process::new(pid).and_then(|it| it.stat());
    stat.is_ok_and(|it| matches!(it.state, 'D' | 'T' | 't'))
}

/// Returns whether the descendants of this process compete for the processors. A few runnable ones for each processor are normal.
pub(crate) fn is_saturated(pid: i32) -> bool {
    let is_runnable = |pid: &i32| {
        let stat = Process::new(*pid).and_then(|it| it.stat());
        stat.is_ok_and(|it| it.state == 'R')
    };
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let descendants = super::postmaster::descendants(pid).into_iter();
    descendants.filter(is_runnable).count() > 4 * processors
}

/// Returns whether a process sleeps, and has handled all signals that it was sent. A stopped or starved process does not count as
/// sleeping, and a frozen one keeps its signals pending.
pub(crate) fn sleeps_without_signals(pid: i32) -> bool {
    // Sandboxes such as gVisor omit fields without which `procfs` refuses the file.
    let status = crate::read_lossy(format!("/proc/{pid}/status")).unwrap_or_default();
    let field = |name: &str| {
        let mut lines = status.lines();
        lines.find_map(|it| Some(it.strip_prefix(name)?.trim()))
    };
    let is_empty = |mask: &str| mask.bytes().all(|digit| digit == b'0');
    field("State:").is_some_and(|it| it.starts_with('S')) && field("ShdPnd:").is_none_or(is_empty)
}

/// The TCP connections of this host.
pub(crate) struct Connections(Vec<TcpNetEntry>);

impl Connections {
    pub(crate) fn read() -> Self {
        let tables = [procfs::net::tcp(), procfs::net::tcp6()];
        Connections(tables.into_iter().flatten().flatten().collect())
    }

    pub(crate) fn of(&self, pid: i32) -> impl Iterator<Item = &TcpNetEntry> {
        let files = Process::new(pid).and_then(|it| it.fd());
        (files.into_iter().flatten().flatten()).filter_map(|file| match file.target {
            FDTarget::Socket(inode) => self.0.iter().find(|it| it.inode == inode),
            _ => None,
        })
    }
}
