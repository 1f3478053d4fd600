//! The files in `archive_status`, which show whether a WAL file waits for the archive.
//!
//! A file without a status is *parked*: the archiver ignores it, and a primary does not remove it. A checkpoint that would remove it marks
//! it as ready instead.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use crate::Error;
use crate::config::files;

pub(super) fn status(wal: &Path, file: &str, status: &str) -> PathBuf {
    wal.join("archive_status").join(format!("{file}.{status}"))
}

/// The files that wait for the archive: timeline histories first, as PostgreSQL archives them.
pub(super) fn waiting(wal: &Path) -> Result<Vec<String>, Error> {
    let directory = wal.join("archive_status");
    let entries = match std::fs::read_dir(&directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(source) => return Err(Error::file("read", directory)(source)),
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(Error::file("read", &directory))?;
        let name = entry.file_name();
        let file = name.to_str().and_then(|name| name.strip_suffix(".ready"));
        files.extend(file.map(str::to_owned));
    }
    files.sort_by_key(|file| (!file.ends_with(".history"), file.clone()));
    Ok(files)
}

pub(super) fn mark_done(wal: &Path, file: &str) -> io::Result<()> {
    let done = status(wal, file, "done");
    match std::fs::rename(status(wal, file, "ready"), &done) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => File::create(done).map(drop),
        renamed => renamed,
    }
}

/// Returns whether the file is ready or parked.
pub(super) fn is_pending(wal: &Path, file: &str) -> bool {
    // In this order, a file that is archived and removed meanwhile does not count.
    let is_unarchived = status(wal, file, "ready").exists() || !status(wal, file, "done").exists();
    is_unarchived && wal.join(file).exists()
}

/// Hands a parked file to PostgreSQL's archiver.
pub(super) fn queue(wal: &Path, file: &str) -> Result<(), Error> {
    let ready = status(wal, file, "ready");
    if !ready.exists() && is_pending(wal, file) {
        File::create(&ready).map_err(Error::file("create", ready))?;
    }
    Ok(())
}

/// Takes a file away from PostgreSQL's archiver.
pub(super) fn park(wal: &Path, file: &str) -> Result<(), Error> {
    files::remove(&status(wal, file, "ready"))
}

/// Marks a ready or parked file as archived.
pub(super) fn settle(wal: &Path, file: &str) -> Result<(), Error> {
    match is_pending(wal, file) {
        true => mark_done(wal, file).map_err(Error::file("mark", file)),
        false => Ok(()),
    }
}
