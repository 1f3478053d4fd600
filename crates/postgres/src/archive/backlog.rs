//! Archives the WAL files that this member has kept beside its data directory.

use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::{ArchivedWal, Lsn};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::keep::{KEEPING, KEPT, beside, directory};
use super::status::{status, waiting};
use super::timelines::{ClusterHistory, history_before, newest_history};
use super::{CHECK_TIMEOUT, describe};
use crate::unfinished::Unfinished;
use crate::{Conninfo, Error, OperationLimit, Server, WalMarker, WalsenderClient, files};

/// Time between two attempts to archive what is left. PostgreSQL's archiver waits as long.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Time from the end of a copy to the next attempt. Meanwhile the marker of the former primary is removed, which prevents archiving.
const ATTEMPT_DELAY: Duration = Duration::from_secs(2);
/// Maximum time that a rewind waits for the archive. The agent archives the rest afterwards.
const REWIND_DELAY: Duration = Duration::from_secs(10);
/// Consecutive failures after which an attempt ends: the archive is probably unavailable.
const MAX_FAILURES: u32 = 3;
/// Held while files are archived: two commands for one file could write to the same place.
static ARCHIVING: Mutex<()> = Mutex::const_new(());

impl Server {
    /// Returns how many kept WAL files the agent has tried to archive without success so far, and their directory.
    pub fn archive_backlog(&self) -> Option<(usize, PathBuf)> {
        self.memory(|memory| memory.archive_backlog.clone())
    }

    /// Records the progress of the archive that `/status` shows.
    pub fn set_archived_by_leader(&self, archived: Option<ArchivedWal>) {
        let is_due = self.memory(|memory| {
            let before = std::mem::replace(&mut memory.archived_by_leader, archived);
            memory.archive_backlog.is_some() && before != memory.archived_by_leader
        });
        if is_due {
            KEPT.notify_one();
        }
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
        let lines = client.history(timeline, deadline).await?;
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
        let segment_size = self.segment_size(until.deadline).await?;
        let commands = self.archive_commands(until.deadline).await;
        // Many commands fail for a file that is already there. Without restore_command, only the leader's report shows that.
        let leaders = self.memory(|memory| memory.archived_by_leader.clone());
        let leaders = leaders.filter(|it| {
            !commands.can_restore()
                && it.timeline == history.timeline
                && Some(&it.system) == control.data.system_identifier.as_ref()
        });
        let is_duplicate = |file: &str| {
            let known = leaders.as_ref().zip(history.position(file, segment_size));
            known.is_some_and(|(it, start)| (it.since..it.until).contains(&Lsn(start)))
        };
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
                    match archive {
                        Ok(()) => {
                            tracing::info!("archived WAL file {file}");
                            Ok(true)
                        }
                        Err(_) if is_duplicate(&file) => {
                            tracing::info!("the leader has archived WAL file {file}");
                            Ok(true)
                        }
                        Err(error) => Err(error),
                    }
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
}
