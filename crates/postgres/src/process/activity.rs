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
