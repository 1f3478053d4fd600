//! The directories of an upgrade.

use std::fs;
use std::path::{Path, PathBuf};

use super::Cancellation;
use crate::data::directories::{
    CLUSTER_ENTRIES, entries, exists, mount_within, name, resolve, sync,
};
use crate::data::flush;
use crate::{ControlFile, Error};

pub(super) const CONTROL: &str = "global/pg_control";
/// The name that pg_upgrade gives to the old control file, so that the old version cannot start.
pub(super) const DISABLED_CONTROL: &str = "global/pg_control.old";

/// The top-level files that describe the old server or its WAL.
const OBSOLETE_ENTRIES: [&str; 13] = [
    "backup_label.old",
    "backup_manifest",
    "current_logfiles",
    "postmaster.opts",
    "postmaster.pid",
    "primacy.demoted_cluster",
    "primacy.diverged",
    "primacy.former_primary",
    "primacy.inherited_wal",
    "primacy.newer_copy",
    "primacy.promoting",
    "primacy.working_settings",
    "tablespace_map.old",
];

/// The data directory and its siblings. If `data_dir` is a symbolic link, they are beside its target, and the link stays as it is.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) data: PathBuf,
    pub(super) parent: PathBuf,
    /// The new data directory before the exchange.
    pub(super) new: PathBuf,
    /// The old data directory after the exchange.
    pub(super) old: PathBuf,
    pub(super) marker: PathBuf,
    /// The scratch clusters of the checks.
    pub(super) check: PathBuf,
}

impl Layout {
    /// Also works in the middle of the exchange, when the data directory is missing.
    pub(super) fn of(data_dir: &Path) -> Result<Layout, Error> {
        let data = resolve(data_dir)?;
        let parent = data.parent().unwrap_or(Path::new("/")).to_owned();
        let sibling = |suffix: &str| {
            let mut name = data.file_name().unwrap_or_default().to_owned();
            name.push(suffix);
            parent.join(name)
        };
        Ok(Layout {
            data: sibling(""),
            new: sibling(".new"),
            old: sibling(".old"),
            marker: sibling(".upgrade"),
            check: sibling(".upgrade-check"),
            parent,
        })
    }

    /// Returns the OID and the location of each tablespace.
    pub(super) fn tablespaces(&self) -> Result<Vec<(String, PathBuf)>, Error> {
        let links = entries(&self.data.join("pg_tblspc"))?;
        let locate = |link: PathBuf| {
            let location = link.canonicalize().map_err(Error::file("resolve", &link))?;
            Ok((name(&link).to_owned(), location))
        };
        let links = links.into_iter().filter(|link| is_number(name(link)));
        links.map(locate).collect()
    }

    /// Returns the directory that a cluster has in each tablespace.
    pub(super) fn tablespace_parts(&self, part: &str) -> Result<Vec<PathBuf>, Error> {
        let locations = self.tablespaces()?.into_iter();
        Ok(locations.map(|(_, location)| location.join(part)).collect())
    }

    /// Returns why the data directory cannot be renamed and later deleted: it contains something that the new cluster still needs.
    pub(super) fn obstacle(&self) -> Result<Option<String>, Error> {
        if let Some(mount) = mount_within(&self.data)? {
            return Ok(Some(format!("{} is a mount point", mount.display())));
        }
        for (oid, location) in self.tablespaces()? {
            if location.starts_with(&self.data) {
                return Ok(Some(format!(
                    "tablespace {oid} is inside the data directory, in {}",
                    location.display()
                )));
            }
        }
        if let Some(wal) = wal_target(&self.data)?.filter(|wal| wal.starts_with(&self.data)) {
            return Ok(Some(format!(
                "pg_wal links to {}, which is inside the data directory",
                wal.display()
            )));
        }
        let mut relations = entries(&self.data.join("base"))?;
        relations.extend(["base", "global"].map(|name| self.data.join(name)));
        let is_link = |path: &&PathBuf| path.is_symlink() && name(path) != "pgsql_tmp";
        if let Some(link) = relations.iter().find(is_link) {
            return Ok(Some(format!("{} is a symbolic link", link.display())));
        }
        // Moving a directory changes its entry `..`.
        let is_fixed = |entry: &&PathBuf| {
            entry.is_dir()
                && !entry.is_symlink()
                && rustix::fs::access(*entry, rustix::fs::Access::WRITE_OK).is_err()
        };
        let local = local_entries(&self.data)?;
        let fixed = local.iter().find(is_fixed);
        Ok(fixed.map(|entry| format!("the agent may not move {}", entry.display())))
    }
}

/// Returns the name of a cluster's directory in a tablespace, such as `PG_15_202209061`.
pub(super) fn tablespace_part(major: u32, control: &ControlFile) -> Result<String, Error> {
    let catalog = control.fields.get("Catalog version number");
    let catalog = catalog.ok_or_else(|| {
        Error::NotPossible("pg_controldata printed no catalog version".to_owned())
    })?;
    Ok(format!("PG_{major}_{catalog}"))
}

/// Returns the target of `pg_wal` if it is a symbolic link.
pub(super) fn wal_target(data_dir: &Path) -> Result<Option<PathBuf>, Error> {
    let link = data_dir.join("pg_wal");
    let target = link.is_symlink().then(|| link.canonicalize());
    target.transpose().map_err(Error::file("resolve", link))
}

/// Returns the top-level entries that belong to this host and outlast the upgrade: configuration, certificates, logs, and unknown files.
pub(super) fn local_entries(data_dir: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut entries = entries(data_dir)?;
    entries.retain(|entry| {
        !CLUSTER_ENTRIES.contains(&name(entry)) && !OBSOLETE_ENTRIES.contains(&name(entry))
    });
    Ok(entries)
}

pub(super) fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Returns the major version of a data directory.
pub(super) fn version_of(data_dir: &Path) -> Option<u32> {
    let text = fs::read_to_string(data_dir.join("PG_VERSION")).ok()?;
    text.trim().parse().ok()
}

/// Fails if the path exists. The upgrade deletes its directories later, so it must not adopt one.
pub(super) fn require_absent(path: &Path) -> Result<(), Error> {
    match exists(path)? {
        true => Err(Error::NotPossible(format!(
            "{} exists, and the upgrade needs this name; move it away",
            path.display()
        ))),
        false => Ok(()),
    }
}

/// Flushes these files and directories. Flushing the file system instead would wait for the writes of other programs.
pub(super) fn sync_all(paths: &[PathBuf], cancellation: &Cancellation) -> Result<(), Error> {
    flush::in_parallel(paths, |path| cancellation.check().and_then(|()| sync(path)))
}

pub(super) fn joined<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    let result = thread.join();
    result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
