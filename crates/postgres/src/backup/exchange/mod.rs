//! Exchanges the content of the data directory with that of a restored copy, and back.
//!
//! The data directory and a separate WAL directory may be mount points, so they stay, and their entries move. No step deletes a file before
//! its duplicate is durable. A kill can come between any two steps:
//!
//! - A directory has the suffix `.moving` while some of its entries are in the data directory. That shows whose entries those are.
//! - `global` leaves the data directory first and arrives last, so PostgreSQL cannot start on a part of a cluster.
//! - [`GUARD`] keeps the data directory from looking empty, so an agent never fills or wipes it, even outside a pause.

mod carry;
#[cfg(test)]
mod tests;
mod wal;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use super::RestoredCopy;
use crate::Error;
use crate::config::files;
use crate::data::directories::{
    CLUSTER_ENTRIES, create_directory, entries, exists, mount_points, name, rename, resolve, sync,
    sync_parent,
};
use crate::data::wipe::restrict_mode;

const GLOBAL: &str = "global";
const WAL: &str = "pg_wal";
/// An empty file, which needs no block of a full disk.
const GUARD: &str = "primacy.exchanging";
/// The directory for the other places, if they are inside the data directory.
const HOLDER: &str = "primacy.restore";
/// pg_basebackup, pg_rewind, and pgBackRest copy nothing with this prefix. pg_rewind ignores it at the top level, hence [`HOLDER`].
const NEVER_COPIED: &str = "pgsql_tmp";

/// The data directory, and the paths that a restore uses with it. They are beside it if entries can be renamed to there, and else inside it.
pub struct Places {
    pub data: PathBuf,
    /// The former data, with its WAL.
    pub before: PathBuf,
    pub copy: RestoredCopy,
    pub marker: PathBuf,
    pub is_inside: bool,
}

/// What the directories contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Directories {
    pub copy: Presence,
    pub before: Presence,
    pub data: Data,
}

/// How much of the copy, or of the former data, is in its own directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    Absent,
    /// The rest is in the data directory.
    Partial,
    Whole,
}

/// The content of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// Nothing, or only what an unfinished move has put or left there.
    Vacant,
    /// A restore that pauses at its target. Outside a pause, an agent may make it a standby.
    AtTarget,
    Other,
}

impl Places {
    pub fn of(data_dir: &Path) -> Result<Self, Error> {
        let data = resolve(data_dir)?;
        // A restore stays where it began, even if the permissions have changed.
        for is_inside in [false, true] {
            let places = Self::at(&data, is_inside);
            if exists(&places.marker)? {
                return Ok(places);
            }
        }
        let parent = data.parent().unwrap_or(&data);
        let is_inside = mount_points()?.contains(&data)
            || is_on_other_device(&data, parent)
            || access(parent, Access::WRITE_OK).is_err();
        Ok(Self::at(&data, is_inside))
    }

    fn at(data: &Path, is_inside: bool) -> Self {
        let stem = match is_inside {
            true => data.join(HOLDER).join(NEVER_COPIED),
            false => data.to_owned(),
        };
        Places {
            data: data.into(),
            before: stem.with_added_extension("before"),
            copy: RestoredCopy {
                directory: stem.with_added_extension("restore"),
            },
            marker: stem.with_added_extension("restoring"),
            is_inside,
        }
    }

    pub fn observe(&self) -> Result<Directories, Error> {
        let has = |name| exists(&self.data.join(name));
        let data = if has(GLOBAL)? {
            match has("recovery.signal")? && !has("standby.signal")? {
                true => Data::AtTarget,
                false => Data::Other,
            }
        } else if has(GUARD)? || !exists(&self.data)? || self.movable(&self.data)?.is_empty() {
            Data::Vacant
        } else {
            Data::Other
        };
        let copy = if exists(&self.copy.data().join(GLOBAL))? {
            Presence::Whole
        } else if exists(&moving(&self.copy.data()).join(GLOBAL))? {
            Presence::Partial
        } else {
            Presence::Absent
        };
        // The former data may be damaged, and lack `global`.
        let before = match self.former_data()? {
            Some(path) if path == self.before => Presence::Whole,
            Some(_) => Presence::Partial,
            None => Presence::Absent,
        };
        Ok(Directories { copy, before, data })
    }

    /// Returns the directory that has the former data, or a part of it.
    pub fn former_data(&self) -> Result<Option<PathBuf>, Error> {
        if exists(&self.before)? {
            return Ok(Some(self.before.clone()));
        }
        let partial = moving(&self.before);
        let has_entries = exists(&partial)? && !entries(&partial)?.is_empty();
        Ok(has_entries.then_some(partial))
    }

    /// Returns how many WAL files of the former data still waited for the archive.
    pub fn unarchived(&self) -> Result<usize, Error> {
        let marks = entries(&self.before.join(WAL).join("archive_status"))?;
        let waiting = marks.iter().filter(|it| name(it).ends_with(".ready"));
        Ok(waiting.count())
    }

    /// Fails if a part of the cluster cannot leave the data directory.
    pub fn require_exchangeable(&self) -> Result<(), Error> {
        let wal = self.data.join(WAL);
        if wal.is_symlink() && !wal.is_dir() {
            return Err(Error::NotPossible(format!(
                "the link {} leads to no directory. Create that directory, or delete the link",
                wal.display()
            )));
        }
        // The second file has the recovery target.
        let needed = CLUSTER_ENTRIES.into_iter().chain(["postgresql.auto.conf"]);
        for name in needed.filter(|it| *it != WAL) {
            let entry = self.data.join(name);
            if self.stays(&entry)? {
                return Err(Error::NotPossible(format!(
                    "--replace cannot move {}, which is a mount point or not writable. Use --beside, or `primacy init --restore` on new hosts",
                    entry.display()
                )));
            }
        }
        Ok(())
    }

    /// Creates the directory that contains the copy and the marker.
    pub fn provide(&self) -> Result<(), Error> {
        match self.is_inside {
            true => self.provide_directory(&self.data.join(HOLDER)),
            false => Ok(()),
        }
    }

    /// Moves the former data out of the data directory. PostgreSQL must be stopped.
    pub fn set_aside(&self) -> Result<(), Error> {
        self.move_out(&moving(&self.before))?;
        rename(&moving(&self.before), &self.before)
    }

    /// Moves the copy into the data directory, after [`Places::set_aside`].
    pub fn put_in_place(&self) -> Result<(), Error> {
        self.move_in(&self.copy.data())
    }

    /// Undoes the other two, however far they have come. PostgreSQL must be stopped.
    pub fn put_back(&self) -> Result<(), Error> {
        let found = self.observe()?;
        if found.before == Presence::Whole && found.copy != Presence::Whole {
            let copy = self.copy.data();
            self.provide_directory(&self.copy.directory)?;
            self.move_out(&moving(&copy))?;
            // An operator may have deleted the copy.
            if self.observe()?.copy == Presence::Partial {
                rename(&moving(&copy), &copy)?;
            }
        }
        self.move_in(&self.before)
    }

    /// Removes the marker, and the empty things that a kill has left. Afterwards, the copy may be deleted.
    pub fn forget(&self) -> Result<(), Error> {
        files::remove(&self.data.join(GUARD))?;
        let _ = fs::remove_dir(moving(&self.before));
        files::remove(&self.marker)?;
        // After a power failure, the marker must not return and vouch for a copy that is half deleted.
        sync_parent(&self.marker)
    }

    /// Removes the directory of [`Places::provide`] if it is empty.
    pub fn release(&self) {
        let _ = fs::remove_dir(self.data.join(HOLDER));
    }

    fn move_out(&self, target: &Path) -> Result<(), Error> {
        self.guard()?;
        self.provide_directory(target)?;
        for entry in self.movable(&self.data)? {
            move_entry(&entry, target)?;
        }
        let Some(wal) = self.separate_wal()? else {
            return Ok(());
        };
        self.provide_directory(&target.join(WAL))?;
        wal::move_files(&wal, &target.join(WAL))
    }

    fn move_in(&self, whole: &Path) -> Result<(), Error> {
        let source = moving(whole);
        self.guard()?;
        if exists(whole)? {
            rename(whole, &source)?;
        }
        if let Some(wal) = self.separate_wal()?
            && exists(&source.join(WAL))?
        {
            wal::move_files(&source.join(WAL), &wal)?;
            let _ = fs::remove_dir(source.join(WAL));
        }
        for entry in self.movable(&source)?.iter().rev() {
            move_entry(entry, &self.data)?;
        }
        files::remove(&self.data.join(GUARD))?;
        // A copy keeps its versions of the entries that stay.
        let _ = fs::remove_dir(&source);
        sync(&self.data)
    }

    fn guard(&self) -> Result<(), Error> {
        self.provide_directory(&self.data)?;
        restrict_mode(&self.data)?;
        let guard = self.data.join(GUARD);
        fs::write(&guard, "").map_err(Error::file("create", guard))?;
        sync(&self.data)
    }

    fn provide_directory(&self, path: &Path) -> Result<(), Error> {
        if !exists(path)? {
            create_directory(path, &self.data)?;
        }
        sync_parent(path)
    }

    /// Lists the entries of a directory that can move out of the data directory or into it, with `global` first.
    fn movable(&self, directory: &Path) -> Result<Vec<PathBuf>, Error> {
        let mut movable = Vec::new();
        for entry in entries(directory)? {
            if !self.stays(&self.data.join(entry.file_name().unwrap_or_default()))? {
                movable.push(entry);
            }
        }
        movable.sort_by_key(|it| name(it) != GLOBAL);
        Ok(movable)
    }

    /// Returns whether this entry of the data directory belongs to the host rather than to the data.
    fn stays(&self, entry: &Path) -> Result<bool, Error> {
        let wal = self.data.join(WAL);
        let leads_to_wal = wal.is_symlink()
            && (entry == wal || wal.canonicalize().is_ok_and(|it| it.starts_with(entry)));
        // Moving a directory changes its entry `..`.
        let is_locked =
            entry.is_dir() && !entry.is_symlink() && access(entry, Access::WRITE_OK).is_err();
        Ok([GUARD, HOLDER, "lost+found"].contains(&name(entry))
            || leads_to_wal
            || is_locked
            || mount_points()?.iter().any(|it| it == entry))
    }

    /// Returns `pg_wal` if it is a link or a mount point.
    fn separate_wal(&self) -> Result<Option<PathBuf>, Error> {
        let wal = self.data.join(WAL);
        Ok(self.stays(&wal)?.then_some(wal))
    }

    /// Returns each directory to which the exchange copies WAL from another disk, with the bytes that it needs there.
    pub fn needed_space(&self) -> Result<Vec<(PathBuf, u64)>, Error> {
        let wal = self.separate_wal()?;
        let Some(wal) = wal.filter(|it| is_on_other_device(it, &self.data)) else {
            return Ok(Vec::new());
        };
        let former = wal::size(&wal)?;
        let growth = wal::size(&self.copy.data().join(WAL))?.saturating_sub(former);
        Ok(vec![(self.data.clone(), former), (wal, growth)])
    }
}

fn moving(whole: &Path) -> PathBuf {
    whole.with_added_extension("moving")
}

fn is_on_other_device(one: &Path, other: &Path) -> bool {
    matches!((one.metadata(), other.metadata()), (Ok(one), Ok(other)) if one.dev() != other.dev())
}

/// Replaces a file of the same name: an agent that has not noticed the exchange may save its copy of the cluster's settings.
fn move_entry(entry: &Path, directory: &Path) -> Result<(), Error> {
    match rename(
        entry,
        &directory.join(entry.file_name().unwrap_or_default()),
    ) {
        // It was the temporary file of such a write.
        Err(Error::File { source, .. })
            if source.kind() == ErrorKind::NotFound && name(entry).starts_with('.') =>
        {
            Ok(())
        }
        result => result,
    }
}
