//! Moves WAL between directories that may be on different disks.
//!
//! A file gets its name only when it is complete. So after a kill, each name in either directory has the whole content, and the move can
//! continue in either direction.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use crate::Error;
use crate::config::files;
use crate::data::directories::{create_directory, entries, exists, is_wal, name, rename, sync};

const INCOMPLETE: &str = "primacy.incomplete";

/// Moves what PostgreSQL has made. A separate WAL directory may have other content, which stays.
pub(super) fn move_files(from: &Path, to: &Path) -> Result<(), Error> {
    move_selected(from, to, is_wal)
}

/// Returns the bytes that [`move_files`] would move. The server may run, and remove files meanwhile.
pub(super) fn size(directory: &Path) -> Result<u64, Error> {
    let entries = entries(directory)?;
    let selected = entries.iter().filter(|it| is_wal(name(it)));
    let files = selected.flat_map(walkdir::WalkDir::new).flatten();
    Ok(files
        .filter_map(|it| it.metadata().ok())
        .map(|it| it.len())
        .sum())
}

fn move_selected(from: &Path, to: &Path, is_selected: fn(&str) -> bool) -> Result<(), Error> {
    files::remove(&from.join(INCOMPLETE))?;
    files::remove(&to.join(INCOMPLETE))?;
    for entry in entries(from)?.iter().filter(|it| is_selected(name(it))) {
        let target = to.join(entry.file_name().unwrap_or_default());
        if entry.is_dir() {
            if !exists(&target)? {
                create_directory(&target, to)?;
            }
            sync(to)?;
            move_selected(entry, &target, |_| true)?;
            fs::remove_dir(entry).map_err(Error::file("remove", entry))?;
        } else {
            move_file(entry, &target)?;
        }
    }
    sync(to)?;
    sync(from)
}

fn move_file(from: &Path, to: &Path) -> Result<(), Error> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == ErrorKind::CrossesDevices => {}
        result => return result.map_err(Error::file("move", from)),
    }
    let incomplete = to.with_file_name(INCOMPLETE);
    fs::copy(from, &incomplete).map_err(Error::file("write", to))?;
    sync(&incomplete)?;
    rename(&incomplete, to)?;
    files::remove(from)
}
