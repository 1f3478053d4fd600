//! Directories outside of the data directory that a copy fills: tablespaces and the WAL directory.
//!
//! pg_basebackup refuses directories that are not empty. An interrupted copy leaves files there, and no links that lead to them.
//! Before a copy, the agent therefore writes the names of those that are empty to a file beside the data directory. After a
//! failure, also of the agent, it empties these and no others.
//!
//! The file also marks a data directory that the agent has not finished deleting or copying.

use std::fs::{File, read_dir};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use primacy_model::{ReplicaMethod, SystemIdentifier};
use tokio::time::Instant;

use crate::data::copy_marker::{forget, record, recorded};
use crate::data::flush;
use crate::data::wipe::{linked, rename_aside};
use crate::sql::connection::Connection;
use crate::sql::conninfo::Conninfo;
use crate::{Error, Server, WalsenderClient};

/// The offset of the system identifier in a WAL segment, and its end.
const WAL_SYSTEM_IDENTIFIER: std::ops::Range<usize> = 24..32;

impl Server {
    /// Returns the directories that a copy fills. Must be called before the data directory is emptied.
    ///
    /// Errors: one of them contains files that do not belong to this member's data.
    pub(super) async fn places(
        &self,
        method: &ReplicaMethod,
        source: &Conninfo,
        deadline: Instant,
    ) -> Result<Vec<PathBuf>, Error> {
        let settings = self.settings();
        let is_base_backup = method.name == "basebackup";
        let arguments = match is_base_backup {
            true => settings.basebackup_options.arguments.clone(),
            false => Vec::new(),
        };
        let tablespaces = match self.tablespace_locations(source, deadline).await {
            Ok(locations) => locations,
            Err(error) => {
                tracing::warn!(
                    "the tablespaces are not known; if this copy is interrupted, empty their directories before the next one: \
                     {error}"
                );
                Vec::new()
            }
        };
        let tablespaces = mapped(&arguments, tablespaces);
        let wal = wal_directory(&arguments);
        let places: Vec<PathBuf> = tablespaces.into_iter().chain(wal.clone()).collect();
        let (data_dir, candidates) = (settings.data_dir.clone(), places.clone());
        let find = move || {
            let mut known = recorded(&data_dir)?;
            known.extend(linked_directories(&data_dir));
            let foreign = candidates.into_iter().filter(|path| {
                let real = path.canonicalize().unwrap_or_default();
                !is_empty(path) && !known.contains(path) && !known.contains(&real)
            });
            Ok(foreign.collect::<Vec<_>>())
        };
        let foreign = self
            .disk("looking for files of others", deadline, find)
            .await?;
        for path in foreign.into_iter().filter(|_| is_base_backup) {
            if Some(&path) != wal.as_ref()
                || !self.set_old_wal_aside(&path, source, deadline).await?
            {
                let problem = "is not empty, and its files may belong to another server: empty it if they do not".into();
                return Err(Error::BadFile { path, problem });
            }
        }
        Ok(places)
    }

    /// Records which of these directories are empty, so that they can be emptied after a failure.
    pub(super) async fn record_places(
        &self,
        mut places: Vec<PathBuf>,
        label: Option<&'static str>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let data_dir = self.settings().data_dir.clone();
        let record = move || {
            places.retain(|path| is_empty(path) || is_new_file_system(path));
            // The copy reports a directory that cannot be created.
            let _ = data_dir.parent().map(std::fs::create_dir_all);
            let recorded = record(&data_dir, &places, label);
            Ok((places, recorded))
        };
        let (places, recorded) = self.disk("recording directories", deadline, record).await?;
        if let Err(error) = recorded {
            let settings = self.settings();
            let places = itertools::join(
                places
                    .iter()
                    .chain([&settings.data_dir])
                    .map(|place| place.display()),
                ", ",
            );
            tracing::warn!("if the agent ends during this copy, empty {places} by hand: {error}");
        }
        self.memory(|memory| memory.places = places);
        Ok(())
    }

    /// Notes that a method which keeps the data begins to change it.
    pub(super) async fn record_change(&self, deadline: Instant) -> Result<(), Error> {
        let data_dir = self.settings().data_dir.clone();
        let change = move || record(&data_dir, &recorded(&data_dir)?, None);
        self.disk("recording a copy", deadline, change).await
    }

    /// Removes the marker after a successful copy: the files in the listed directories now belong to the server.
    pub(crate) async fn forget_places(&self, deadline: Instant) -> Result<(), Error> {
        self.memory(|memory| memory.places.clear());
        self.in_data_dir("removing a marker", deadline, forget)
            .await
    }

    /// Flushes the file systems of the data. Unlike PostgreSQL's programs, an operator's script may not sync what it writes.
    pub(crate) async fn flush_data(&self, deadline: Instant) -> Result<(), Error> {
        self.in_data_dir("flushing the data", deadline, flush::file_systems)
            .await
    }

    pub(super) async fn tablespace_locations(
        &self,
        source: &Conninfo,
        deadline: Instant,
    ) -> Result<Vec<String>, Error> {
        let settings = self.settings();
        let role = settings.rewind_credentials();
        let connection = Connection::open(source, role, "Patroni", true, deadline).await?;
        let sql = "SELECT pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace";
        let rows = connection.query(sql, deadline).await?;
        let locations = rows.iter().filter_map(|row| row.get(0));
        Ok(locations.map(str::to_owned).collect())
    }

    /// Returns the directory beside `waldir` that keeps the WAL of an earlier data directory, if there is one.
    pub async fn old_wal(&self, deadline: Instant) -> Option<PathBuf> {
        let wal = wal_directory(&self.settings().basebackup_options.arguments)?;
        let find = move || Ok(Some(wal.with_added_extension("failed")).filter(|it| it.is_dir()));
        let found = self.disk("looking for old WAL", deadline, find).await;
        found.ok().flatten()
    }

    /// Renames a directory with WAL of this cluster. It is left over if an operator deletes only the data directory.
    async fn set_old_wal_aside(
        &self,
        directory: &Path,
        source: &Conninfo,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let settings = self.settings();
        let mut client = WalsenderClient::connect(source, &settings.replication, deadline).await?;
        let cluster = client.identify_system(deadline).await?.system_identifier;
        let path = directory.to_owned();
        let rename = move || {
            let is_old = wal_owner(&path) == Some(cluster) && !is_used(&path);
            Ok(is_old && rename_aside(&path).is_ok())
        };
        self.disk("setting old WAL aside", deadline, rename).await
    }
}

/// The value of `waldir` among pg_basebackup's options.
pub(crate) fn wal_directory(arguments: &[String]) -> Option<PathBuf> {
    let mut values = arguments
        .iter()
        .filter_map(|argument| argument.strip_prefix("--waldir="));
    values.next_back().map(PathBuf::from)
}

/// Where pg_basebackup writes tablespaces with these locations.
pub(super) fn mapped(arguments: &[String], locations: Vec<String>) -> Vec<PathBuf> {
    let mappings: Vec<(PathBuf, PathBuf)> = arguments
        .iter()
        .filter_map(|argument| argument.strip_prefix("--tablespace-mapping="))
        .filter_map(|mapping| {
            // An equal sign in a name is written as `\=`.
            let mut separators = mapping.match_indices('=').map(|(at, _)| at);
            let at = separators.find(|at| !mapping[..*at].ends_with('\\'))?;
            let path = |text: &str| PathBuf::from(text.replace("\\=", "="));
            Some((path(&mapping[..at]), path(&mapping[at + 1..])))
        })
        .collect();
    // Those without an absolute path are in the data directory.
    let locations = locations
        .into_iter()
        .map(PathBuf::from)
        .filter(|path| path.is_absolute());
    let place = |location: PathBuf| {
        let mapping = mappings.iter().find(|(from, _)| *from == location);
        mapping.map(|(_, to)| to.clone()).unwrap_or(location)
    };
    locations.map(place).collect()
}

/// The directories that links in a data directory lead to: its tablespaces and its WAL directory.
pub(crate) fn linked_directories(data_dir: &Path) -> Vec<PathBuf> {
    let tablespaces = read_dir(data_dir.join("pg_tblspc"))
        .into_iter()
        .flatten()
        .flatten();
    let links = tablespaces
        .map(|entry| entry.path())
        .chain([data_dir.join("pg_wal")]);
    links.filter_map(|path| linked(&path)).collect()
}

fn is_empty(directory: &Path) -> bool {
    match read_dir(directory) {
        Ok(mut entries) => entries.next().is_none(),
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

fn is_new_file_system(directory: &Path) -> bool {
    read_dir(directory).is_ok_and(|mut entries| {
        entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
    })
}

/// Whether a running server has its WAL in this directory: another member on the same host may be configured to use it.
fn is_used(directory: &Path) -> bool {
    let Ok(directory) = directory.canonicalize() else {
        return false;
    };
    // PostgreSQL's processes work in their data directories.
    let processes = read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|process| process.path().join("cwd/pg_wal").canonicalize().ok())
        .any(|wal| wal == directory)
}

/// Returns the cluster that the newest WAL segment in a directory belongs to.
fn wal_owner(directory: &Path) -> Option<SystemIdentifier> {
    let entries = read_dir(directory).ok()?.flatten();
    let is_segment = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        name.len() == 24 && name.iter().all(u8::is_ascii_hexdigit)
    };
    let newest = entries.map(|entry| entry.path()).filter(is_segment).max()?;
    let mut header = [0; WAL_SYSTEM_IDENTIFIER.end];
    File::open(newest).ok()?.read_exact(&mut header).ok()?;
    let identifier = header[WAL_SYSTEM_IDENTIFIER].try_into().ok()?;
    SystemIdentifier::parse(&u64::from_ne_bytes(identifier).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_of_a_running_server_is_recognized() {
        let root = tempfile::tempdir().unwrap();
        let (data, wal) = (root.path().join("data"), root.path().join("wal"));
        std::fs::create_dir_all(&data).unwrap();
        std::fs::create_dir_all(&wal).unwrap();
        std::os::unix::fs::symlink(&wal, data.join("pg_wal")).unwrap();
        assert!(!is_used(&wal));
        let mut server = std::process::Command::new("sleep");
        let mut server = server.arg("60").current_dir(&data).spawn().unwrap();
        assert!(is_used(&wal) && !is_used(&data));
        server.kill().unwrap();
        server.wait().unwrap();
        assert!(!is_used(&wal));
    }

    #[test]
    fn tablespaces_are_written_where_the_options_say() {
        let arguments = [
            "--waldir=/old/wal",
            "--tablespace-mapping=/a=/b",
            r"--tablespace-mapping=/with\=sign=/plain",
            "--waldir=/wal",
        ];
        let arguments = arguments.map(str::to_owned);
        let locations = ["", "/a", "/with=sign", "/kept", "pg_tblspc/16384"];
        let places = mapped(&arguments, locations.map(str::to_owned).to_vec());
        assert_eq!(places, ["/b", "/plain", "/kept"].map(PathBuf::from));
        assert_eq!(wal_directory(&arguments), Some("/wal".into()));
    }
}
