//! The file beside the data directory that marks an unfinished copy, and lists the other directories that the copy fills.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::Error;
use crate::config::files;
use crate::data::backup_label;

const CONTROL: &str = "global/pg_control";
/// The label of the base backups that the agent takes.
pub(crate) const LABEL: &str = "primacy clone";

#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum Marker {
    /// Format 1: any copy may be the unfinished one, because the agent does not choose the label of a custom method.
    Places(Vec<PathBuf>),
    /// Format 2: a base backup with another label is not the unfinished one.
    Labelled { label: String, places: Vec<PathBuf> },
}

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
/// run may have commits of its own, and never counts as incomplete while it has a control file. Neither does an operator's own copy.
pub(crate) fn is_incomplete(data_dir: &Path) -> bool {
    let lacks = |name| matches!(data_dir.join(name).try_exists(), Ok(false));
    let is_operators = || match (read(data_dir), backup_label::of_unused_backup(data_dir)) {
        (Ok(Marker::Labelled { label, .. }), Some(present)) => present != label,
        _ => false,
    };
    let is_unused_backup =
        || data_dir.join("backup_label").exists() && lacks("postmaster.opts") && !is_operators();
    let has_empty_control = || {
        data_dir
            .join(CONTROL)
            .metadata()
            .is_ok_and(|it| it.len() == 0)
    };
    record_file(data_dir).exists() && (lacks(CONTROL) || has_empty_control() || is_unused_backup())
}

/// Writes the marker, durably. `label` is that of the base backup that follows, if it is known.
pub(crate) fn record(
    data_dir: &Path,
    places: &[PathBuf],
    label: Option<&str>,
) -> Result<(), Error> {
    let (file, places) = (record_file(data_dir), places.to_vec());
    let marker = match label.map(str::to_owned) {
        Some(label) => Marker::Labelled { label, places },
        None => Marker::Places(places),
    };
    let json = serde_json::to_vec(&marker).unwrap_or_default();
    files::write_if_changed(&file, json, 0o600).map(drop)
}

/// Returns the directories that an interrupted copy has filled.
///
/// Errors: [`Error::BadFile`] if the record cannot be read.
pub(crate) fn recorded(data_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let (Marker::Places(places) | Marker::Labelled { places, .. }) = read(data_dir)?;
    Ok(places)
}

fn read(data_dir: &Path) -> Result<Marker, Error> {
    let path = record_file(data_dir);
    match std::fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json).map_err(|error| Error::BadFile {
            path,
            problem: format!("{error}; it lists directories of an interrupted copy: empty them, and delete this file"),
        }),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Marker::Places(Vec::new())),
        Err(error) => Err(Error::file("read", path)(error)),
    }
}

/// Removes the marker after the copy has ended, or the listed directories have been emptied.
pub(crate) fn forget(data_dir: &Path) -> Result<(), Error> {
    files::remove_durably(&record_file(data_dir))
}

#[cfg(test)]
mod tests {
    use primacy_model::DataDirectory;

    use super::*;
    use crate::data::unfinished::Unfinished;
    use crate::health::observe::data_directory;

    #[test]
    fn a_marker_condemns_only_a_copy_that_may_be_its_own() {
        let by_hand = "LABEL: pg_basebackup base backup\n";
        // As release 0.6.0 writes it.
        let first_format = Some(r#"["/wal"]"#);
        let labelled = Some(r#"{"label":"primacy clone","places":["/wal"]}"#);
        for (copy, is_rewinding, label, is_valid) in [
            (labelled, false, "LABEL: primacy clone\n", false),
            (labelled, false, "", false),
            (labelled, false, by_hand, true),
            (first_format, false, by_hand, false),
            (None, true, "BACKUP METHOD: pg_rewind\n", false),
            (None, true, by_hand, true),
            (first_format, true, by_hand, false),
        ] {
            let root = tempfile::tempdir().unwrap();
            let data_dir = root.path().join("data");
            std::fs::create_dir_all(data_dir.join("global")).unwrap();
            std::fs::write(data_dir.join(CONTROL), "x").unwrap();
            std::fs::write(data_dir.join("backup_label"), label).unwrap();
            if let Some(json) = copy {
                std::fs::write(record_file(&data_dir), json).unwrap();
                assert_eq!(recorded(&data_dir).unwrap(), [Path::new("/wal")]);
            }
            if is_rewinding {
                std::fs::write(Unfinished::Rewind.marker(&data_dir), "").unwrap();
            }
            let found = data_directory(&data_dir);
            assert_eq!(
                found == DataDirectory::Valid,
                is_valid,
                "{copy:?} {label}: {found:?}"
            );
        }
    }
}
