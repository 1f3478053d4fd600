//! Makes a whole data directory durable.
//!
//! PostgreSQL's programs call fsync for one file after the other, and each call waits for the disk even if the file is unchanged. One
//! syncfs replaces them all, but also waits for the writes of other programs.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::statfs::{EXT4_SUPER_MAGIC, statfs};
use procfs::{Current, KernelVersion, Meminfo};
use walkdir::WalkDir;

use crate::replica::linked_directories;
use crate::{Error, Settings};

/// The parameter that selects how PostgreSQL flushes its files before a recovery.
pub const SYNC_METHOD: &str = "recovery_init_sync_method";
/// The first major version that has this parameter.
const SYNC_METHOD_SINCE: u32 = 14;
/// Threads that call fsync. They mostly wait, and a journaling file system serves concurrent calls with one commit.
const SYNC_THREADS: usize = 32;
/// An estimate of the bytes that a disk writes in the time of one fsync.
const BYTES_PER_FSYNC: u64 = 32 << 10;
/// The level of the directories of the databases, in a data directory and in a tablespace.
const DATABASE_DEPTH: usize = 2;

/// Returns whether PostgreSQL can safely use syncfs for a data directory, which need not exist yet.
pub fn can_recover_with_syncfs(data_dir: &Path, major: u32) -> bool {
    let existing = data_dir.ancestors().find(|it| it.exists());
    major >= SYNC_METHOD_SINCE && existing.is_some_and(has_reliable_syncfs)
}

/// Before Linux 5.8, syncfs reports no write errors. Other file systems than ext4 and XFS, such as FUSE, may ignore it.
fn has_reliable_syncfs(directory: &Path) -> bool {
    let is_known = |it: nix::sys::statfs::Statfs| {
        // nix has no constant for XFS with musl.
        it.filesystem_type() == EXT4_SUPER_MAGIC || it.filesystem_type().0 == 0x5846_5342
    };
    KernelVersion::current().is_ok_and(|it| it >= KernelVersion::new(5, 8, 0))
        && statfs(directory).is_ok_and(is_known)
}

/// Returns the arguments that shorten a recovery that begins now. A configured method takes precedence. Blocks.
pub(crate) fn recovery_arguments(data_dir: &Path, major: u32, settings: &Settings) -> Vec<String> {
    match major >= SYNC_METHOD_SINCE
        && !settings.parameters.contains_key(SYNC_METHOD)
        && prefers_syncfs(data_dir)
    {
        true => vec!["-c".into(), format!("{SYNC_METHOD}=syncfs")],
        false => Vec::new(),
    }
}

/// Returns whether syncfs is safe, and faster even if it must write all that the host has not written yet.
fn prefers_syncfs(data_dir: &Path) -> bool {
    let roots = roots(data_dir);
    let has_more_files = |memory: Meminfo| {
        let count = (memory.dirty + memory.writeback) / BYTES_PER_FSYNC;
        roots
            .iter()
            .flat_map(WalkDir::new)
            .nth(count as usize)
            .is_some()
    };
    roots
        .iter()
        .all(|it| has_reliable_syncfs(it) && is_one_file_system(it))
        && Meminfo::current().is_ok_and(has_more_files)
}

fn is_one_file_system(root: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    let entries = WalkDir::new(root)
        .max_depth(DATABASE_DEPTH)
        .into_iter()
        .flatten();
    entries
        .filter(|it| it.file_type().is_dir())
        .all(|it| device(it.path()) == device(root))
}

fn roots(data_dir: &Path) -> Vec<PathBuf> {
    [linked_directories(data_dir), vec![data_dir.into()]].concat()
}

/// Flushes the data, the WAL, and the tablespaces in the faster way. Blocks.
pub(crate) fn data_directory(data_dir: &Path) -> Result<(), Error> {
    match prefers_syncfs(data_dir) {
        true => file_systems(data_dir),
        false => in_parallel(&files(data_dir)?, |path| {
            match File::open(path).and_then(|it| it.sync_all()) {
                // pg_rewind cannot have written another user's file, and some file systems cannot flush a directory.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::NotFound | ErrorKind::PermissionDenied
                    ) =>
                {
                    Ok(())
                }
                Err(error) if error.kind() == ErrorKind::InvalidInput && path.is_dir() => Ok(()),
                result => result.map_err(Error::file("flush", path)),
            }
        }),
    }
}

/// Flushes the file systems of the data, the WAL, and the tablespaces. Blocks.
pub(crate) fn file_systems(data_dir: &Path) -> Result<(), Error> {
    roots(data_dir).into_iter().try_for_each(|path| {
        File::open(&path)
            .and_then(|directory| Ok(rustix::fs::syncfs(directory)?))
            .map_err(Error::file("flush", path))
    })
}

/// Lists all regular files and directories.
fn files(data_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut paths = roots(data_dir);
    for entry in roots(data_dir)
        .iter()
        .flat_map(|it| WalkDir::new(it).min_depth(1))
    {
        let entry = entry
            .map_err(io::Error::from)
            .map_err(Error::file("read", data_dir))?;
        if entry.file_type().is_file() || entry.file_type().is_dir() {
            paths.push(entry.into_path());
        }
    }
    Ok(paths)
}

/// Calls `flush` for each path. At the limit of processes, the calling thread does the work.
pub(crate) fn in_parallel(
    paths: &[PathBuf],
    flush: impl Fn(&Path) -> Result<(), Error> + Sync,
) -> Result<(), Error> {
    let flush = &flush;
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for chunk in paths.chunks(paths.len().div_ceil(SYNC_THREADS).max(1)) {
            let work = move || chunk.iter().try_for_each(|it| flush(it));
            match std::thread::Builder::new().spawn_scoped(scope, work) {
                Ok(thread) => threads.push(thread),
                Err(_) => work()?,
            }
        }
        threads.into_iter().try_for_each(|it| {
            it.join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn linked_wal_and_tablespaces_are_flushed_too() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        let expected = ["data/base/5/1", "wal/1", "space/PG_15_1/5/1"].map(|it| root.join(it));
        for file in &expected {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        let data = root.join("data");
        std::fs::create_dir(data.join("pg_tblspc")).unwrap();
        for (target, link) in [("wal", "pg_wal"), ("space", "pg_tblspc/9")] {
            std::os::unix::fs::symlink(root.join(target), data.join(link)).unwrap();
        }
        let files = files(&data).unwrap();
        for path in expected.iter().flat_map(|it| it.ancestors().take(2)) {
            let fail = |it: &Path| match it == path {
                true => Err(Error::deadline("the flush")),
                false => Ok(()),
            };
            assert!(in_parallel(&files, fail).is_err(), "{path:?}");
        }
        data_directory(&data).unwrap();
    }
}
