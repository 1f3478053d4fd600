//! Keeps the WAL files that a former primary could not archive in time.
//!
//! A standby removes them without archiving them, and pg_rewind and a new copy of the data remove them at once. So the files
//! are first copied to a directory beside the data directory, from which the agent archives them. This directory has the
//! layout of `pg_wal`, because pgBackRest and WAL-G look for `archive_status` beside the file that they archive.
//!
//! A file may fit nowhere, for example if `pg_wal` is a full mount point. The member then neither follows, nor is rewound or cloned,
//! unless the leader has that file.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use primacy_model::{ArchivedWal, ControlData, Lsn, SystemIdentifier};
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::file::{Commands, Push};
use super::status::{mark_done, status, waiting};
use super::timelines::{is_segment, segment_start};
use super::{CHECK_TIMEOUT, describe};
use crate::data::backup_label::is_backup;
use crate::data::unfinished::Unfinished;
use crate::data::wal_marker::COPY_TIMEOUT;
use crate::{Error, OperationLimit, Server, WalMarker};

/// Held while files are copied: a file that was archived meanwhile must not be copied again.
pub(super) static KEEPING: Mutex<()> = Mutex::const_new(());
/// Starts the next attempt early.
pub(super) static KEPT: Notify = Notify::const_new();

impl Server {
    /// Keeps the waiting WAL files of a stopped primary that is about to follow another one: its first restartpoint would remove them.
    ///
    /// Errors: [`Error::OnlyCopyOfWal`]. Other failures are only logged, because the files are looked for again when the server streams.
    pub(crate) async fn keep_wal_before_following(
        &self,
        cancel: &CancellationToken,
    ) -> Result<(), Error> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let kept = async {
            if !self.has_wal_to_keep(deadline).await? {
                return Ok(());
            }
            let until = OperationLimit {
                deadline: Instant::now() + COPY_TIMEOUT,
                cancel: cancel.clone(),
            };
            self.keep_unarchived_wal(&until).await
        };
        match kept.await {
            Err(error @ Error::OnlyCopyOfWal(_)) => return Err(error),
            Err(error) => tracing::warn!("cannot keep WAL for the archive: {}", describe(&error)),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Returns whether this former primary has waiting WAL files, which it would remove when it follows another server.
    pub(crate) async fn has_wal_to_keep(&self, deadline: Instant) -> Result<bool, Error> {
        let read = |data_dir: &Path| {
            // The files in a backup are its source's, which archives them.
            let waits = !is_backup(data_dir) && !waiting(&data_dir.join("pg_wal"))?.is_empty();
            Ok((waits, WalMarker::FormerPrimary.is_set(data_dir)))
        };
        let (waits, is_marked) =
            (self.in_data_dir("reading archive_status", deadline, read)).await?;
        Ok(waits
            && (is_marked
                || self
                    .control_file(deadline)
                    .await?
                    .data
                    .state
                    .is_a_primarys())
            && self.value_after_start("archive_mode", deadline).await? != "always")
    }

    /// Returns how many WAL files in the data directory wait for the archive.
    pub(crate) async fn count_unarchived_wal(&self, deadline: Instant) -> Result<usize, Error> {
        self.in_data_dir("reading archive_status", deadline, |data_dir| {
            Ok(waiting(&data_dir.join("pg_wal"))?.len())
        })
        .await
    }

    /// Copies the WAL files of a former primary that wait for the archive to a place that survives a rewind and a new copy.
    /// Files that do not fit on the disk are archived at once if the server is stopped, or else moved. Logs one error that
    /// names the files that are left.
    ///
    /// Errors: [`Error::OnlyCopyOfWal`] if the leader may lack one of those. The caller must neither erase nor recycle WAL then.
    pub(crate) async fn keep_unarchived_wal(&self, until: &OperationLimit) -> Result<(), Error> {
        let _keeping = KEEPING.lock().await;
        let kept = self.copy_unarchived_wal(until).await;
        KEPT.notify_one();
        kept
    }

    async fn copy_unarchived_wal(&self, until: &OperationLimit) -> Result<(), Error> {
        let data_dir = self.settings().data_dir.clone();
        let wal = data_dir.join("pg_wal");
        let (listed, marked) = (wal.clone(), data_dir.clone());
        let rewinding = self.memory(|memory| memory.rewinding);
        let (mut waiting, marked, is_standby) = self
            .disk("reading archive_status", until.deadline, move || {
                // An interrupted pg_rewind leaves incomplete files of its source. This member's own were kept before it began.
                if rewinding || Unfinished::Rewind.is_marked(&marked) {
                    return Ok((Vec::new(), false, false));
                }
                let is_standby = marked.join("standby.signal").exists();
                let marked = WalMarker::FormerPrimary.is_set(&marked);
                Ok((waiting(&listed)?, marked, is_standby))
            })
            .await?;
        if waiting.is_empty() {
            return Ok(());
        }
        let control = self.control_file(until.deadline).await?.data;
        let is_primary = control.state.is_a_primarys();
        // Files wait, so the mode was not off, even if it cannot be read now.
        let mode = self.value_after_start("archive_mode", until.deadline).await;
        let always = mode.as_deref().is_ok_and(|mode| mode == "always");
        // A standby that has just started still has the control file of a primary.
        let archives =
            self.process(until.deadline).await?.is_alive() && (is_primary && !is_standby || always);
        let concerned = is_primary || marked || always;
        if archives || !concerned || mode.is_ok_and(|mode| mode == "off") {
            return Ok(());
        }
        let segment_size = self.segment_size(until.deadline).await?;
        let library = self.value_after_start("archive_library", until.deadline);
        let has_library = library.await.is_ok_and(|library| !library.is_empty());
        let published = self.memory(|memory| memory.archived_by_leader.clone());
        let inherited = inherited_since(published.as_ref(), &control, &waiting);
        // The files of a mere standby are also on its primary. The leader has every history file, and recovery needs no partial segment.
        let is_only_copy = |file: &String| {
            let start = segment_start(file, segment_size).filter(|_| is_primary || marked);
            start.is_some_and(|start| inherited.is_none_or(|since| start < since.0))
        };
        if has_library {
            let reason = "archive_library works only while this member is the primary";
            self.report_lost(&waiting, reason, segment_size);
            // An operator has to archive what is kept.
            waiting.retain(is_only_copy);
            if waiting.is_empty() {
                return Ok(());
            }
        }

        let kept = directory(&data_dir, control.system_identifier.as_ref());
        let place = kept.clone();
        let reserve = self
            .disk("preparing a directory for WAL", until.deadline, move || {
                prepare(&place).map_err(Error::file("create", place))
            })
            .await;
        let (mut copied, mut left, mut problem) = (0, Vec::new(), String::new());
        for file in waiting {
            if until.cancel.is_cancelled() {
                let what = "copying WAL that waits for the archive".into();
                return Err(Error::Cancelled { what });
            }
            let copy = match &reserve {
                Ok(reserve) => {
                    let (wal, kept, name, reserve) =
                        (wal.clone(), kept.clone(), file.clone(), *reserve);
                    let what = "copying WAL that waits for the archive";
                    self.disk(what, until.deadline, move || {
                        keep(&wal, &kept, &name, reserve).map_err(Error::file("copy", name))
                    })
                    .await
                    .map_err(|error| describe(&error))
                }
                Err(error) => Err(describe(error)),
            };
            match copy {
                Ok(()) => copied += 1,
                Err(error) => {
                    problem = error;
                    left.push(file);
                }
            }
        }
        if copied > 0 {
            tracing::info!(
                "{copied} WAL files wait for the archive: the agent archives them from {}",
                kept.display()
            );
        }
        if left.is_empty() {
            return Ok(());
        }
        let is_stopped = !self.process(until.deadline).await?.is_alive();
        let commands = self.archive_commands(until.deadline).await;
        let mut duplicates = Vec::new();
        if is_stopped && !has_library {
            (left, duplicates) = self
                .archive_in_place(&commands, left, &mut problem, until)
                .await?;
        }
        left = self.move_unneeded(left, false, until.deadline).await?;
        let mut at_risk = left.clone();
        at_risk.retain(|it| is_only_copy(it) && !duplicates.contains(it));
        // Without a command or a library, there is no archive that would ever take the files.
        if let Some((first, last)) = at_risk.first().zip(at_risk.last())
            && (has_library || commands.can_archive())
        {
            return Err(Error::OnlyCopyOfWal(format!(
                "the WAL files {first} to {last} are not archived, and may have no other copy ({problem}). This member keeps them, and \
                 rejoins the cluster when it can archive or copy them. Repair the archive, or provide {} MB of disk space in {}. To give up \
                 point-in-time recovery beyond these files, delete their .ready files in {}",
                2 * (at_risk.len() as u64 + 1) * (segment_size >> 20),
                kept.display(),
                wal.join("archive_status").display()
            )));
        }
        if !left.is_empty() && !has_library {
            self.report_lost(&left, &problem, segment_size);
        }
        Ok(())
    }

    fn report_lost(&self, files: &[String], reason: &str, segment_size: u64) {
        tracing::error!(
            "this member cannot archive {} WAL files ({reason}): {}. Unless the leader has them, point-in-time recovery ends before them",
            files.len(),
            files.join(", ")
        );
        let starts = files
            .iter()
            .filter_map(|it| segment_start(it, segment_size));
        // The leader has every history file.
        let since = Lsn(starts.min().unwrap_or(u64::MAX));
        let last = files.iter().rfind(|it| is_segment(it)).or(files.last());
        if let Some((first, last)) = files.first().zip(last) {
            self.record_gap(first, last, Some(since));
        }
    }

    /// Moves a file of a primary from the queue of PostgreSQL's archiver to that of the agent.
    pub(super) async fn set_aside(
        &self,
        file: &str,
        system: &SystemIdentifier,
    ) -> Result<(), Error> {
        let _keeping = KEEPING.lock().await;
        let (file, system) = (file.to_owned(), system.clone());
        let copy = move |data_dir: &Path| {
            let kept = directory(data_dir, Some(&system));
            let reserve = prepare(&kept).map_err(Error::file("create", &kept))?;
            keep(&data_dir.join("pg_wal"), &kept, &file, reserve).map_err(Error::file("copy", file))
        };
        let deadline = Instant::now() + COPY_TIMEOUT;
        self.in_data_dir("copying WAL that waits for the archive", deadline, copy)
            .await?;
        KEPT.notify_one();
        Ok(())
    }

    /// Archives files of a stopped server from `pg_wal`, up to the first failure. Returns the files that are left, and those of them that
    /// `restore_command` returns.
    async fn archive_in_place(
        &self,
        commands: &Commands,
        files: Vec<String>,
        problem: &mut String,
        until: &OperationLimit,
    ) -> Result<(Vec<String>, Vec<String>), Error> {
        let wal = self.settings().data_dir.join("pg_wal");
        let mut doubtful = Vec::new();
        for (index, file) in files.iter().enumerate() {
            match self.archive_file(commands, &wal, file, until).await {
                Ok(Push::MaybeDuplicate(_)) => doubtful.push(file.clone()),
                Ok(Push::Accepted) => {
                    let (wal, file) = (wal.clone(), file.clone());
                    let done = move || mark_done(&wal, &file).map_err(Error::file("mark", file));
                    self.disk("writing archive_status", until.deadline, done)
                        .await?;
                }
                Err(error) if error.is_cancelled() => return Err(error),
                Err(error) => {
                    *problem = format!("{problem}; {}", describe(&error));
                    return Ok(([&doubtful[..], &files[index..]].concat(), doubtful));
                }
            }
        }
        Ok((doubtful.clone(), doubtful))
    }
}

/// Returns the position from which a later primary has this member's WAL, or knows that the archive has it.
///
/// `/status` shows this member's own record until a successor has replaced it. The control file names a new timeline only after a
/// checkpoint, so the timelines of the waiting files count too.
fn inherited_since(
    published: Option<&ArchivedWal>,
    control: &ControlData,
    waiting: &[String],
) -> Option<Lsn> {
    let published = published?;
    let timeline = format!("{:08X}", published.timeline.0);
    let is_successors = control.system_identifier.as_ref() == Some(&published.system)
        && control.checkpoint_timeline < Some(published.timeline)
        && waiting.iter().all(|file| *file < timeline);
    is_successors.then_some(published.since)
}

/// `/var/lib/postgresql/15/main.unarchived`
fn beside(data_dir: &Path) -> PathBuf {
    let mut name = data_dir.as_os_str().to_owned();
    name.push(".unarchived");
    PathBuf::from(name)
}

/// The place for the files of one cluster: another one in the same data directory has files of the same names.
pub(super) fn directory(data_dir: &Path, cluster: Option<&SystemIdentifier>) -> PathBuf {
    let cluster = cluster.map_or_else(|| "unknown".to_owned(), ToString::to_string);
    beside(data_dir).join(cluster)
}

/// Returns that place, and one on the disk of the WAL if `pg_wal` is a link. May block on disk I/O.
pub(super) fn directories(data_dir: &Path, cluster: Option<&SystemIdentifier>) -> Vec<PathBuf> {
    let wal = data_dir.join("pg_wal");
    let target = wal.canonicalize().ok().filter(|_| wal.is_symlink());
    let neighbors = [data_dir].into_iter().chain(target.as_deref());
    neighbors.map(|it| directory(it, cluster)).collect()
}

/// Creates the directories, and returns how much of the disk must stay free: a rewind or a new copy needs space as well.
/// The files that are already kept count as free space, so that repeated attempts do not take half of the rest each time.
pub(super) fn prepare(kept: &Path) -> io::Result<u64> {
    std::fs::create_dir_all(kept.join("archive_status"))?;
    sync(kept)?;
    for parent in kept.ancestors().skip(1).take(2) {
        // The agent may not be permitted to read the outer one.
        let _ = sync(parent);
    }
    let entries = std::fs::read_dir(kept)?.flatten();
    let used: u64 = entries
        .filter_map(|it| Some(it.metadata().ok()?.len()))
        .sum();
    Ok((free(kept)? + used) / 2)
}

pub(crate) fn free(directory: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(disk.f_bavail * disk.f_frsize)
}

pub(super) fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Copies a file, durably, and marks it as archived in the data directory.
fn keep(wal: &Path, kept: &Path, file: &str, reserve: u64) -> io::Result<()> {
    copy_history(wal, kept, file)?;
    copy(wal, kept, file, reserve)?;
    File::create(status(kept, file, "ready"))?.sync_all()?;
    sync(kept)?;
    sync(&kept.join("archive_status"))?;
    mark_done(wal, file)
}

/// Copies the history of a file's timeline, if there is one.
pub(super) fn copy_history(wal: &Path, kept: &Path, file: &str) -> io::Result<()> {
    let history = format!("{}.history", file.get(..8).unwrap_or_default());
    match copy(wal, kept, &history, 0) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        copied => copied,
    }
}

fn copy(wal: &Path, kept: &Path, file: &str, reserve: u64) -> io::Result<()> {
    let path = wal.join(file);
    let mut source = File::open(&path)?;
    let metadata = source.metadata()?;
    if free(kept)? < reserve.saturating_add(metadata.len()) {
        let problem = format!("not enough space in {}", kept.display());
        return Err(io::Error::new(io::ErrorKind::StorageFull, problem));
    }
    let mut copy = tempfile::Builder::new().prefix(".copy").tempfile_in(kept)?;
    io::copy(&mut source, copy.as_file_mut())?;
    copy.as_file().sync_all()?;
    // A running standby renames a segment before it writes other WAL into it.
    if std::fs::metadata(&path)?.ino() != metadata.ino() {
        return Err(io::Error::other("PostgreSQL has reused the file"));
    }
    copy.persist(kept.join(file))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_copied_with_their_history_while_there_is_space() {
        let place = tempfile::tempdir().unwrap();
        let (wal, kept) = (place.path().join("pg_wal"), place.path().join("kept"));
        std::fs::create_dir_all(wal.join("archive_status")).unwrap();
        let file = "000000020000000000000006";
        for name in [file, "00000002.history"] {
            std::fs::write(wal.join(name), name).unwrap();
            std::fs::write(status(&wal, name, "ready"), "").unwrap();
        }
        assert_eq!(waiting(&wal).unwrap(), ["00000002.history", file]);
        prepare(&kept).unwrap();
        let full = keep(&wal, &kept, file, u64::MAX).unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        assert!(status(&wal, file, "ready").exists());

        keep(&wal, &kept, file, 0).unwrap();
        assert_eq!(waiting(&kept).unwrap(), [file]);
        assert_eq!(waiting(&wal).unwrap(), ["00000002.history"]);
        assert!(kept.join("00000002.history").exists());
    }
}
