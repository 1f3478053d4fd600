//! Emptying the data directory, and setting it aside.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::{PostmasterIdentity, Process};
use rustix::process::Signal;
use tokio::time::Instant;

use crate::data::copy_marker;
use crate::data::directories::sync;
use crate::data::unfinished::Unfinished;
use crate::process::postmaster;
use crate::{Error, Server};

/// Maximum time for the logging collector to exit after the other processes, and time between checks.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_INTERVAL: Duration = Duration::from_millis(50);
/// The files that only `restore_command` writes.
const RESTORED_FILES: [&str; 2] = ["pg_wal/RECOVERYXLOG", "pg_wal/RECOVERYHISTORY"];

impl Server {
    /// Removes the data directory's contents, those of a WAL directory that `pg_wal` links to, and this
    /// cluster's part of its tablespaces. Also empties the directories that an interrupted copy has filled. The directories
    /// themselves stay; no other link is followed.
    ///
    /// Errors: [`Error::NotPossible`] while a process holds the directory.
    pub async fn wipe_data_directory(&self, deadline: Instant) -> Result<(), Error> {
        self.memory(|memory| memory.recovery = None);
        self.close_session(deadline).await;
        self.load_working_settings(deadline).await;
        let (last, places) = self.memory(|memory| (memory.postmaster, memory.places.clone()));
        self.in_data_dir("removing the data directory", deadline, move |data_dir| {
            refuse_while_used(data_dir, last)?;
            let recorded = copy_marker::recorded(data_dir)?;
            // Write the marker first, so that the remains of an interrupted wipe are not mistaken for a cluster.
            if let Err(error) = copy_marker::record(data_dir, &recorded, Some(copy_marker::LABEL)) {
                tracing::warn!(
                    "if the agent ends before the data is deleted, delete the rest by hand: {error}"
                );
            }
            remove_control_file(data_dir)?;
            for place in recorded.iter().chain(&places) {
                empty(place)?;
            }
            if std::fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_some()) {
                tracing::info!("removing the contents of {}", data_dir.display());
            }
            for tablespace in tablespaces(data_dir) {
                for part in own_parts(data_dir, &tablespace) {
                    std::fs::remove_dir_all(&part).map_err(Error::file("remove", part))?;
                    sync(&tablespace)?;
                }
            }
            if let Some(wal) = linked(&data_dir.join("pg_wal")) {
                empty(&wal)?;
            }
            empty(data_dir)?;
            Unfinished::Rewind.unmark(data_dir)?;
            copy_marker::forget(data_dir)?;
            restrict_mode(data_dir)
        })
        .await?;
        self.memory(|memory| memory.places.clear());
        Ok(())
    }

    /// Makes room for another bootstrap after one that failed. Renames the data directory to `<dir>.failed`, replacing an older
    /// one; likewise a WAL directory that `pg_wal` links to and this cluster's part of its tablespaces. A directory that cannot be
    /// renamed, such as a mount point, is emptied.
    pub async fn move_data_directory_aside(&self, deadline: Instant) -> Result<(), Error> {
        self.memory(|memory| memory.recovery = None);
        self.close_session(deadline).await;
        let (last, is_ours) = self.memory(|memory| (memory.postmaster, memory.began_bootstrap));
        self.in_data_dir("setting the data directory aside", deadline, move |data_dir| {
            refuse_while_used(data_dir, last)?;
            // After a restart of the agent, an operator may have restored a backup here.
            let may_empty = is_ours || !data_dir.join("global/pg_control").exists();
            let link = linked(data_dir);
            let target = link.clone().unwrap_or_else(|| data_dir.to_owned());
            let parts = tablespaces(data_dir);
            let parts = parts.iter().flat_map(|it| own_parts(data_dir, it));
            let others: Vec<PathBuf> = parts.chain(linked(&data_dir.join("pg_wal"))).collect();
            // The data directory first: without it, the others are of no use to a server.
            for path in [&target].into_iter().chain(&others) {
                set_aside(path, may_empty).map_err(|error| match may_empty {
                    true => error,
                    false => Error::NotPossible(format!(
                        "{} contains a cluster and cannot be renamed ({error}). If an interrupted bootstrap created it, delete its \
                         files; if not, delete {}",
                        data_dir.display(),
                        Unfinished::Bootstrap.marker(data_dir).display()
                    )),
                })?;
            }
            // The link stays, so that the next cluster is created in the same place.
            if link.is_some() {
                std::fs::create_dir_all(&target).map_err(Error::file("create", &target))?;
            }
            restrict_mode(data_dir)?;
            Unfinished::Rewind.unmark(data_dir)
        })
        .await
    }
}

/// Removes the control file durably, so that no server can start on this directory.
fn remove_control_file(data_dir: &Path) -> Result<(), Error> {
    let directory = data_dir.join("global");
    let file = directory.join("pg_control");
    match std::fs::remove_file(&file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(Error::file("remove", file)(error)),
        Ok(()) => std::fs::File::open(&directory)
            .and_then(|directory| directory.sync_all())
            .map_err(Error::file("synchronize", directory)),
    }
}

/// Restricts the mode of the data directory. Copy tools keep an existing mode, and PostgreSQL refuses a world-accessible directory.
pub(crate) fn restrict_mode(data_dir: &Path) -> Result<(), Error> {
    let Ok(metadata) = std::fs::metadata(data_dir) else {
        return Ok(());
    };
    if matches!(metadata.permissions().mode() & 0o777, 0o700 | 0o750) {
        return Ok(());
    }
    let closed = std::fs::Permissions::from_mode(0o700);
    std::fs::set_permissions(data_dir, closed).map_err(Error::file("change the mode of", data_dir))
}

fn refuse_while_used(data_dir: &Path, last: Option<PostmasterIdentity>) -> Result<(), Error> {
    if data_dir.parent().is_none() || !data_dir.is_absolute() {
        return Err(Error::Configuration(format!(
            "{} cannot be a data directory; set postgresql.data_dir to an absolute path",
            data_dir.display()
        )));
    }
    match postmaster::find(data_dir, last)
        .map_err(Error::file("read", data_dir.join("postmaster.pid")))?
    {
        Process::Absent => {
            postmaster::kill_leftovers(data_dir);
            let began = Instant::now();
            while let Some((pid, file)) = writer(data_dir) {
                // pgBackRest can deadlock on the SIGTERM of a shutdown. PostgreSQL has stopped, so the file is no longer needed.
                if RESTORED_FILES.iter().any(|it| file.ends_with(it)) {
                    postmaster::kill(pid as i32, Signal::KILL);
                }
                crate::data::transfer::kill_leftovers(data_dir);
                if began.elapsed() > EXIT_TIMEOUT {
                    return Err(Error::NotPossible(format!(
                        "process {pid} still writes to {}; wait for it or stop it first",
                        file.display()
                    )));
                }
                std::thread::sleep(EXIT_INTERVAL);
            }
            Ok(())
        }
        Process::Running(identity) | Process::SingleUser(identity) | Process::Dying(identity) => {
            Err(Error::NotPossible(format!(
                "{} is used by process {}; stop it first",
                data_dir.display(),
                identity.pid
            )))
        }
    }
}

/// Returns another process that has a file below a directory open for writing, and that file.
fn writer(directory: &Path) -> Option<(u32, PathBuf)> {
    let directory = directory.canonicalize().ok()?;
    let list = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    let writes = |process: &Path, file: &std::fs::DirEntry| {
        let info = process.join("fdinfo").join(file.file_name());
        let info = std::fs::read_to_string(info).unwrap_or_default();
        let mut lines = info.lines();
        let flags = lines.find_map(|line| line.strip_prefix("flags:"));
        // The last two bits are the access mode, and 0 is reading.
        let flags = flags.and_then(|flags| u32::from_str_radix(flags.trim(), 8).ok());
        flags.is_some_and(|flags| flags & 3 != 0)
    };
    let mut processes = list(Path::new("/proc")).filter_map(|process| {
        let pid: u32 = process.file_name().to_str()?.parse().ok()?;
        (pid != std::process::id()).then(|| (pid, process.path()))
    });
    processes.find_map(|(pid, process)| {
        list(&process.join("fd")).find_map(|file| {
            let target = std::fs::read_link(file.path()).ok()?;
            (target.starts_with(&directory) && writes(&process, &file)).then_some((pid, target))
        })
    })
}

/// Where a symbolic link to a directory leads.
pub(crate) fn linked(path: &Path) -> Option<PathBuf> {
    let metadata = std::fs::symlink_metadata(path).ok()?;
    let target = metadata
        .is_symlink()
        .then(|| path.canonicalize().ok())
        .flatten()?;
    target.is_dir().then_some(target)
}

fn tablespaces(data_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(data_dir.join("pg_tblspc"))
        .into_iter()
        .flatten()
        .flatten();
    entries.filter_map(|entry| linked(&entry.path())).collect()
}

/// Returns this major version's subdirectories of a tablespace, such as `PG_15_202209061`.
fn own_parts(data_dir: &Path, tablespace: &Path) -> Vec<PathBuf> {
    let Ok(version) = std::fs::read_to_string(data_dir.join("PG_VERSION")) else {
        return Vec::new();
    };
    let prefix = format!("PG_{}_", version.trim());
    let entries = std::fs::read_dir(tablespace)
        .into_iter()
        .flatten()
        .flatten();
    entries
        .filter(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            name.starts_with(&prefix) && !name.ends_with(".failed")
        })
        .map(|entry| entry.path())
        .collect()
}

/// Removes what is in a directory, durably: the marker may be on another disk. Links are removed, not followed.
fn empty(directory: &Path) -> Result<(), Error> {
    let entries = match std::fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(source) => return Err(Error::file("read", directory)(source)),
    };
    for entry in entries {
        let entry = entry.map_err(Error::file("read", directory))?;
        let path = entry.path();
        if entry.file_name() == "lost+found" {
            continue;
        }
        let directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let removed = if directory {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        removed.map_err(Error::file("remove", path))?;
    }
    sync(directory)
}

/// Renames a directory of a cluster whose bootstrap failed to `<dir>.failed`, or empties it if that is permitted and renaming is
/// impossible: because it is a mount point, or because its parent directory is not writable.
fn set_aside(path: &Path, may_empty: bool) -> Result<(), Error> {
    match rename_aside(path) {
        Err(error) if may_empty => {
            tracing::warn!(
                "cannot rename {} ({error}): removing the files of the failed bootstrap",
                path.display()
            );
            empty(path)
        }
        renamed => renamed.map_err(Error::file("rename", path)),
    }
}

/// Renames a directory to `<dir>.failed`, and replaces an older one of that name.
pub(crate) fn rename_aside(path: &Path) -> std::io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".failed");
    let aside = path.with_file_name(name);
    match std::fs::remove_dir_all(&aside) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => std::fs::rename(path, &aside)?,
    }
    tracing::info!("renamed {} to {}", path.display(), aside.display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;
    use std::fs::{create_dir_all, write};
    use std::os::unix::fs::symlink;

    /// A data directory with linked WAL, a tablespace shared with another cluster, and a link elsewhere.
    fn cluster(root: &Path) -> Server {
        let data = root.join("data");
        for directory in [
            "data/pg_tblspc",
            "data/base/1",
            "data/lost+found",
            "wal",
            "space/PG_15_1/2",
            "space/PG_14_1",
            "other",
        ] {
            create_dir_all(root.join(directory)).unwrap();
        }
        write(data.join("PG_VERSION"), "15\n").unwrap();
        for file in [
            "data/base/1/2",
            "wal/1",
            "space/PG_15_1/2/3",
            "space/PG_14_1/keep",
            "other/keep",
        ] {
            write(root.join(file), "x").unwrap();
        }
        symlink(root.join("wal"), data.join("pg_wal")).unwrap();
        symlink(root.join("space"), data.join("pg_tblspc/16384")).unwrap();
        symlink(root.join("other"), data.join("log")).unwrap();
        Server::new(Settings::new("pg1", "batman", data))
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(30)
    }

    #[tokio::test]
    async fn a_wipe_takes_this_cluster_and_nothing_else() {
        let root = tempfile::tempdir().unwrap();
        cluster(root.path())
            .wipe_data_directory(soon())
            .await
            .unwrap();
        for gone in [
            "data/base",
            "data/pg_wal",
            "data/PG_VERSION",
            "wal/1",
            "space/PG_15_1",
            "data/log",
        ] {
            assert!(!root.path().join(gone).exists(), "{gone}");
        }
        for kept in ["data/lost+found", "wal", "space/PG_14_1/keep", "other/keep"] {
            assert!(root.path().join(kept).exists(), "{kept}");
        }
    }

    /// The agent ended while it deleted the data: what is left is neither a cluster nor a foreign directory.
    #[test]
    fn an_interrupted_wipe_is_continued() {
        use crate::health::observe::data_directory;
        use primacy_model::DataDirectory;
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("data");
        create_dir_all(data_dir.join("global")).unwrap();
        write(data_dir.join("global/pg_control"), "x").unwrap();
        assert_eq!(data_directory(&data_dir), DataDirectory::Valid);
        copy_marker::record(&data_dir, &[], None).unwrap();
        remove_control_file(&data_dir).unwrap();
        assert!(matches!(
            data_directory(&data_dir),
            DataDirectory::Incomplete(_)
        ));
        copy_marker::forget(&data_dir).unwrap();
        assert!(matches!(
            data_directory(&data_dir),
            DataDirectory::Foreign(_)
        ));
    }

    #[test]
    fn a_process_that_still_writes_is_found() {
        let root = tempfile::tempdir().unwrap();
        write(root.path().join("file"), "x").unwrap();
        let child = |command: &str| {
            let mut shell = std::process::Command::new("sh");
            let shell = shell.args(["-c", command]).current_dir(root.path());
            shell.stdout(std::process::Stdio::piped()).spawn().unwrap()
        };
        for (command, is_found) in [
            ("exec 5<file; echo; exec sleep 60", false),
            ("exec 5>>file; echo; exec sleep 60", true),
        ] {
            let mut child = child(command);
            let mut ready = [0];
            std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut ready).unwrap();
            assert_eq!(
                writer(root.path()).map(|it| it.0),
                is_found.then_some(child.id()),
                "{command}"
            );
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    #[test]
    fn a_restore_command_that_outlives_its_server_is_killed() {
        let root = tempfile::tempdir().unwrap();
        create_dir_all(root.path().join("pg_wal")).unwrap();
        let file = std::fs::File::create(root.path().join("pg_wal/RECOVERYXLOG")).unwrap();
        let sleep = std::process::Command::new("sleep")
            .arg("60")
            .stdout(file)
            .spawn();
        let mut child = sleep.unwrap();
        refuse_while_used(root.path(), None).unwrap();
        assert!(!child.wait().unwrap().success());
    }

    #[tokio::test]
    async fn an_older_failed_directory_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let server = cluster(root.path());
        create_dir_all(root.path().join("data.failed/old")).unwrap();
        server.move_data_directory_aside(soon()).await.unwrap();
        assert!(!root.path().join("data").exists());
        assert!(!root.path().join("data.failed/old").exists());
        assert!(root.path().join("data.failed/base/1/2").exists());
        assert!(root.path().join("wal.failed/1").exists());
        assert!(root.path().join("space/PG_15_1.failed/2/3").exists());
        assert!(root.path().join("space/PG_14_1/keep").exists());
    }

    #[tokio::test]
    async fn a_link_to_the_data_directory_stays() {
        let root = tempfile::tempdir().unwrap();
        cluster(root.path());
        let link = root.path().join("link");
        symlink(root.path().join("data"), &link).unwrap();
        let server = Server::new(Settings::new("pg1", "batman", link.clone()));
        server.move_data_directory_aside(soon()).await.unwrap();
        assert!(root.path().join("data.failed/base/1/2").exists());
        assert!(link.is_symlink());
        assert_eq!(std::fs::read_dir(&link).unwrap().count(), 0);
        let mode = std::fs::metadata(&link).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }

    /// As with a mount point, whose name cannot be changed either.
    #[tokio::test]
    async fn a_directory_that_cannot_be_renamed_is_emptied() {
        let root = tempfile::tempdir().unwrap();
        let server = cluster(root.path());
        // A file in the way, which is not removed as a directory.
        write(root.path().join("data.failed"), "x").unwrap();
        server.move_data_directory_aside(soon()).await.unwrap();
        let left: Vec<_> = std::fs::read_dir(root.path().join("data"))
            .unwrap()
            .map(|entry| entry.unwrap().file_name())
            .collect();
        assert_eq!(left, ["lost+found"]);
        assert!(root.path().join("other/keep").exists());
    }

    #[tokio::test]
    async fn the_root_directory_is_not_wiped() {
        let server = Server::new(Settings::new("pg1", "batman", "/"));
        assert!(server.wipe_data_directory(soon()).await.is_err());
    }
}
