//! The file beside the data directory that marks an unfinished copy, and lists the other directories that the copy fills.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::Error;
use crate::config::files;

const CONTROL: &str = "global/pg_control";

/// `/var/lib/postgresql/15/main.copy`
pub(crate) fn record_file(data_dir: &Path) -> PathBuf {
    let mut name = data_dir.as_os_str().to_owned();
    name.push(".copy");
    PathBuf::from(name)
}

/// Whether the agent has begun to delete or to copy a data directory, and has not finished.
///
/// A control file does not prove the end of a copy: pg_basebackup syncs only after it has written that file, so a power cut may have emptied
/// any other. But the marker can also remain beside intact data, as after a method with `keep_data` has failed. Data on which a server has
/// run may have commits of its own, and never counts as incomplete while it has a control file.
pub(crate) fn is_incomplete(data_dir: &Path) -> bool {
    let lacks = |name| matches!(data_dir.join(name).try_exists(), Ok(false));
    let is_unused_backup = || data_dir.join("backup_label").exists() && lacks("postmaster.opts");
    let has_empty_control = || {
        data_dir
            .join(CONTROL)
            .metadata()
            .is_ok_and(|it| it.len() == 0)
    };
    record_file(data_dir).exists() && (lacks(CONTROL) || has_empty_control() || is_unused_backup())
}

/// Writes a JSON list of paths, durably.
pub(crate) fn record(data_dir: &Path, places: &[PathBuf]) -> Result<(), Error> {
    let file = record_file(data_dir);
    let json = serde_json::to_vec(places).unwrap_or_default();
    files::write_if_changed(&file, json, 0o600).map(drop)
}

/// Returns the directories that an interrupted copy has filled.
///
/// Errors: [`Error::BadFile`] if the record cannot be read.
pub(crate) fn recorded(data_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let path = record_file(data_dir);
    match std::fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json).map_err(|error| Error::BadFile {
            path,
            problem: format!("{error}; it lists directories of an interrupted copy: empty them, and delete this file"),
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(Error::file("read", path)(error)),
    }
}

/// Removes the marker after the copy has ended, or the listed directories have been emptied.
pub(crate) fn forget(data_dir: &Path) -> Result<(), Error> {
    files::remove_durably(&record_file(data_dir))
}
