//! Durable operations on data directories, for a major upgrade and a restore. An I/O error never counts as an absent file.

use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::Error;
use crate::config::files;

/// The kernel's limit for a chain of symbolic links.
pub(super) const MAX_LINKS: usize = 40;

/// The top-level entries of a data directory that make up the cluster. Each version has its own.
pub(crate) const CLUSTER_ENTRIES: [&str; 18] = [
    "PG_VERSION",
    "base",
    "global",
    "pg_commit_ts",
    "pg_dynshmem",
    "pg_logical",
    "pg_multixact",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_tblspc",
    "pg_twophase",
    "pg_wal",
    "pg_xact",
];

/// Returns the canonical path of a data directory, also if that is missing, or is the missing target of a link.
pub(crate) fn resolve(data_dir: &Path) -> Result<PathBuf, Error> {
    let absolute = std::path::absolute(data_dir).map_err(Error::file("resolve", data_dir))?;
    // `components` drops a trailing slash, which would hide a link.
    let mut data: PathBuf = absolute.components().collect();
    for _ in 0..MAX_LINKS {
        let Ok(target) = fs::read_link(&data) else {
            break;
        };
        data = data.with_file_name("").join(target).components().collect();
    }
    let parent = data.parent().unwrap_or(Path::new("/"));
    let parent = parent.canonicalize().unwrap_or_else(|_| parent.into());
    Ok(parent.join(data.file_name().unwrap_or_default()))
}

pub(crate) fn entries(directory: &Path) -> Result<Vec<PathBuf>, Error> {
    fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(Error::file("read", directory))
}

/// Returns the last component, or an empty text if it is not UTF-8.
pub(crate) fn name(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str());
    name.unwrap_or_default()
}

/// Returns whether the entry exists, even as a broken link. An I/O error is not taken for absence.
pub(crate) fn exists(path: &Path) -> Result<bool, Error> {
    match path.symlink_metadata() {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::file("read", path)(error)),
    }
}

/// Creates a directory with the group access of `data_dir`. Fails if it exists.
pub(crate) fn create_directory(path: &Path, data_dir: &Path) -> Result<(), Error> {
    let mode = match files::data_file_mode(data_dir) {
        0o640 => 0o750,
        _ => 0o700,
    };
    let created = DirBuilder::new().mode(mode).create(path);
    // The umask may have removed the group's permissions.
    let permissions = std::os::unix::fs::PermissionsExt::from_mode(mode);
    created
        .and_then(|()| fs::set_permissions(path, permissions))
        .map_err(Error::file("create", path))
}

#[cfg(test)]
thread_local! {
    /// The number of calls of [`sync`] that succeed. The next one fails, which leaves the files as a crash there would.
    pub(crate) static SYNCS_LEFT: std::cell::Cell<usize> = const { std::cell::Cell::new(usize::MAX) };
}

pub(crate) fn sync(path: &Path) -> Result<(), Error> {
    #[cfg(test)]
    if SYNCS_LEFT.replace(SYNCS_LEFT.get().saturating_sub(1)) == 0 {
        return Err(Error::deadline("the test's crash"));
    }
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(Error::file("flush", path))
}

pub(crate) fn sync_parent(path: &Path) -> Result<(), Error> {
    path.parent().map_or(Ok(()), sync)
}

/// Renames durably. Never replaces a directory that has content.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to).map_err(Error::file("rename", from))?;
    sync_parent(to)?;
    match from.parent() == to.parent() {
        true => Ok(()),
        false => sync_parent(from),
    }
}

/// Durably removes a file or a directory that may be missing. Follows no link, and refuses a directory with a mount point in it.
pub(crate) fn remove_tree(path: &Path) -> Result<(), Error> {
    if !exists(path)? {
        return Ok(());
    }
    if let Some(mount) = mount_within(path)? {
        return Err(Error::NotPossible(format!(
            "{} is not deleted, because {} is a mount point; unmount it",
            path.display(),
            mount.display()
        )));
    }
    match path.is_dir() {
        true => fs::remove_dir_all(path).map_err(Error::file("remove", path))?,
        false => files::remove(path)?,
    }
    sync_parent(path)
}

/// Returns a mount point at or below a canonical path.
pub(crate) fn mount_within(path: &Path) -> Result<Option<PathBuf>, Error> {
    Ok(mount_points()?.into_iter().find(|it| it.starts_with(path)))
}

pub(super) const MOUNTS: &str = "/proc/self/mountinfo";

/// Lists the mount points. Device numbers would not reveal a bind mount.
pub(crate) fn mount_points() -> Result<Vec<PathBuf>, Error> {
    let table = crate::read_lossy(MOUNTS).map_err(Error::file("read", MOUNTS))?;
    let points = table.lines().filter_map(|line| line.split(' ').nth(4));
    Ok(points.map(unescape).collect())
}

/// Decodes a path in a table of mounts.
pub(super) fn unescape(point: &str) -> PathBuf {
    let point = point.replace("\\040", " ").replace("\\011", "\t");
    PathBuf::from(point.replace("\\012", "\n").replace("\\134", "\\"))
}

/// Returns whether PostgreSQL has made this entry of a WAL directory. The directory may be a volume with other content.
pub(crate) fn is_wal(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    let is_hexadecimal = stem.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hexadecimal && (stem.len() == 24 || stem.len() == 8 && name.ends_with(".history"))
        || [
            "archive_status",
            "summaries",
            "xlogtemp",
            "RECOVERYXLOG",
            "RECOVERYHISTORY",
        ]
        .contains(&stem)
}
