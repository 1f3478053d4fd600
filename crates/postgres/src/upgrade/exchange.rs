//! Replaces the data directory with the new one, and later deletes the old one.
//!
//! Each step is one rename, and the files show whether it has happened. So the exchange continues after a crash at any point.

use std::fs;
use std::path::Path;

use tokio::time::Instant;

use super::layout::{
    CONTROL, DISABLED_CONTROL, Layout, local_entries, require_absent, version_of, wal_target,
};
use super::marker::START_OVER;
use super::package::PACKAGE;
use super::stage::require_checkpoint;
use super::{UpgradeMarker, UpgradeStep, limited};
use crate::config::files;
use crate::data::directories::{
    create_directory, entries, exists, is_wal, name, remove_tree, rename, sync,
};
use crate::{Error, OperationLimit, Server, StopMode, StopRequest};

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
        let (to, step) = (marker.to, marker.step);
        let checkpoint = match (step, &marker.converted) {
            (UpgradeStep::Exchanged, _) => return Ok(()),
            (UpgradeStep::Staged | UpgradeStep::Exchanging, Some(converted)) => {
                converted.checkpoint
            }
            _ => return Err(marker.refuse("exchange the data directories")),
        };
        self.with_programs(&self.settings(), to, until.deadline)
            .await?;
        let stop = self.stop(StopRequest {
            mode: StopMode::Fast,
            checkpoint: false,
            timeout: Some(until.deadline.saturating_duration_since(Instant::now())),
            events: None,
        });
        limited("the stop of the old server", until, stop).await?;
        if step == UpgradeStep::Staged && marker.source.is_none() {
            let control = self.control_file(until.deadline).await?;
            require_checkpoint(&marker, &control.data, checkpoint)?;
        }
        let what = "exchanging the data directories";
        let rename = self.upgrade_files(what, until, move |layout, _| {
            if step == UpgradeStep::Staged {
                begin(layout, &mut marker)?;
            }
            exchange(layout, &marker).map(|()| marker)
        });
        let mut marker = rename.await?;
        // The marker must not announce the new data while this agent still uses the old programs.
        self.memory(|memory| {
            memory.major = Some(to);
            memory.fixed_timeline = None;
            memory.timeline_search = Default::default();
            memory.replayed = None;
            memory.working_settings = None;
        });
        self.select_programs(to, until.deadline).await?;
        self.upgrade_files(what, until, move |layout, _| {
            marker.save(layout, UpgradeStep::Exchanged)
        })
        .await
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
            "{} was deleted. {START_OVER}",
            layout.new.display()
        )));
    }
    if marker.source.is_some() && exists(&layout.data.join(CONTROL))? {
        return Err(Error::NotPossible(format!(
            "{} has a control file again, so the old server may have changed the tables since pg_upgrade. {START_OVER}",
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
                "{} was deleted during the exchange. {START_OVER}",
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

#[cfg(test)]
mod tests {
    use primacy_model::SystemIdentifier;

    use super::*;
    use crate::data::directories::SYNCS_LEFT;

    const OLD_SEGMENT: &str = "000000030000000000000007";
    const NEW_SEGMENT: &str = "000000010000000000000009";

    #[test]
    fn an_exchange_continues_after_a_crash_at_each_step() {
        for syncs in 0.. {
            let root = tempfile::tempdir().unwrap();
            let root = root.path();
            let write = |path: &str, text: &str| {
                fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
                fs::write(root.join(path), text).unwrap();
            };
            for file in [
                CONTROL,
                "base/1",
                "pg_tblspc/.keep",
                "log/a",
                "primacy.diverged",
            ] {
                write(&format!("volume/data/{file}"), "old");
            }
            for file in [
                OLD_SEGMENT,
                "00000003.history",
                "archive_status/a.done",
                "notes",
            ] {
                write(&format!("wal/{file}"), "old");
            }
            std::os::unix::fs::symlink("../../wal", root.join("volume/data/pg_wal")).unwrap();
            std::os::unix::fs::symlink("volume/data/", root.join("link")).unwrap();
            let layout = Layout::of(&root.join("link/")).unwrap();
            let identifier = SystemIdentifier::parse("7000000000").unwrap();
            let mut marker = UpgradeMarker::begin(&layout, "a", (15, 17), identifier).unwrap();
            for file in [
                CONTROL,
                "PG_VERSION",
                &format!("pg_wal/{NEW_SEGMENT}"),
                PACKAGE,
            ] {
                write(&format!("volume/data.new/{file}"), "17");
            }
            fs::create_dir(layout.new.join("pg_wal/archive_status")).unwrap();
            begin(&layout, &mut marker).unwrap();

            SYNCS_LEFT.set(syncs);
            let is_complete = exchange(&layout, &marker).is_ok();
            SYNCS_LEFT.set(usize::MAX);
            let layout = Layout::of(&root.join("link/")).unwrap();
            exchange(&layout, &UpgradeMarker::require(&layout, "a").unwrap()).unwrap();

            let names = |path: &str| {
                let entries = entries(&root.join(path)).unwrap();
                itertools::join(
                    itertools::sorted(entries.iter().map(|entry| name(entry))),
                    " ",
                )
            };
            assert_eq!(names("volume"), "data data.old data.upgrade");
            assert_eq!(names("link"), "PG_VERSION global log pg_wal");
            assert_eq!(
                names("link/pg_wal"),
                format!("{NEW_SEGMENT} archive_status {OLD_WAL} notes")
            );
            assert_eq!(names("wal/archive_status"), "");
            assert_eq!(
                names("wal/before_upgrade"),
                format!("00000003.history {OLD_SEGMENT} archive_status")
            );
            assert_eq!(names("volume/data.old/global"), "pg_control.old");
            if is_complete {
                assert!(syncs > 8, "only {syncs} steps were interrupted");
                break;
            }
        }
    }
}
