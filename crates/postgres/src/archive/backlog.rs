//! Archives the WAL files that this member has kept beside its data directory.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::{ArchivedWal, Lsn};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::disposition::{Attempt, Disposition, Evidence, Outcome, Proof, Verdict};
use super::file::Push;
use super::keep::{KEEPING, KEPT, directories};
use super::status::{status, waiting};
use super::timelines::{ClusterHistory, history_before, newest_history};
use super::{CHECK_TIMEOUT, describe};
use crate::config::files;
use crate::data::backup_label::is_backup;
use crate::data::unfinished::Unfinished;
use crate::{Conninfo, Error, OperationLimit, Server, WalMarker, WalsenderClient};

/// Time between two attempts to archive what is left. PostgreSQL's archiver waits as long.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Time from the end of a copy to the next attempt. Meanwhile the marker of the former primary is removed, which prevents archiving.
const ATTEMPT_DELAY: Duration = Duration::from_secs(2);
/// Maximum time that a rewind waits for the archive. The agent archives the rest afterwards.
const REWIND_DELAY: Duration = Duration::from_secs(10);
/// Held while files are archived: two commands for one file could write to the same place.
static ARCHIVING: Mutex<()> = Mutex::const_new(());

impl Server {
    /// Returns how many kept WAL files the agent has tried to archive without success so far, and their directory.
    pub fn archive_backlog(&self) -> Option<(usize, PathBuf)> {
        self.memory(|memory| memory.archive_backlog.clone())
    }

    /// Records the progress of the archive that `/status` shows, and the address of the leader if that is another member.
    pub fn set_archived_by_leader(&self, archived: Option<ArchivedWal>, leader: Option<Conninfo>) {
        let is_due = self.memory(|memory| {
            memory.archiving_leader = leader;
            let before = std::mem::replace(&mut memory.archived_by_leader, archived);
            let [old, new] =
                [&before, &memory.archived_by_leader].map(|it| Some(it.as_ref()?.timeline));
            old != new || memory.archive_backlog.is_some() && before != memory.archived_by_leader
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
            for kept in self.kept_wal(deadline).await? {
                let history = self.history_of(source, deadline).await?;
                self.archive_kept(&kept, &history, true, &until).await?;
            }
            Ok::<_, Error>(())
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

    /// Archives the WAL files that this member kept. Until its data is that of the cluster again, the leader's history selects them.
    ///
    /// Errors: the first failure, with the directory of the files that are left.
    pub async fn archive_kept_wal(&self) -> Result<(), Error> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let leader = self.memory(|memory| memory.archiving_leader.clone());
        let read = |data_dir: &Path| {
            // The files in a backup are its source's. A new copy gets its control file last.
            let is_own = data_dir.join("global/pg_control").exists() && !is_backup(data_dir);
            Ok((
                is_own && waiting(&data_dir.join("pg_wal")).is_ok_and(|it| !it.is_empty()),
                WalMarker::Diverged.is_set(data_dir) || WalMarker::FormerPrimary.is_set(data_dir),
                Unfinished::Rewind.is_marked(data_dir),
            ))
        };
        let (has_waiting, is_marked, is_rewinding) = self
            .in_data_dir("reading archive_status", deadline, read)
            .await?;
        if self.kept_wal(deadline).await?.is_empty() {
            self.memory(|memory| memory.archive_backlog = None);
            if !has_waiting || leader.is_none() {
                return Ok(());
            }
        }
        if is_rewinding {
            return Ok(());
        }
        let was_primary = self
            .control_file(deadline)
            .await?
            .data
            .state
            .is_a_primarys();
        let has_rejoined = !is_marked && (!was_primary || self.process(deadline).await?.is_alive());
        let until = OperationLimit::deadline(Instant::now() + Duration::from_secs(24 * 3600));
        let history = match leader {
            _ if has_rejoined => {
                let read = |data_dir: &Path| newest_history(&data_dir.join("pg_wal"));
                self.in_data_dir("reading the timeline history", deadline, read)
                    .await?
            }
            Some(leader) => {
                // Other problems report a leader that cannot be reached.
                let Ok(history) = self.history_of(&leader, deadline).await else {
                    return Ok(());
                };
                if has_waiting {
                    self.relieve_disk(&history, until.deadline).await?;
                }
                history
            }
            None => return Ok(()),
        };
        let mut result = Ok(());
        for kept in self.kept_wal(until.deadline).await? {
            result = result.and(
                self.archive_kept(&kept, &history, has_rejoined, &until)
                    .await,
            );
        }
        result
    }

    /// Returns the directories with the kept WAL files of this cluster.
    async fn kept_wal(&self, deadline: Instant) -> Result<Vec<PathBuf>, Error> {
        let has_any =
            |data_dir: &Path| {
                Ok((directories(data_dir, None).iter())
                    .any(|it| it.parent().is_some_and(Path::exists)))
            };
        if !self
            .in_data_dir("looking for kept WAL", deadline, has_any)
            .await?
        {
            return Ok(Vec::new());
        }
        let system = self.control_file(deadline).await?.data.system_identifier;
        self.in_data_dir("looking for kept WAL", deadline, move |data_dir| {
            let places = directories(data_dir, system.as_ref()).into_iter();
            Ok(places.filter(|it| it.exists()).collect())
        })
        .await
    }

    /// Archives and deletes the files in `kept`, as [`super::disposition`] decides.
    async fn archive_kept(
        &self,
        kept: &Path,
        history: &ClusterHistory,
        adopted: bool,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let Ok(_archiving) = tokio::time::timeout_at(until.deadline, ARCHIVING.lock()).await else {
            return Ok(());
        };
        let control = self.control_file(until.deadline).await?;
        let segment_size = self.segment_size(until.deadline).await?;
        let commands = self.archive_commands(until.deadline).await;
        let leaders = self.memory(|memory| memory.archived_by_leader.clone());
        let leaders = leaders.filter(|it| {
            it.timeline == history.timeline
                && Some(&it.system) == control.data.system_identifier.as_ref()
        });
        let is_archived_by_leader = |file: &str| {
            let known = leaders.as_ref().zip(history.position(file, segment_size));
            known.is_some_and(|(it, start)| (it.since..it.until).contains(&Lsn(start)))
        };
        let is_needed = |file: &str| history.position(file, segment_size).is_some();
        let (listed, history) = (kept.to_owned(), history.clone());
        let files = self
            .disk("reading kept WAL", until.deadline, move || {
                let judge = |file: String| {
                    let own = history_before(&listed, &file);
                    let disposition =
                        history.disposition(&file, own.as_deref(), segment_size, adopted);
                    (file, disposition)
                };
                Ok(waiting(&listed)?.into_iter().map(judge).collect::<Vec<_>>())
            })
            .await?;
        let report = |count: usize| {
            self.memory(|memory| match count {
                0 => drop(memory.archive_backlog.take_if(|it| it.1 == kept)),
                _ => memory.archive_backlog = Some((count, kept.to_owned())),
            });
        };
        // A command that hangs fails only after minutes.
        report(files.len());
        let (mut attempt, mut left, mut first) = (Attempt::default(), files.len(), None);
        let mut files = VecDeque::from_iter(
            files
                .into_iter()
                .map(|(file, disposition)| (file, disposition, false)),
        );
        while !attempt.has_ended()
            && let Some((file, disposition, is_repeated)) = files.pop_front()
        {
            match disposition {
                Disposition::Keep => continue,
                Disposition::Discard => tracing::info!(
                    "WAL file {file} is not archived: the cluster's history does not include it"
                ),
                Disposition::Archive => {
                    let (outcome, error) =
                        outcome_of(self.archive_file(&commands, kept, &file, until).await);
                    let evidence = Evidence {
                        is_archived_by_leader: is_archived_by_leader(&file),
                        is_needed_for_recovery: is_needed(&file),
                        was_looked_up: commands.can_restore(),
                        is_repeated,
                    };
                    match attempt.judge(outcome, evidence) {
                        Verdict::Delete(proof) => log_archived(&file, proof),
                        Verdict::Repeat => {
                            files.push_back((file, disposition, true));
                            continue;
                        }
                        Verdict::Keep => {
                            first = first.or(error);
                            continue;
                        }
                    }
                }
            }
            let kept = kept.to_owned();
            self.disk("removing archived WAL", until.deadline, move || {
                remove_kept(&kept, &file)
            })
            .await?;
            left -= 1;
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

fn outcome_of(pushed: Result<Push, Error>) -> (Outcome, Option<Error>) {
    match pushed {
        Ok(Push::Accepted) => (Outcome::Accepted, None),
        Ok(Push::MaybeDuplicate(error)) => (Outcome::MaybeDuplicate, Some(error)),
        Err(error @ Error::Command(_)) => (Outcome::CommandFailed, Some(error)),
        Err(error) => (Outcome::NotTried, Some(error)),
    }
}

fn log_archived(file: &str, proof: Proof) {
    match proof {
        Proof::Accepted => tracing::info!("archived WAL file {file}"),
        Proof::Duplicate => tracing::info!("the archive already has WAL file {file}"),
        Proof::LeadersReport => tracing::info!("the leader has archived WAL file {file}"),
    }
}

fn remove_kept(kept: &Path, file: &str) -> Result<(), Error> {
    files::remove(&status(kept, file, "ready"))?;
    // The history of a timeline is needed for as long as files of the timeline wait.
    match file.ends_with(".history") {
        true => Ok(()),
        false => files::remove(&kept.join(file)),
    }
}
