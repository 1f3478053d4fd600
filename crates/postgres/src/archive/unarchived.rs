//! Archives the WAL files that a former primary could not archive in time.
//!
//! A standby removes them without archiving them, and pg_rewind and a new copy of the data remove them at once. So the files
//! are first copied to a directory beside the data directory, from which the agent archives them. This directory has the
//! layout of `pg_wal`, because pgBackRest and WAL-G look for `archive_status` beside the file that they archive.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::{SystemIdentifier, Timeline};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::run_command;
use crate::backup_label::is_backup;
use crate::history::{HistoryLine, parse_history};
use crate::unfinished::Unfinished;
use crate::wal_marker::COPY_TIMEOUT;
use crate::{
    Conninfo, Error, OperationLimit, Server, WalMarker, WalsenderClient, files, read_lossy,
};

/// Time between two attempts to archive what is left. PostgreSQL's archiver waits as long.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Time from the end of a copy to the next attempt. Meanwhile the marker of the former primary is removed, which prevents archiving.
const ATTEMPT_DELAY: Duration = Duration::from_secs(2);
/// Maximum run time of one archive or restore command. A large segment may take minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum time that a rewind waits for the archive. The agent archives the rest afterwards.
const REWIND_DELAY: Duration = Duration::from_secs(10);
/// Maximum time to read files and settings.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Consecutive failures after which an attempt ends: the archive is probably unavailable.
const MAX_FAILURES: u32 = 3;
/// Held while files are copied: a file that was archived meanwhile must not be copied again.
static KEEPING: Mutex<()> = Mutex::const_new(());
/// Held while files are archived: two commands for one file could write to the same place.
static ARCHIVING: Mutex<()> = Mutex::const_new(());
/// Starts the next attempt early.
static KEPT: Notify = Notify::const_new();
/// Label of pg_controldata.
const SEGMENT_SIZE: &str = "Bytes per WAL segment";

/// The newest timeline of a cluster, and where the cluster left the timelines before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterHistory {
    pub(crate) timeline: Timeline,
    pub(crate) lines: Vec<HistoryLine>,
}

impl ClusterHistory {
    /// Whether the WAL in this file is part of the cluster's history. A file that is not has the name of a file that another
    /// member may have archived. `None` if the cluster has not reached the file's timeline.
    ///
    /// `own` is the history of the file's timeline, as the member that wrote the file knew it.
    fn includes(&self, file: &str, own: Option<&[HistoryLine]>, segment_size: u64) -> Option<bool> {
        let hexadecimal = |range| u64::from_str_radix(file.get(range)?, 16).ok();
        let timeline = Timeline::known(hexadecimal(0..8)?)?;
        if timeline > self.timeline {
            return None;
        }
        let left = self.lines.iter().position(|line| line.timeline == timeline);
        let before = &self.lines[..left.unwrap_or(self.lines.len())];
        let switches = |lines: &[HistoryLine]| -> Vec<_> {
            let switch = |line: &HistoryLine| (line.timeline, line.switch_lsn);
            lines.iter().map(switch).collect()
        };
        if left.is_none() && timeline != self.timeline
            || own.is_some_and(|own| switches(own) != switches(before))
        {
            return Some(false);
        }
        let start = hexadecimal(8..16)
            .zip(hexadecimal(16..24))
            .map(|(high, low)| (high << 32) + low * segment_size);
        // The end of the last segment was written after the cluster had left the timeline, unless the file is partial.
        let end = match file.ends_with(".partial") {
            true => start.map(|start| start + 1),
            false => start.map(|start| start + segment_size),
        };
        Some(match (left, end) {
            (Some(left), Some(end)) => end <= self.lines[left].switch_lsn.0,
            _ => true,
        })
    }
}

/// The administrator's commands.
struct Commands {
    archive: String,
    restore: String,
}

impl Server {
    /// Keeps the waiting WAL files of a stopped primary that is about to follow another one: its first restartpoint would remove them.
    /// Failures are only logged, because the files are looked for again when the server streams.
    pub(crate) async fn keep_wal_before_following(&self, cancel: &CancellationToken) {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let kept = async {
            // The files in a backup are its source's, which archives them.
            let waits = self.in_data_dir("reading archive_status", deadline, |data_dir| {
                Ok(!is_backup(data_dir) && !waiting(&data_dir.join("pg_wal"))?.is_empty())
            });
            if !waits.await?
                || !self
                    .control_file(deadline)
                    .await?
                    .data
                    .state
                    .is_a_primarys()
                || self.value_after_start("archive_mode", deadline).await? == "always"
            {
                return Ok(());
            }
            let until = OperationLimit {
                deadline: Instant::now() + COPY_TIMEOUT,
                cancel: cancel.clone(),
            };
            self.keep_unarchived_wal(&until).await
        };
        if let Err(error) = kept.await {
            tracing::warn!("cannot keep WAL for the archive: {}", describe(&error));
        }
    }

    /// Returns how many WAL files in the data directory wait for the archive.
    pub(crate) async fn count_unarchived_wal(&self, deadline: Instant) -> Result<usize, Error> {
        self.in_data_dir("reading archive_status", deadline, |data_dir| {
            Ok(waiting(&data_dir.join("pg_wal"))?.len())
        })
        .await
    }

    /// Copies the WAL files of a former primary that wait for the archive to a place that survives a rewind and a new copy.
    /// Files that do not fit on the disk are archived at once if the server is stopped. Logs one error that names the files
    /// that are lost.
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
        let (waiting, marked, is_standby) = self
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
        let library = self.value_after_start("archive_library", until.deadline);
        if library.await.is_ok_and(|library| !library.is_empty()) {
            let reason = "archive_library works only while this member is the primary";
            self.report_lost(&waiting, reason);
            return Ok(());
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
        if !left.is_empty() && !self.process(until.deadline).await?.is_alive() {
            left = self.archive_in_place(left, &mut problem, until).await?;
        }
        if !left.is_empty() {
            self.report_lost(&left, &problem);
        }
        Ok(())
    }

    fn report_lost(&self, files: &[String], reason: &str) {
        tracing::error!(
            "{} WAL files will never be archived ({reason}): {}. Point-in-time recovery ends before them: take a new base backup now",
            files.len(),
            files.join(", ")
        );
        self.memory(|memory| memory.archive_gap = Some((Instant::now(), files.to_vec())));
    }

    /// Returns when this agent last lost WAL files for the archive, and their names.
    pub fn archive_gap(&self) -> Option<(Instant, Vec<String>)> {
        self.memory(|memory| memory.archive_gap.clone())
    }

    /// Returns how many kept WAL files the agent has tried to archive without success so far, and their directory.
    pub fn archive_backlog(&self) -> Option<(usize, PathBuf)> {
        self.memory(|memory| memory.archive_backlog.clone())
    }

    /// Archives files of a stopped server from `pg_wal`, up to the first failure. Returns the files that are left.
    async fn archive_in_place(
        &self,
        files: Vec<String>,
        problem: &mut String,
        until: &OperationLimit,
    ) -> Result<Vec<String>, Error> {
        let commands = self.archive_commands(until.deadline).await;
        let wal = self.settings().data_dir.join("pg_wal");
        for (index, file) in files.iter().enumerate() {
            match self.archive_file(&commands, &wal, file, until).await {
                Ok(()) => {
                    let (wal, file) = (wal.clone(), file.clone());
                    let done = move || mark_done(&wal, &file).map_err(Error::file("mark", file));
                    self.disk("writing archive_status", until.deadline, done)
                        .await?;
                }
                Err(error) if error.is_cancelled() => return Err(error),
                Err(error) => {
                    *problem = format!("{problem}; {}", describe(&error));
                    return Ok(files[index..].to_vec());
                }
            }
        }
        Ok(Vec::new())
    }

    /// Archives what is kept of a member that is about to be rewound, as far as this is quick: the server may need these files
    /// from the archive when it starts.
    pub(crate) async fn archive_before_rewind(&self, source: &Conninfo, until: &OperationLimit) {
        let deadline = Instant::now() + REWIND_DELAY;
        let until = OperationLimit {
            deadline: deadline.min(until.deadline),
            cancel: until.cancel.clone(),
        };
        let archived = async {
            match self.kept_wal(deadline).await? {
                Some(kept) => {
                    let history = self.history_of(source, deadline).await?;
                    self.archive_kept(&kept, &history, &until).await
                }
                None => Ok(()),
            }
        };
        if let Err(error) = archived.await {
            tracing::warn!(
                "WAL files still wait for the archive, and the rewind begins: {}",
                describe(&error)
            );
        }
    }

    async fn history_of(
        &self,
        primary: &Conninfo,
        deadline: Instant,
    ) -> Result<ClusterHistory, Error> {
        let replication = &self.settings().replication;
        let mut client = WalsenderClient::connect(primary, replication, deadline).await?;
        let timeline = client.identify_system(deadline).await?.timeline;
        let lines = match timeline {
            Timeline(1) => Vec::new(),
            _ => {
                let text = client.timeline_history(timeline, deadline).await?;
                parse_history(&text).map_err(|error| Error::NotPossible(error.to_string()))?
            }
        };
        Ok(ClusterHistory { timeline, lines })
    }

    /// Archives kept WAL files for as long as the agent runs.
    pub async fn archive_kept_wal_forever(self) {
        loop {
            if let Err(error) = self.archive_kept_wal().await {
                tracing::warn!("{}", describe(&error));
            }
            if timeout(RETRY_INTERVAL, KEPT.notified()).await.is_ok() {
                sleep(ATTEMPT_DELAY).await;
            }
        }
    }

    /// Archives the WAL files that this member kept, if its data are those of the cluster again.
    ///
    /// Errors: the first failure, with the directory of the files that are left.
    pub async fn archive_kept_wal(&self) -> Result<(), Error> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let Some(kept) = self.kept_wal(deadline).await? else {
            self.memory(|memory| memory.archive_backlog = None);
            return Ok(());
        };
        let control = self.control_file(deadline).await?.data;
        let stopped = !self.process(deadline).await?.is_alive();
        if stopped && control.state.is_a_primarys() {
            return Ok(());
        }
        let history = self
            .in_data_dir("reading the timeline history", deadline, move |data_dir| {
                let uncertain = WalMarker::Diverged.is_set(data_dir)
                    || WalMarker::FormerPrimary.is_set(data_dir)
                    || Unfinished::Rewind.is_marked(data_dir);
                match uncertain {
                    true => Ok(None),
                    false => newest_history(&data_dir.join("pg_wal")).map(Some),
                }
            })
            .await?;
        match history {
            Some(history) => {
                let until =
                    OperationLimit::deadline(Instant::now() + Duration::from_secs(24 * 3600));
                self.archive_kept(&kept, &history, &until).await
            }
            None => Ok(()),
        }
    }

    /// The directory with the kept WAL files of this cluster, if there is one.
    async fn kept_wal(&self, deadline: Instant) -> Result<Option<PathBuf>, Error> {
        let data_dir = self.settings().data_dir.clone();
        let place = beside(&data_dir);
        let exists = self.disk("looking for kept WAL", deadline, move || Ok(place.exists()));
        if !exists.await? {
            return Ok(None);
        }
        let control = self.control_file(deadline).await?.data;
        let kept = directory(&data_dir, control.system_identifier.as_ref());
        let place = kept.clone();
        let exists = self.disk("looking for kept WAL", deadline, move || Ok(place.exists()));
        Ok(exists.await?.then_some(kept))
    }

    async fn archive_kept(
        &self,
        kept: &Path,
        history: &ClusterHistory,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let Ok(_archiving) = ARCHIVING.try_lock() else {
            return Ok(());
        };
        let control = self.control_file(until.deadline).await?;
        let segment_size = control.fields.get(SEGMENT_SIZE);
        let segment_size = segment_size.and_then(|size| size.parse().ok()).unwrap_or(0);
        let commands = self.archive_commands(until.deadline).await;
        let (listed, history) = (kept.to_owned(), history.clone());
        let files = self
            .disk("reading kept WAL", until.deadline, move || {
                let judge = |file: String| {
                    let own = history_before(&listed, &file);
                    let included = history.includes(&file, own.as_deref(), segment_size);
                    (file, included)
                };
                Ok(waiting(&listed)?.into_iter().map(judge).collect::<Vec<_>>())
            })
            .await?;
        let report = |count: usize| {
            let backlog = (count > 0).then(|| (count, kept.to_owned()));
            self.memory(|memory| memory.archive_backlog = backlog);
        };
        // A command that hangs fails only after minutes.
        report(files.len());
        let (mut failures, mut left, mut first) = (0, 0, None);
        for (file, included) in files {
            let archived = match included {
                _ if failures == MAX_FAILURES => Ok(false),
                None => Ok(false),
                Some(false) => {
                    tracing::info!(
                        "WAL file {file} is not archived: the cluster's history does not include it"
                    );
                    Ok(true)
                }
                Some(true) => {
                    let archive = self.archive_file(&commands, kept, &file, until).await;
                    archive.map(|()| {
                        tracing::info!("archived WAL file {file}");
                        true
                    })
                }
            };
            match archived {
                Ok(true) => {
                    failures = 0;
                    let (kept, file) = (kept.to_owned(), file.clone());
                    self.disk("removing archived WAL", until.deadline, move || {
                        files::remove(&status(&kept, &file, "ready"))?;
                        // The history of a timeline is needed for as long as files of the timeline wait.
                        match file.ends_with(".history") {
                            true => Ok(()),
                            false => files::remove(&kept.join(file)),
                        }
                    })
                    .await?;
                }
                Ok(false) => left += 1,
                Err(error) => {
                    failures += 1;
                    left += 1;
                    first.get_or_insert(error);
                }
            }
        }
        report(left);
        if left == 0 {
            let kept = kept.to_owned();
            let _keeping = KEEPING.lock().await;
            return self
                .disk("removing archived WAL", until.deadline, move || {
                    // Others may have been kept meanwhile.
                    if !waiting(&kept)?.is_empty() {
                        return Ok(());
                    }
                    std::fs::remove_dir_all(&kept).map_err(Error::file("remove", &kept))?;
                    // Another cluster's files may be there.
                    let _ = kept.parent().map(std::fs::remove_dir);
                    Ok(())
                })
                .await;
        }
        match first {
            Some(error) => Err(Error::NotPossible(format!(
                "{left} WAL files in {} still wait for the archive: {}",
                kept.display(),
                describe(&error)
            ))),
            None => Ok(()),
        }
    }

    async fn archive_commands(&self, deadline: Instant) -> Commands {
        let value = async |name| {
            let value = self.value_after_start(name, deadline).await;
            value.unwrap_or_default()
        };
        let configured = value("restore_command").await;
        Commands {
            archive: value("archive_command").await,
            restore: self.restore_command(&configured),
        }
    }

    /// Archives one file, unless the archive has it. An archive command may overwrite what is there, so a different file of
    /// this name is an error.
    async fn archive_file(
        &self,
        commands: &Commands,
        wal: &Path,
        file: &str,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        if commands.archive.is_empty() {
            return Err(Error::Configuration("archive_command is empty".into()));
        }
        let data_dir = &self.settings().data_dir;
        let until = OperationLimit {
            deadline: until.deadline.min(Instant::now() + COMMAND_TIMEOUT),
            cancel: until.cancel.clone(),
        };
        if !commands.restore.is_empty() {
            let parent = wal.to_owned();
            let place = self
                .disk("creating a directory", until.deadline, move || {
                    let place = tempfile::Builder::new()
                        .prefix(".restored")
                        .tempdir_in(&parent);
                    place.map_err(Error::file("create a directory in", parent))
                })
                .await?;
            let restored =
                run_command(&commands.restore, file, data_dir, place.path(), &until).await;
            let (ours, theirs) = (wal.join(file), place.path().join(file));
            if restored.is_ok() {
                let compared = self
                    .disk(
                        "comparing WAL with the archive",
                        until.deadline,
                        move || {
                            let compared = compare(&ours, &theirs);
                            drop(place);
                            compared.map_err(Error::file("compare", ours))
                        },
                    )
                    .await?;
                match compared {
                    Comparison::Same => return Ok(()),
                    Comparison::Different => {
                        return Err(Error::NotPossible(format!(
                            "the archive already has a different file {file}: remove the wrong one of the two"
                        )));
                    }
                    // An interrupted archive command leaves such a file, and replaces it when it is run again.
                    Comparison::Incomplete => {}
                }
            }
        }
        run_command(&commands.archive, file, data_dir, wal, &until).await?;
        Ok(())
    }
}

enum Comparison {
    Same,
    Different,
    Incomplete,
}

/// Compares a WAL file with the archive's file of the same name.
fn compare(ours: &Path, theirs: &Path) -> io::Result<Comparison> {
    let (ours, theirs) = (File::open(ours)?, File::open(theirs)?);
    if theirs.metadata()?.len() < ours.metadata()?.len() {
        return Ok(Comparison::Incomplete);
    }
    let (mut ours, mut theirs) = (BufReader::new(ours), BufReader::new(theirs));
    loop {
        let (left, right) = (ours.fill_buf()?, theirs.fill_buf()?);
        let length = left.len().min(right.len());
        if left[..length] != right[..length] || length == 0 && left.len() != right.len() {
            return Ok(Comparison::Different);
        }
        if length == 0 {
            return Ok(Comparison::Same);
        }
        ours.consume(length);
        theirs.consume(length);
    }
}

/// `/var/lib/postgresql/15/main.unarchived`
fn beside(data_dir: &Path) -> PathBuf {
    let mut name = data_dir.as_os_str().to_owned();
    name.push(".unarchived");
    PathBuf::from(name)
}

/// The place for the files of one cluster: another one in the same data directory has files of the same names.
fn directory(data_dir: &Path, cluster: Option<&SystemIdentifier>) -> PathBuf {
    let cluster = cluster.map_or_else(|| "unknown".to_owned(), ToString::to_string);
    beside(data_dir).join(cluster)
}

fn status(wal: &Path, file: &str, status: &str) -> PathBuf {
    wal.join("archive_status").join(format!("{file}.{status}"))
}

/// The files that wait for the archive: timeline histories first, as PostgreSQL archives them.
fn waiting(wal: &Path) -> Result<Vec<String>, Error> {
    let directory = wal.join("archive_status");
    let entries = match std::fs::read_dir(&directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(source) => return Err(Error::file("read", directory)(source)),
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(Error::file("read", &directory))?;
        let name = entry.file_name();
        let file = name.to_str().and_then(|name| name.strip_suffix(".ready"));
        files.extend(file.map(str::to_owned));
    }
    files.sort_by_key(|file| (!file.ends_with(".history"), file.clone()));
    Ok(files)
}

/// Creates the directories, and returns how much of the disk must stay free: a rewind or a new copy needs space as well.
fn prepare(kept: &Path) -> io::Result<u64> {
    std::fs::create_dir_all(kept.join("archive_status"))?;
    sync(kept)?;
    Ok(free(kept)? / 2)
}

fn free(directory: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(disk.f_bavail * disk.f_frsize)
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Copies a file, durably, and marks it as archived in the data directory.
fn keep(wal: &Path, kept: &Path, file: &str, reserve: u64) -> io::Result<()> {
    let history = format!("{}.history", file.get(..8).unwrap_or_default());
    for name in [history.as_str(), file] {
        match copy(wal, kept, name, reserve) {
            Err(error) if name != file && error.kind() == io::ErrorKind::NotFound => {}
            copied => copied?,
        }
    }
    File::create(status(kept, file, "ready"))?.sync_all()?;
    sync(kept)?;
    sync(&kept.join("archive_status"))?;
    mark_done(wal, file)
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

fn mark_done(wal: &Path, file: &str) -> io::Result<()> {
    std::fs::rename(status(wal, file, "ready"), status(wal, file, "done"))
}

/// The timelines before that of a file, as the member that wrote the file knew them.
fn history_before(wal: &Path, file: &str) -> Option<Vec<HistoryLine>> {
    let timeline = file.get(..8)?;
    if timeline == "00000001" {
        return Some(Vec::new());
    }
    let text = read_lossy(wal.join(format!("{timeline}.history"))).ok()?;
    parse_history(&text).ok()
}

/// The history of the newest timeline that `pg_wal` has one of.
fn newest_history(wal: &Path) -> Result<ClusterHistory, Error> {
    let entries = std::fs::read_dir(wal).map_err(Error::file("read", wal))?;
    let timeline = |entry: std::fs::DirEntry| {
        let name = entry.file_name();
        let timeline = name.to_str()?.strip_suffix(".history")?;
        Timeline::known(u64::from_str_radix(timeline, 16).ok()?)
    };
    let newest = entries.flatten().filter_map(timeline).max();
    let Some(timeline) = newest else {
        return Ok(ClusterHistory {
            timeline: Timeline(1),
            lines: Vec::new(),
        });
    };
    let path = wal.join(format!("{:08X}.history", timeline.0));
    let text = read_lossy(&path).map_err(Error::file("read", &path))?;
    let lines = parse_history(&text).map_err(|error| Error::BadFile {
        path,
        problem: error.to_string(),
    })?;
    Ok(ClusterHistory { timeline, lines })
}

fn describe(error: &Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use primacy_model::Lsn;

    use super::*;

    fn lines(switches: &[(u32, u64)]) -> Vec<HistoryLine> {
        let line = |(timeline, lsn): &(u32, u64)| HistoryLine {
            timeline: Timeline(*timeline),
            switch_lsn: Lsn(*lsn),
            reason: String::new(),
        };
        switches.iter().map(line).collect()
    }

    #[test]
    fn only_files_of_the_clusters_history_are_archived() {
        const SEGMENT: u64 = 16 << 20;
        // Timeline 1 ends in segment 5, timeline 2 in segment 7; timeline 3 was abandoned.
        let history = ClusterHistory {
            timeline: Timeline(4),
            lines: lines(&[(1, 5 * SEGMENT + 100), (2, 7 * SEGMENT)]),
        };
        let (first, second) = (lines(&[]), lines(&[(1, 5 * SEGMENT + 100)]));
        let elsewhere = lines(&[(1, 4 * SEGMENT)]);
        for (file, own, included) in [
            ("000000010000000000000004", &first, Some(true)),
            ("000000010000000000000005", &first, Some(false)),
            ("000000010000000000000005.partial", &first, Some(true)),
            ("000000010000000000000006", &first, Some(false)),
            ("000000020000000000000006", &second, Some(true)),
            ("000000020000000000000007", &second, Some(false)),
            ("000000020000000000000006", &elsewhere, Some(false)),
            ("00000002.history", &second, Some(true)),
            ("00000002.history", &elsewhere, Some(false)),
            ("000000030000000000000006", &second, Some(false)),
            ("000000040000000000000009", &history.lines, Some(true)),
            ("000000040000000000000009", &second, Some(false)),
            ("000000050000000000000009", &second, None),
        ] {
            let found = history.includes(file, Some(own), SEGMENT);
            assert_eq!(found, included, "{file} after {own:?}");
        }
    }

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
