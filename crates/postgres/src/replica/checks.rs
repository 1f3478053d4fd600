//! Checks that a copy is possible, before it deletes the data that is there.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use primacy_model::{DataDirectory, ReplicaMethod};
use rustix::fs::{Access, access, statvfs};
use tokio::time::Instant;

use super::places;
use crate::data::volumes::Volume;
use crate::health::observe::data_directory;
use crate::process::command::Run;
use crate::sql::connection::Connection;
use crate::sql::conninfo::Conninfo;
use crate::{Error, OperationLimit, ReplicaRequest, Server, WalsenderClient};

impl Server {
    /// Checks what a new copy needs, while the old data is still there and the server may still run.
    ///
    /// Errors: why no method can work.
    pub async fn check_replica_request(
        &self,
        request: &ReplicaRequest,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut failure = Error::NotPossible(super::NO_METHOD.into());
        for method in self.methods(request) {
            if request.source.is_none() && !method.no_leader {
                continue;
            }
            match self.check_method(&method, request, deadline).await {
                Ok(()) => return Ok(()),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Returns whether `pg_basebackup` is the only replica method.
    pub fn clones_only_by_base_backup(&self) -> bool {
        let methods = self.methods(&ReplicaRequest::default());
        methods.iter().all(|it| it.name == "basebackup")
    }

    /// Returns why the program of no replica method can be executed, as after the removal of the package that had it.
    pub async fn replica_program_error(&self, deadline: Instant) -> Option<String> {
        let methods = self.methods(&ReplicaRequest::default());
        let look = move || {
            let error = |method: &ReplicaMethod| match method.name.as_str() {
                "basebackup" => None,
                _ => check_program(&method.command).err(),
            };
            Ok(methods.iter().map(error).collect::<Option<Vec<_>>>())
        };
        let errors = self
            .disk("looking for programs", deadline, look)
            .await
            .ok()??;
        errors.first().map(ToString::to_string)
    }

    pub(super) async fn check_method(
        &self,
        method: &ReplicaMethod,
        request: &ReplicaRequest,
        deadline: Instant,
    ) -> Result<(), Error> {
        let settings = self.settings();
        let is_base_backup = method.name == "basebackup";
        let mut directories = vec![settings.data_dir.clone()];
        if is_base_backup {
            directories.extend(places::wal_directory(
                &settings.basebackup_options.arguments,
            ));
            if let Some(source) = &request.source {
                // An unreachable source is reported below.
                let locations = self
                    .tablespace_locations(source, deadline)
                    .await
                    .unwrap_or_default();
                directories.extend(places::mapped(
                    &settings.basebackup_options.arguments,
                    locations,
                ));
            }
        }
        let (data_dir, config_dir) = (settings.data_dir.clone(), settings.config_dir.clone());
        let files = [settings.config_file(), settings.base_config_file()];
        let check = move || {
            if is_base_backup {
                directories.iter().try_for_each(|it| check_link(it))?;
            }
            // A custom method may create it.
            match is_base_backup && !config_dir.starts_with(&data_dir) {
                // Existing files are overwritten if the directory is not writable.
                true if files
                    .iter()
                    .all(|file| access(file, Access::WRITE_OK).is_ok()) => {}
                true => check_writable(&config_dir)?,
                false => check_creatable(&config_dir)?,
            }
            directories
                .iter()
                .try_for_each(|path| check_creatable(path))?;
            if is_base_backup {
                directories
                    .iter()
                    .try_for_each(|it| remove_lost_and_found(it))?;
            }
            Ok(data_directory(&data_dir) != DataDirectory::Empty)
        };
        let has_data = self.disk("checking directories", deadline, check).await?;
        if !has_data || method.keep_data {
            return Ok(());
        }
        if is_base_backup {
            let program = Run::new(settings.binary("pg_basebackup")).arg("--version");
            program
                .quiet()
                .success(&OperationLimit::deadline(deadline))
                .await?;
        } else {
            check_program(&method.command)?;
        }
        match &request.source {
            Some(source) if !method.no_leader => {
                self.check_source(source, is_base_backup, deadline).await
            }
            _ => Ok(()),
        }
    }

    /// Fails if a volume with data was mounted since the copy began on `volume`. Nobody has decided to replace that data.
    pub(super) async fn check_volume(&self, volume: Volume) -> Result<(), Error> {
        let check = move |data_dir: &Path| {
            if Volume::of(data_dir) != volume && data_directory(data_dir) == DataDirectory::Valid {
                return Err(Error::NotPossible(format!(
                    "a volume with data has appeared at {}, so that data stays",
                    data_dir.display()
                )));
            }
            Ok(())
        };
        let deadline = Instant::now() + super::FILES_TIMEOUT;
        self.in_data_dir("checking the volume", deadline, check)
            .await
    }

    /// Opens as many replication connections as the copy needs.
    async fn check_source(
        &self,
        source: &Conninfo,
        is_base_backup: bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        let settings = self.settings();
        let mut options = settings.basebackup_options.arguments.iter();
        let streams = is_base_backup && !options.any(|it| it.starts_with("--wal-method="));
        // Until it is stopped, the local standby occupies one of the source's walsenders.
        let runs = self.process(deadline).await?.is_alive();
        let mut clients = Vec::new();
        for _ in 0..if streams && !runs { 2 } else { 1 } {
            clients.push(WalsenderClient::connect(source, &settings.replication, deadline).await?);
        }
        drop(clients);
        // The steps after this optional one need the other half of the time.
        let halfway = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        match self.space_problem(source, halfway).await {
            Ok(Some(problem)) => Err(Error::NotPossible(problem)),
            Ok(None) => Ok(()),
            // Millions of files take long to measure, and the role may not be allowed to ask.
            Err(error) => {
                tracing::debug!("the space for the copy was not checked: {error}");
                Ok(())
            }
        }
    }

    /// Returns why the copy cannot fit.
    async fn space_problem(
        &self,
        source: &Conninfo,
        deadline: Instant,
    ) -> Result<Option<String>, Error> {
        let settings = self.settings();
        let role = settings.rewind_credentials();
        let connection = Connection::open(source, role, "Patroni", false, deadline).await?;
        let sql = "SELECT sum(pg_catalog.pg_database_size(oid)) FROM pg_catalog.pg_database";
        let size = connection.value(sql, deadline).await?;
        let Some(needed) = size.and_then(|size| size.parse().ok()) else {
            return Ok(None);
        };
        let data_dir = settings.data_dir.clone();
        let compare = move || lacking_space(&data_dir, needed);
        self.disk("measuring the free space", deadline, compare)
            .await
    }
}

/// pg_basebackup refuses a directory that has this entry, and copies it from a mount point. Files that fsck has recovered stay.
fn remove_lost_and_found(directory: &Path) -> Result<(), Error> {
    let path = directory.join("lost+found");
    match std::fs::remove_dir(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Error::NotPossible(format!(
                "pg_basebackup needs an empty directory, and {} cannot be removed: {error}. Move it away",
                path.display()
            )))
        }
        _ => Ok(()),
    }
}

fn check_writable(directory: &Path) -> Result<(), Error> {
    access(directory, Access::WRITE_OK | Access::EXEC_OK)
        .map_err(|error| Error::file("write to", directory)(error.into()))
}

/// Unlike a custom method, pg_basebackup cannot create the target of a link.
fn check_link(directory: &Path) -> Result<(), Error> {
    let existing = directory
        .ancestors()
        .find(|path| path.exists() || path.is_symlink());
    if let Some(link) = existing.filter(|it| !it.exists()) {
        return Err(Error::NotPossible(format!(
            "the target of the link {} is missing. Mount its volume, or create the directory",
            link.display()
        )));
    }
    Ok(())
}

/// Checks the directory, or the closest parent that exists.
fn check_creatable(directory: &Path) -> Result<(), Error> {
    let existing = directory.ancestors().find(|path| path.exists());
    match existing.filter(|it| *it != directory) {
        Some(parent) => access(parent, Access::WRITE_OK | Access::EXEC_OK)
            .map_err(|error| Error::file("create", directory)(error.into())),
        None => existing.map_or(Ok(()), check_writable),
    }
}

/// Checks the first word of a command, as the shell would find it.
fn check_program(command: &str) -> Result<(), Error> {
    let words = shell_words::split(command).unwrap_or_default();
    let Some(program) = words.first() else {
        return Err(Error::Configuration(format!(
            "\"{command}\" is not a command: correct create_replica_methods"
        )));
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let candidates: Vec<PathBuf> = match program.contains('/') {
        true => vec![program.into()],
        false => std::env::split_paths(&path)
            .map(|directory| directory.join(program))
            .collect(),
    };
    let runs = |path: &PathBuf| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    match candidates.iter().any(runs) {
        true => Ok(()),
        false => Err(Error::NotPossible(format!(
            "{program} cannot be executed: install it, or correct create_replica_methods"
        ))),
    }
}

/// Compares the size of the source with the space after the old data has been deleted. Files count with their full length, because
/// the file system may compress them.
fn lacking_space(data_dir: &Path, needed: u64) -> Result<Option<String>, Error> {
    let mut available = 0;
    let wal = data_dir.join("pg_wal").canonicalize().ok();
    let mut devices = BTreeSet::new();
    for place in places::linked_directories(data_dir)
        .iter()
        .map(PathBuf::as_path)
        .filter(|place| Some(*place) != wal.as_deref())
        .chain([data_dir])
    {
        let free = statvfs(place).map_err(|error| Error::file("read", place)(error.into()))?;
        let device = place.metadata().map_err(Error::file("read", place))?.dev();
        if devices.insert(device) {
            available += free.f_bavail * free.f_frsize;
        }
        available += size(place);
    }
    Ok((available < needed).then(|| {
        format!(
            "the source has {} MB of data, and {} has space for {} MB",
            needed >> 20,
            data_dir.display(),
            available >> 20
        )
    }))
}

fn size(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.filter_map(|entry| {
        let metadata = entry.metadata().ok()?;
        match metadata.is_dir() {
            true => Some(size(&entry.path())),
            false => Some(metadata.len()),
        }
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_counts_once_for_each_file_system() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        std::fs::create_dir_all(data_dir.join("pg_tblspc")).unwrap();
        for (number, link) in ["pg_tblspc/1", "pg_tblspc/2", "pg_wal"].iter().enumerate() {
            let place = root.path().join(number.to_string());
            std::fs::create_dir(&place).unwrap();
            std::os::unix::fs::symlink(place, data_dir.join(link)).unwrap();
        }
        let disk = statvfs(&data_dir).unwrap();
        let free = disk.f_bavail * disk.f_frsize;
        assert_eq!(lacking_space(&data_dir, free / 4).unwrap(), None);
        assert!(lacking_space(&data_dir, free * 2).unwrap().is_some());
    }
}
