//! Creates, fills, syncs, and removes a file in each directory to which PostgreSQL writes.
//!
//! The file has no name, so no copy, rewind, or removal sees it, and the kernel removes it when the process ends. The agent runs as
//! PostgreSQL's user, so the same quotas and reserved blocks apply.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Access, OFlags};
use rustix::io::Errno;
use tokio::time::Instant;

use crate::Server;

/// Maximum time to wait for the previous trial of the tablespaces. Each busy disk takes seconds.
pub(crate) const TABLESPACES_TIMEOUT: Duration = Duration::from_secs(15);
/// Time before a failed trial of a tablespace is repeated. `DROP TABLESPACE` removes the directory just before its link.
const DROP_DELAY: Duration = Duration::from_millis(100);
/// Free space below which a lack of bytes explains why no file can be created. File systems keep some blocks for themselves.
const MIN_FREE_BYTES: u64 = 1 << 20;

/// As much as a table grows by. A file system could store a smaller or a compressible content without a block.
static PAGE: [u8; 8192] = {
    let (mut page, mut state, mut index) = ([0; 8192], 1_u32, 0);
    while index < page.len() {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        page[index] = state.to_be_bytes()[0];
        index += 1;
    }
    page
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskError {
    pub used_for: DiskUse,
    pub directory: PathBuf,
    pub fault: DiskFault,
    /// The system's error.
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskUse {
    Data,
    Wal,
    Tablespace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// No file can grow, because of the disk's size or of a quota.
    Full,
    /// Files can grow, but none can be created.
    NoInodes,
    ReadOnly,
    Other,
}

impl Server {
    /// Starts a trial on a thread of its own, which may hang forever. The thread drops `responded` after the directories of the data and
    /// of the WAL, so a tablespace never makes the server appear hung. It drops `ended` at its end.
    pub(crate) fn spawn_disk_trial(
        &self,
        responded: impl Send + 'static,
        ended: impl Send + 'static,
    ) -> io::Result<()> {
        let server = self.clone();
        let thread = std::thread::Builder::new().name("disk-probe".into());
        let work = move || {
            let (data_dir, mut trial) = (server.settings().data_dir.clone(), Trial::default());
            if let Some(errors) = trial.directories(&data_dir) {
                server.record_trial(|it| it.directories = Some((Instant::now(), errors)));
            }
            drop(responded);
            let lock = &server.inner.writes.tablespaces;
            let errors = match lock.try_lock_for(TABLESPACES_TIMEOUT) {
                Some(_turn) => {
                    let since = &server.inner.writes.tablespaces_since;
                    *since.lock() = Some(Instant::now());
                    let errors = trial.tablespaces(&data_dir);
                    *since.lock() = None;
                    errors
                }
                None => Some(vec![DiskError {
                    used_for: DiskUse::Tablespace,
                    directory: data_dir.join("pg_tblspc"),
                    fault: DiskFault::Other,
                    text: "the disk of a tablespace does not respond".into(),
                }]),
            };
            if let Some(errors) = errors {
                server.record_trial(|it| it.tablespaces = Some((Instant::now(), errors)));
            }
            drop(ended);
        };
        thread.spawn(work).map(drop)
    }
}

/// The methods return `None` if the agent itself lacks memory or file descriptors, which reveals nothing about a disk.
#[derive(Default)]
struct Trial {
    /// The devices that have completed an fsync. It is the costly part, and one for each device is enough.
    synced: Vec<u64>,
}

impl Trial {
    fn directories(&mut self, data_dir: &Path) -> Option<Vec<DiskError>> {
        let data = self.write(data_dir);
        let wal_dir = data_dir.join("pg_wal");
        let wal = self.write(&wal_dir);
        let mut errors = Vec::new();
        note(&mut errors, DiskUse::Data, data_dir, data)?;
        note(&mut errors, DiskUse::Wal, &wal_dir, wal)?;
        Some(errors)
    }

    fn tablespaces(&mut self, data_dir: &Path) -> Option<Vec<DiskError>> {
        let mut errors = Vec::new();
        for entry in fs::read_dir(data_dir.join("pg_tblspc")).ok()? {
            let entry = entry.ok()?;
            if entry.file_name().to_string_lossy().parse::<u32>().is_err() {
                continue;
            }
            let link = entry.path();
            if self.tablespace(&link).is_ok() {
                continue;
            }
            std::thread::sleep(DROP_DELAY);
            let result = self.tablespace(&link);
            if link.symlink_metadata().is_ok() {
                let location = fs::read_link(&link).unwrap_or(link);
                note(&mut errors, DiskUse::Tablespace, &location, result)?;
            }
        }
        Some(errors)
    }

    /// Writes beside PostgreSQL's directory, in which a file with a name would make `DROP TABLESPACE` fail.
    fn tablespace(&mut self, link: &Path) -> Result<(), Failure> {
        let mut entries = fs::read_dir(link)?.flatten();
        let own = entries.find(|it| it.file_name().as_encoded_bytes().starts_with(b"PG_"));
        let own = own.ok_or_else(|| {
            io::Error::other("the files of the tablespace are missing, as if it were not mounted")
        })?;
        self.write(link)?;
        let access = rustix::fs::access(own.path(), Access::WRITE_OK | Access::EXEC_OK);
        Ok(access.map_err(io::Error::from)?)
    }

    fn write(&mut self, directory: &Path) -> Result<(), Failure> {
        let mut file = create(directory).map_err(|it| Failure::of_creation(it, directory))?;
        file.write_all(&PAGE)?;
        let device = file.metadata()?.dev();
        if !self.synced.contains(&device) {
            file.sync_all()?;
            self.synced.push(device);
        }
        Ok(())
    }
}

fn create(directory: &Path) -> io::Result<File> {
    let nameless = OFlags::TMPFILE.bits().cast_signed();
    let mut options = File::options();
    options.write(true).mode(0o600);
    match options.clone().custom_flags(nameless).open(directory) {
        // The file system does not support `O_TMPFILE`. Backups and pg_rewind skip files with this prefix.
        Err(error)
            if matches!(
                Errno::from_io_error(&error),
                Some(Errno::OPNOTSUPP | Errno::NOSYS | Errno::ISDIR | Errno::INVAL)
            ) =>
        {
            let path = directory.join("pgsql_tmp.probe");
            let file = options.create(true).truncate(true).open(&path)?;
            // A concurrent trial may have removed it.
            let _ = fs::remove_file(&path);
            Ok(file)
        }
        result => result,
    }
}

struct Failure {
    fault: DiskFault,
    error: io::Error,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let fault = match Errno::from_io_error(&error) {
            Some(Errno::NOSPC | Errno::DQUOT) => DiskFault::Full,
            Some(Errno::ROFS) => DiskFault::ReadOnly,
            _ => DiskFault::Other,
        };
        Failure { fault, error }
    }
}

impl Failure {
    /// A lack of inodes has the same error as a lack of bytes, and so have their quotas.
    fn of_creation(error: io::Error, directory: &Path) -> Self {
        let mut failure = Failure::from(error);
        if failure.fault == DiskFault::Full {
            failure.fault = match rustix::fs::statvfs(directory) {
                Ok(disk) if disk.f_bavail.saturating_mul(disk.f_frsize) < MIN_FREE_BYTES => {
                    DiskFault::Full
                }
                Ok(disk) if disk.f_files > 0 && disk.f_favail == 0 => DiskFault::NoInodes,
                _ => DiskFault::Other,
            };
        }
        failure
    }
}

fn note(
    errors: &mut Vec<DiskError>,
    used_for: DiskUse,
    directory: &Path,
    result: Result<(), Failure>,
) -> Option<()> {
    if let Err(Failure { fault, error }) = result {
        if let Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM) = Errno::from_io_error(&error) {
            return None;
        }
        errors.push(DiskError {
            used_for,
            directory: directory.to_owned(),
            fault,
            text: error.to_string(),
        });
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trial_leaves_nothing_behind_and_names_the_directory_that_fails() {
        let root = tempfile::tempdir().unwrap();
        let (data, space) = (root.path().join("data"), root.path().join("space"));
        for directory in ["data/pg_wal", "data/pg_tblspc/.keep", "space/PG_15_1"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        std::os::unix::fs::symlink(&space, data.join("pg_tblspc/16384")).unwrap();
        let failing = || {
            let mut trial = Trial::default();
            let errors = [trial.directories(&data), trial.tablespaces(&data)];
            let errors = errors.map(Option::unwrap).concat().into_iter();
            Vec::from_iter(errors.map(|it| (it.used_for, it.directory)))
        };
        let count = || walkdir::WalkDir::new(root.path()).into_iter().count();
        let before = count();
        assert_eq!(failing(), []);
        assert_eq!(count(), before);

        fs::remove_dir(data.join("pg_wal")).unwrap();
        fs::remove_dir(space.join("PG_15_1")).unwrap();
        let expected = [
            (DiskUse::Wal, data.join("pg_wal")),
            (DiskUse::Tablespace, space),
        ];
        assert_eq!(failing(), expected);
    }
}
