//! Makes read-only files in a data directory writable while pg_rewind runs. It stops halfway at the first file that it cannot
//! write, and what it leaves then cannot be used.

use std::fs::{Metadata, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::Error;

/// The permissions that files had. Dropping it restores them.
#[derive(Default)]
pub(crate) struct ChangedModes(Vec<(PathBuf, Permissions)>);

impl Drop for ChangedModes {
    fn drop(&mut self) {
        // The files in a directory before the directory.
        for (path, permissions) in self.0.drain(..).rev() {
            match std::fs::set_permissions(&path, permissions) {
                // pg_rewind removes what its source does not have.
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    tracing::warn!("cannot restore the mode of {}: {error}", path.display());
                }
                _ => {}
            }
        }
    }
}

/// The changed modes, and the files of other users that stay read-only. pg_rewind removes such a file if the source lacks it, and fails
/// otherwise.
#[derive(Default)]
pub(crate) struct Unlocked {
    pub(crate) changed: ChangedModes,
    pub(crate) locked: Vec<PathBuf>,
}

/// Makes everything in a data directory writable that pg_rewind may write.
///
/// Errors: [`Error::File`] with the first directory that stays read-only. Nothing is changed then.
pub(crate) fn make_writable(data_dir: &Path) -> Result<Unlocked, Error> {
    let mut unlocked = Unlocked::default();
    visit(data_dir, data_dir, &mut unlocked)?;
    Ok(unlocked)
}

fn visit(data_dir: &Path, path: &Path, unlocked: &mut Unlocked) -> Result<(), Error> {
    // pg_rewind follows these links, and ignores others.
    let is_tablespace = path
        .parent()
        .is_some_and(|parent| parent == data_dir.join("pg_tblspc"));
    let metadata = match path == data_dir || path == data_dir.join("pg_wal") || is_tablespace {
        true => std::fs::metadata(path),
        false => std::fs::symlink_metadata(path),
    };
    let metadata = match metadata {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        metadata => metadata.map_err(Error::file("read", path))?,
    };
    if !metadata.is_dir() && !metadata.is_file() {
        return Ok(());
    }
    match unlock(path, &metadata, &mut unlocked.changed) {
        Err(_) if metadata.is_file() => unlocked.locked.push(path.to_owned()),
        result => result?,
    }
    if metadata.is_dir() {
        for entry in std::fs::read_dir(path).map_err(Error::file("read", path))? {
            let entry = entry.map_err(Error::file("read", path))?;
            visit(data_dir, &entry.path(), unlocked)?;
        }
    }
    Ok(())
}

fn unlock(path: &Path, metadata: &Metadata, changed: &mut ChangedModes) -> Result<(), Error> {
    let (needed, mode) = match metadata.is_dir() {
        true => (Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK, 0o700),
        false => (Access::READ_OK | Access::WRITE_OK, 0o600),
    };
    if access(path, needed).is_ok() {
        return Ok(());
    }
    let permissions = metadata.permissions();
    let writable = Permissions::from_mode(permissions.mode() | mode);
    if std::fs::set_permissions(path, writable).is_ok() {
        changed.0.push((path.to_owned(), permissions));
    }
    access(path, needed).map_err(|error| Error::file("write", path)(error.into()))
}
