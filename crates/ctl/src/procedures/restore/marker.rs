//! The record of a `restore --replace` whose replay has ended. Together with the directories, it shows the next step.

use std::fs;
use std::path::{Path, PathBuf};

use primacy_model::Timeline;
use primacy_postgres::backup::RestoredCopy;
use serde::{Deserialize, Serialize};

use super::plan::{Data, Directories};
use super::preparation::Wanted;
use crate::Failure;
use crate::error::refuse;
use crate::host::Account;

pub(super) const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Marker {
    pub(super) format: u32,
    pub(super) wanted: Wanted,
    /// The operator had paused the cluster, and so resumes it.
    pub(super) was_paused: bool,
    /// The cluster's last timeline before the restore.
    pub(super) discarded: Timeline,
    pub(super) way_back: Option<Wanted>,
    /// The promotion may have been requested.
    pub(super) is_final: bool,
}

/// The data directory, and the paths beside it.
pub(super) struct Places {
    pub(super) data: PathBuf,
    pub(super) before: PathBuf,
    pub(super) copy: RestoredCopy,
    marker: PathBuf,
}

impl Places {
    pub(super) fn of(data: &Path) -> Self {
        let [before, directory, marker] =
            ["before", "restore", "restoring"].map(|it| data.with_added_extension(it));
        Places {
            data: data.into(),
            before,
            copy: RestoredCopy { directory },
            marker,
        }
    }

    pub(super) fn observe(&self) -> Directories {
        let has = |name| self.data.join(name).exists();
        Directories {
            has_copy: self.copy.data().exists(),
            has_before: self.before.exists(),
            data: if has("recovery.signal") && !has("standby.signal") {
                Data::AtTarget
            } else if Account::is_unused(&self.data) {
                Data::Unused
            } else {
                Data::Other
            },
        }
    }

    pub(super) fn read(&self) -> Result<Option<Marker>, Failure> {
        if !self.marker.exists() {
            return Ok(None);
        }
        match serde_json::from_slice(
            &fs::read(&self.marker).map_err(Failure::file("read", &self.marker))?,
        ) {
            Ok(marker @ Marker { format: FORMAT, .. }) => Ok(Some(marker)),
            _ => refuse!(
                "{} is damaged, or from a later release. Continue the restore with that release",
                self.marker.display()
            ),
        }
    }

    pub(super) fn write(&self, marker: &Marker) -> Result<(), Failure> {
        let text = serde_json::json!(marker).to_string();
        primacy_postgres::replace_file(&self.marker, text.as_bytes(), 0o600)
            .map_err(Failure::file("write", &self.marker))
    }

    pub(super) fn forget(&self) -> Result<(), Failure> {
        fs::remove_file(&self.marker).map_err(Failure::file("delete", &self.marker))
    }
}
