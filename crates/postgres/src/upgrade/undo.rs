//! Returns a member to the old version, from any point before the exchange.

use std::path::PathBuf;

use super::layout::{CONTROL, DISABLED_CONTROL, Layout, version_of};
use super::package::PACKAGE;
use super::reports::keep_reports;
use super::scratch::end_processes;
use super::{UpgradeMarker, UpgradeStep};
use crate::config::files;
use crate::data::directories::{exists, remove_tree, rename};
use crate::process::postmaster;
use crate::{Error, OperationLimit, Server};

impl Server {
    /// Ends pg_upgrade and its servers, lets the old version start again, and deletes the new directories and the marker. The member's own
    /// server keeps running. `logs` receives the reports of a pg_upgrade that failed.
    pub async fn undo_upgrade(
        &self,
        logs: Option<PathBuf>,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let read = self.upgrade_files("reading the marker of the upgrade", until, |layout, _| {
            Ok((layout.new.clone(), UpgradeMarker::read(layout)?))
        });
        let (new, Some(mut marker)) = read.await? else {
            return Ok(());
        };
        if matches!(
            marker.step,
            UpgradeStep::Exchanging | UpgradeStep::Exchanged
        ) {
            return Err(marker.refuse("undo the upgrade"));
        }
        end_processes(&new).await?;
        self.upgrade_files("undoing the upgrade", until, move |layout, _| {
            postmaster::kill_leftovers(&layout.new);
            // At no time may both versions be able to start.
            remove_tree(&layout.new.join(CONTROL))?;
            files::remove(&layout.new.join(PACKAGE))?;
            // A full disk must not prevent the undo. Without its control file, the new directory is never exchanged.
            if let Err(error) = marker.save(layout, UpgradeStep::Undoing) {
                tracing::warn!("{}", primacy_model::chain(&error));
            }
            let (control, disabled) = (
                layout.data.join(CONTROL),
                layout.data.join(DISABLED_CONTROL),
            );
            if marker.source.is_some() && !exists(&control)? && exists(&disabled)? {
                rename(&disabled, &control)?;
            }
            if let Some(logs) = &logs
                && let Err(error) = keep_reports(&layout.new, logs)
            {
                tracing::warn!(
                    "cannot keep the logs of pg_upgrade in {}: {error}",
                    logs.display()
                );
            }
            remove_new_directories(layout, &marker)?;
            remove_tree(&layout.marker)
        })
        .await
    }
}

/// Deletes what a conversion or a staging has created.
pub(super) fn remove_new_directories(layout: &Layout, marker: &UpgradeMarker) -> Result<(), Error> {
    // If the member was reinitialized with the new version, its data has these names.
    if version_of(&layout.data) != Some(marker.to) {
        marker
            .new_tablespaces
            .iter()
            .try_for_each(|part| remove_tree(part))?;
    }
    remove_tree(&layout.new)
}
