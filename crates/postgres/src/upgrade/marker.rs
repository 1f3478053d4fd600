//! The file `DATA.upgrade`, which records how far this member has come and which directories the upgrade owns.
//!
//! `DATA.new` and `DATA.old` belong to the upgrade whenever the marker exists: it is written only if they do not.

use std::io::ErrorKind;
use std::path::PathBuf;

use primacy_model::{SystemIdentifier, UpgradeConversion, UpgradeStep};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::Instant;

use super::layout::{Layout, require_absent};
use super::prepare::Source;
use crate::config::files;
use crate::{Error, Server};

const FORMAT: u64 = 1;

/// The remedy for a member that cannot complete a committed upgrade.
pub(super) const START_OVER: &str = "If the upgrade is committed and another member runs the new version: stop this agent, delete the \
    .new directory, the .upgrade file, and the new_tablespaces that this file lists, then start the agent and reinitialize this member";

/// The content of the marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeMarker {
    format: u64,
    pub id: String,
    pub from: u32,
    pub to: u32,
    pub step: UpgradeStep,
    pub old_identifier: SystemIdentifier,
    /// Set from [`UpgradeStep::Staged`] on.
    pub converted: Option<UpgradeConversion>,
    /// Set on the member that runs pg_upgrade.
    pub(super) source: Option<Source>,
    /// The directories of the new version in the tablespaces. An undo deletes them.
    pub(super) new_tablespaces: Vec<PathBuf>,
    /// The directories of the old version in the tablespaces. The clean-up deletes them.
    pub(super) old_tablespaces: Vec<PathBuf>,
    /// The subdirectory that receives the old WAL if `pg_wal` is a link. The clean-up deletes it.
    pub(super) old_wal: Option<PathBuf>,
}

impl UpgradeMarker {
    /// Returns the marker of this upgrade, and writes it if it is missing.
    pub(super) fn begin(
        layout: &Layout,
        id: &str,
        (from, to): (u32, u32),
        old_identifier: SystemIdentifier,
    ) -> Result<Self, Error> {
        if Self::read(layout)?.is_some() {
            return Self::require(layout, id);
        }
        require_absent(&layout.marker)?;
        require_absent(&layout.new)?;
        require_absent(&layout.old)?;
        let mut marker = UpgradeMarker {
            format: FORMAT,
            id: id.to_owned(),
            from,
            to,
            step: UpgradeStep::Preparing,
            old_identifier,
            converted: None,
            source: None,
            new_tablespaces: Vec::new(),
            old_tablespaces: Vec::new(),
            old_wal: None,
        };
        marker.save(layout, UpgradeStep::Preparing)?;
        Ok(marker)
    }

    /// Ignores an entry that no agent wrote: an operator may have used the name, and that must not keep the member from running.
    pub(super) fn read(layout: &Layout) -> Result<Option<Self>, Error> {
        use ErrorKind::{IsADirectory, NotADirectory, NotFound, PermissionDenied};
        let path = &layout.marker;
        let json = match std::fs::File::open(path).map(std::io::BufReader::new) {
            Ok(file) => serde_json::from_reader::<_, Value>(file),
            Err(error) => Err(serde_json::Error::io(error)),
        };
        let json = match json.map_err(|error| (error.io_error_kind(), error)) {
            Ok(json) => json,
            Err((None | Some(NotFound | IsADirectory | NotADirectory | PermissionDenied), _)) => {
                return Ok(None);
            }
            Err((_, error)) => return Err(Error::file("read", path)(error.into())),
        };
        let problem = match json["format"].as_u64() {
            None => return Ok(None),
            Some(FORMAT) => match serde_json::from_value(json) {
                Ok(marker) => return Ok(Some(marker)),
                Err(error) => error.to_string(),
            },
            Some(format) => format!("format {format} is unknown"),
        };
        Err(Error::BadFile {
            path: path.clone(),
            problem: format!("{problem}; run the release of Primacy that began the upgrade"),
        })
    }

    /// Returns the marker, and fails if it is missing or belongs to another upgrade.
    pub(super) fn require(layout: &Layout, id: &str) -> Result<Self, Error> {
        let problem = match Self::read(layout)? {
            Some(marker) if marker.id == id => return Ok(marker),
            Some(marker) => format!("it belongs to upgrade {}, not to {id}", marker.id),
            None => format!("it is missing, so this member has no part in upgrade {id}"),
        };
        let path = layout.marker.clone();
        Err(Error::BadFile { path, problem })
    }

    /// Records a step durably.
    pub(super) fn save(&mut self, layout: &Layout, step: UpgradeStep) -> Result<(), Error> {
        self.step = step;
        let json = serde_json::to_vec_pretty(self)
            .map_err(|error| Error::file("write", &layout.marker)(error.into()))?;
        files::write_if_changed(&layout.marker, json, 0o600).map(drop)
    }

    /// Records the tablespace directories of both versions before the new ones are created.
    pub(super) fn claim_tablespaces(
        &mut self,
        layout: &Layout,
        old_part: &str,
        new_part: &str,
    ) -> Result<(), Error> {
        if let Some(obstacle) = layout.obstacle()? {
            return Err(Error::NotPossible(obstacle));
        }
        let new = layout.tablespace_parts(new_part)?;
        new.iter().try_for_each(|part| require_absent(part))?;
        self.new_tablespaces = new;
        self.old_tablespaces = layout.tablespace_parts(old_part)?;
        self.save(layout, UpgradeStep::Building)
    }

    /// Returns the error for an action that the current step does not allow.
    pub(super) fn refuse(&self, action: &str) -> Error {
        let state = match self.step {
            UpgradeStep::Preparing => "is not prepared",
            UpgradeStep::Prepared => "has not built the new data directory",
            UpgradeStep::Building => "has an incomplete new data directory",
            UpgradeStep::Staged => "has not exchanged the data directories",
            UpgradeStep::Exchanging => "has begun to exchange the data directories",
            UpgradeStep::Exchanged => "has exchanged the data directories",
            UpgradeStep::Undoing => "has begun to undo the upgrade",
        };
        Error::NotPossible(format!("cannot {action}: this member {state}"))
    }
}

impl Server {
    /// Reads the marker. Also works while the data directory is missing.
    pub async fn upgrade_marker(&self, deadline: Instant) -> Result<Option<UpgradeMarker>, Error> {
        self.in_data_dir("reading the marker of an upgrade", deadline, |data_dir| {
            UpgradeMarker::read(&Layout::of(data_dir)?)
        })
        .await
    }
}
