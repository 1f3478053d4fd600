//! Replaces the data directory with the new one, and later deletes the old one.
//!
//! Each step is one rename, and the files show whether it has happened. So the exchange continues after a crash at any point.

use std::fs;
use std::path::Path;

use tokio::time::Instant;

use super::layout::{
    CONTROL, DISABLED_CONTROL, Layout, create_directory, entries, exists, local_entries, name,
    remove_tree, rename, require_absent, sync, version_of, wal_target,
};
use super::package::PACKAGE;
use super::stage::require_checkpoint;
use super::{UpgradeMarker, UpgradeStep, limited};
use crate::{Error, OperationLimit, Server, StopMode, StopRequest, files};

/// The subdirectory for the old WAL, if `pg_wal` is a link.
const OLD_WAL: &str = "before_upgrade";
/// Its name until all old WAL is in it.
const OLD_WAL_INCOMPLETE: &str = "before_upgrade.moving";

impl Server {
    /// Stops the old server, makes the new directory the data directory, and selects the new programs. Call it only after the commit.
    pub async fn exchange_upgrade(&self, id: &str, until: &OperationLimit) -> Result<(), Error> {
        let id = id.to_owned();
        let read = self.upgrade_files(
            "reading the marker of the upgrade",
            until,
            move |layout, _| UpgradeMarker::require(layout, &id),
        );
        let mut marker = read.await?;
        let to = marker.to;
        self.with_programs(&self.settings(), to, until.deadline)
            .await?;
        match (marker.step, &marker.converted) {
            (UpgradeStep::Staged, Some(converted)) => {
                let stop = self.stop(StopRequest {
                    mode: StopMode::Fast,
                    checkpoint: false,
                    timeout: Some(until.deadline.saturating_duration_since(Instant::now())),
                    events: None,
                });
                limited("the stop of the old server", until, stop).await?;
                if marker.source.is_none() {
                    let control = self.control_file(until.deadline).await?;
                    require_checkpoint(&marker, &control.data, converted.checkpoint)?;
                }
            }
            (UpgradeStep::Exchanging | UpgradeStep::Exchanged, _) => {}
            _ => return Err(marker.refuse("exchange the data directories")),
        }
        if marker.step != UpgradeStep::Exchanged {
            let rename = self.upgrade_files(
                "exchanging the data directories",
                until,
                move |layout, _| {
                    if marker.step == UpgradeStep::Staged {
                        begin(layout, &mut marker)?;
                    }
                    exchange(layout, &marker)?;
                    Ok(marker)
                },
            );
            let mut marker = rename.await?;
            // The marker must not announce the new data while this agent still uses the old programs.
            self.close_session(until.deadline).await;
            self.memory(|memory| {
                memory.major = Some(to);
                memory.fixed_timeline = None;
                memory.timeline_search = Default::default();
                memory.replayed = None;
                memory.working_settings = None;
            });
            self.select_programs(to, until.deadline).await?;
            self.upgrade_files(
                "exchanging the data directories",
                until,
                move |layout, _| marker.save(layout, UpgradeStep::Exchanged),
            )
            .await?;
        }
        Ok(())
    }

    /// Deletes the old version's directories and the marker. The tables stay, because the new directory has links to their files.
    pub async fn clean_up_upgrade(&self, until: &OperationLimit) -> Result<(), Error> {
        self.upgrade_files("deleting the old data directory", until, |layout, _| {
            let Some(marker) = UpgradeMarker::read(layout)? else {
                return Ok(());
            };
            if marker.step != UpgradeStep::Exchanged {
                return Err(marker.refuse("delete the old data directory"));
            }
            if !exists(&layout.data.join(CONTROL))? {
                return Err(Error::NotPossible(format!(
                    "{} is not deleted, because {} has no cluster",
                    layout.old.display(),
                    layout.data.display()
                )));
            }
            // After a return to the old version, a new copy of the data uses these names again.
            if version_of(&layout.data) == Some(marker.to) {
                marker
                    .old_tablespaces
                    .iter()
                    .try_for_each(|part| remove_tree(part))?;
            }
            marker.old_wal.iter().try_for_each(|wal| remove_tree(wal))?;
            remove_tree(&layout.old)?;
            remove_tree(&layout.marker)
        })
        .await
    }
}

/// Checks what may have changed since the staging, and records that the exchange can no longer be undone.
fn begin(layout: &Layout, marker: &mut UpgradeMarker) -> Result<(), Error> {
    if !exists(&layout.new.join(CONTROL))? {
        return Err(Error::NotPossible(format!(
            "{} was deleted; reinitialize this member",
            layout.new.display()
        )));
    }
    if marker.source.is_some() && exists(&layout.data.join(CONTROL))? {
        return Err(Error::NotPossible(format!(
            "{} has a control file again, so the old server may have changed the tables since pg_upgrade; reinitialize this member",
            layout.data.display()
        )));
    }
    if let Some(obstacle) = layout.obstacle()? {
        return Err(Error::NotPossible(obstacle));
    }
    require_absent(&layout.old)?;
    if let Some(wal) = wal_target(&layout.data)? {
        require_absent(&wal.join(OLD_WAL))?;
        require_absent(&wal.join(OLD_WAL_INCOMPLETE))?;
        marker.old_wal = Some(wal.join(OLD_WAL));
    }
    marker.save(layout, UpgradeStep::Exchanging)
}

fn exchange(layout: &Layout, marker: &UpgradeMarker) -> Result<(), Error> {
    if !exists(&layout.new)? {
        return match version_of(&layout.data) == Some(marker.to) {
            true => sync(&layout.parent),
            false => Err(Error::NotPossible(format!(
                "{} was deleted during the exchange; reinitialize this member",
                layout.new.display()
            ))),
        };
    }
    if !exists(&layout.old)? {
        let control = layout.data.join(CONTROL);
        if exists(&control)? {
            rename(&control, &layout.data.join(DISABLED_CONTROL))?;
        }
        rename(&layout.data, &layout.old)?;
    }
    files::remove(&layout.new.join(PACKAGE))?;
    // Moving them only now keeps the changes since the staging, and needs no space.
    for entry in local_entries(&layout.old)? {
        let target = layout.new.join(entry.file_name().unwrap_or_default());
        // An extension may have created it in the scratch server.
        remove_tree(&target)?;
        fs::rename(&entry, &target).map_err(Error::file("move", &entry))?;
    }
    if let Some(old_wal) = &marker.old_wal {
        exchange_wal(layout, old_wal)?;
    }
    sync(&layout.new)?;
    sync(&layout.old)?;
    rename(&layout.new, &layout.data)
}

/// Sets the old WAL aside within its directory, and moves the new WAL there.
fn exchange_wal(layout: &Layout, old_wal: &Path) -> Result<(), Error> {
    let wal = old_wal.parent().unwrap_or(old_wal);
    if !exists(old_wal)? {
        let incomplete = wal.join(OLD_WAL_INCOMPLETE);
        if !exists(&incomplete)? {
            create_directory(&incomplete, &layout.old)?;
        }
        for entry in entries(wal)?.iter().filter(|entry| is_wal(name(entry))) {
            fs::rename(entry, incomplete.join(name(entry))).map_err(Error::file("move", entry))?;
        }
        sync(&incomplete)?;
        rename(&incomplete, old_wal)?;
    }
    let link = layout.new.join("pg_wal");
    if link.is_symlink() {
        return Ok(());
    }
    if exists(&link)? {
        // The directories may be on different file systems. The subdirectories of the new WAL are empty.
        for entry in entries(&link)? {
            let target = wal.join(name(&entry));
            if !entry.is_dir() {
                fs::copy(&entry, &target).map_err(Error::file("write", &target))?;
                sync(&target)?;
            } else if !exists(&target)? {
                create_directory(&target, &layout.old)?;
            }
        }
        sync(wal)?;
        remove_tree(&link)?;
    }
    let old_link = layout.old.join("pg_wal");
    let target = fs::read_link(&old_link).map_err(Error::file("read the link", old_link))?;
    std::os::unix::fs::symlink(target, &link).map_err(Error::file("create", link))
}

/// Returns whether PostgreSQL has made this entry of a WAL directory. The directory may be a volume with other content.
fn is_wal(name: &str) -> bool {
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
