//! The record of a `restore --replace` whose replay has ended. Together with the directories, it shows the next step.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use primacy_client::global_config;
use primacy_model::{Cluster, Timeline};
use serde::{Deserialize, Serialize};

use super::wanted::Wanted;
use crate::Failure;
use crate::error::refuse;

/// Format 1 has the same fields. Its release renames whole directories, so it must not continue after single entries have moved.
pub(super) const FORMAT: u32 = 2;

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
    /// The value of `backup.restored_at` that this restore has set. Releases before 0.7.0 neither write nor read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) restored_at: Option<i64>,
}

impl Marker {
    /// Returns whether another member has begun to restore the cluster since this restore was interrupted.
    pub(super) fn is_superseded(&self, cluster: &Cluster) -> bool {
        let last = global_config(cluster).backup.restored_at;
        last != 0 && self.restored_at.is_some_and(|it| it != last)
    }

    pub(super) fn read(path: &Path) -> Result<Option<Self>, Failure> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            result => result.map_err(Failure::file("read", path))?,
        };
        match Self::parse(&bytes) {
            None => refuse!(
                "{} is damaged, or from a later release. Continue the restore with that release",
                path.display()
            ),
            marker => Ok(marker),
        }
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let marker: Marker = serde_json::from_slice(bytes).ok()?;
        (1..=FORMAT).contains(&marker.format).then_some(Marker {
            format: FORMAT,
            ..marker
        })
    }

    pub(super) fn write(&self, path: &Path) -> Result<(), Failure> {
        let text = serde_json::json!(self).to_string();
        primacy_postgres::replace_file(path, text.as_bytes(), 0o600)
            .map_err(Failure::file("write", path))
    }
}
