//! The files in `archive_status`, which show whether a WAL file waits for the archive.

use std::io;
use std::path::{Path, PathBuf};

use crate::Error;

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
    std::fs::rename(status(wal, file, "ready"), status(wal, file, "done"))
}
