//! Saves the commits that the repair of diverged data is about to erase: their number, their WAL, and their rows.
//!
//! The WAL shows where lost transactions wrote. The data, started as a private standby, prints the rows that they left there. The leader
//! prints the rows that they replaced, unless it has changed them too. No row is decoded or merged here.
//!
//! Nothing may prevent the repair. Each step has a deadline, and its error becomes an entry of the report.

mod archived;
mod directory;
mod fork;
mod load;
mod places;
mod private;
mod records;
mod report;
mod rows;
mod segments;
mod tables;

use std::fs::File;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{DataDirectory, LostCommits, Lsn, Promotion, chain};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::directory::Directory;
pub use self::directory::Salvaged;
use self::fork::Fork;
pub(crate) use self::private::ARGUMENT as PRIVATE_SERVER_ARGUMENT;
use self::records::Commits;
use self::report::{Missing, Report};
use self::segments::Segments;
use crate::data::backup_label::is_backup;
use crate::health::observe::data_directory;
use crate::{Conninfo, Error, OperationLimit, Server, WalMarker};

/// The format of the files that this release writes.
const FORMAT: u32 = 5;
/// Maximum time for operations on small files. The report is also written after the timeout.
const FILES_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum attempts to read the rows. If reading them ends the agent, for example for lack of memory, the repair must still begin.
const MAX_ATTEMPTS: u32 = 3;

#[derive(Clone, Debug)]
pub struct SalvageRequest {
    /// The server whose history the data is about to get.
    pub leader: Conninfo,
    pub leader_name: String,
    /// A comparison has found a divergence. Otherwise only the timelines or a marker show one.
    pub has_diverged: bool,
    pub cancel: CancellationToken,
}

/// The WAL that the leader lacks.
struct Diverged {
    segments: Segments,
    fork: Fork,
    /// Otherwise `fork` is only the start of the local WAL.
    is_fork_known: bool,
    commits: Commits,
}

impl Server {
    /// Saves what the leader lacks, and returns what that was. Returns `None` if the data has not diverged, if an earlier call has saved
    /// it, and after a cancellation. The server must be stopped. It is stopped afterwards too, but may need a crash recovery.
    ///
    /// `promotion` yields the promotion that has left the commits behind, with its position. Its argument is the fork, or `None` for the
    /// leader's last promotion. If the application cannot miss the commits, only the WAL is kept.
    pub async fn salvage<F: Future<Output = Option<(Promotion, Lsn)>>>(
        &self,
        request: &SalvageRequest,
        promotion: impl FnOnce(Option<Lsn>) -> F,
    ) -> Option<LostCommits> {
        let until = OperationLimit {
            deadline: Instant::now() + self.settings().salvage.timeout,
            cancel: request.cancel.clone(),
        };
        let mut report = Report {
            format: FORMAT,
            leader: request.leader_name.clone(),
            saved_at: Timestamp::now(),
            ..Report::default()
        };
        let mut request = request.clone();
        if request.leader.addresses().len() > 1
            && let Ok((primary, _)) = self
                .find_primary(&request.leader, halfway(until.deadline))
                .await
        {
            request.leader = primary;
        }
        let counted = self.count_lost_commits(&request, &mut report, &until);
        let counted = until.cancel.run_until_cancelled(counted).await?;
        let Some(diverged) = report.note(Missing::Count, None, counted) else {
            return Some(self.remember_salvage(&report, None));
        };
        let diverged = diverged?;
        if report.commits == Some(0) {
            return Some(report.summary(None));
        }
        if diverged.fork.is_promotion {
            let promotion =
                promotion((!diverged.fork.is_last_promotion).then_some(diverged.fork.lsn));
            // What a standby has confirmed says nothing about a later timeline of this member.
            let has_ended_there = diverged.segments.timeline() == diverged.fork.timeline;
            report.promotion = match promotion.await.filter(|(_, at)| *at >= diverged.fork.lsn) {
                Some((Promotion::Confirmed, _))
                    if has_ended_there && !self.overrides_standby_names(&until).await =>
                {
                    Promotion::Confirmed
                }
                Some((Promotion::Restore, _)) => Promotion::Restore,
                _ => Promotion::Unconfirmed,
            };
        }

        let soon = || Instant::now() + FILES_TIMEOUT;
        let (settings, new) = (self.settings(), report.clone());
        let open = move || Directory::open(&settings, &new);
        let opened = self.disk("creating a directory", soon(), open).await;
        let Some((mut directory, earlier)) = report.note(Missing::Wal, None, opened) else {
            return Some(self.remember_salvage(&report, None));
        };
        if earlier.as_ref().is_some_and(|it| it.finished) {
            return None;
        }
        report.attempts = earlier.map_or(0, |it| it.attempts) + 1;
        self.write_unfinished(&directory, &report, Missing::Wal)
            .await;
        let kept = self.keep_wal(&diverged, &mut directory, &mut report.wal, &until);
        let kept = until.cancel.run_until_cancelled(kept).await?;
        report.note(Missing::Wal, None, kept);
        if report.promotion == Promotion::Unconfirmed && diverged.commits.count > 0 {
            self.write_unfinished(&directory, &report, Missing::Rows)
                .await;
            let saved = match report.attempts {
                _ if directory.limit == 0 => Err(directory.full()),
                ..=MAX_ATTEMPTS => {
                    self.save_rows(
                        &diverged,
                        &request.leader,
                        &mut directory,
                        &mut report,
                        &until,
                    )
                    .await
                }
                _ => Err(Error::NotPossible(format!(
                    "the agent was interrupted in {MAX_ATTEMPTS} attempts"
                ))),
            };
            if until.cancel.is_cancelled() {
                // Only attempts that end the agent are limited.
                report.attempts -= 1;
                self.write_unfinished(&directory, &report, Missing::Rows)
                    .await;
                return None;
            }
            report.note(Missing::Rows, None, saved);
            let script = load::script(&report);
            let written = self.write_into(&directory, "load.sql", script, soon());
            let written = written.await;
            report.note(Missing::Rows, None, written);
        }
        report.finished = true;
        let written = self.write_report(&directory, &report, soon()).await;
        let written = report.note(Missing::Rows, None, written);
        Some(self.remember_salvage(&report, written.map(|()| &directory)))
    }

    /// Returns whether `ALTER SYSTEM` may have let commits succeed without a standby.
    async fn overrides_standby_names(&self, until: &OperationLimit) -> bool {
        let read = self.in_data_dir("reading postgresql.auto.conf", until.deadline, |data_dir| {
            let text = crate::read_lossy(data_dir.join("postgresql.auto.conf"));
            Ok(text.is_ok_and(|it| it.contains("synchronous_standby_names")))
        });
        read.await.unwrap_or(true)
    }

    /// Finds the fork and the commits after it. It takes at most half of the time, so that the WAL can be kept in any case.
    async fn count_lost_commits(
        &self,
        request: &SalvageRequest,
        report: &mut Report,
        until: &OperationLimit,
    ) -> Result<Option<Diverged>, Error> {
        let until = &OperationLimit {
            deadline: halfway(until.deadline),
            cancel: until.cancel.clone(),
        };
        let marked = self.in_data_dir("reading markers", until.deadline, |data_dir| {
            // The files of a base backup or of a rewind are the source's.
            let is_own = data_directory(data_dir) == DataDirectory::Valid && !is_backup(data_dir);
            let markers = [WalMarker::Diverged, WalMarker::NewerCopy];
            Ok(is_own.then(|| markers.iter().any(|it| it.is_set(data_dir))))
        });
        let is_half_rewound = self.memory(|memory| memory.rewinding);
        let Some(is_marked) = marked.await?.filter(|_| !is_half_rewound) else {
            return Ok(None);
        };
        let has_diverged = request.has_diverged || is_marked;
        let listed = async {
            let control = self.control_file(until.deadline).await?;
            let segments = self.segments(&control, until.deadline).await?;
            Ok((control.data.system_identifier, segments))
        };
        let (system, mut segments) = match listed.await {
            Err(error) if !has_diverged => return Ok(not_compared(&error)),
            listed => listed?,
        };
        let found = self.find_fork(
            &segments,
            &request.leader,
            has_diverged,
            halfway(until.deadline),
        );
        let known = match found.await {
            Ok(None) | Err(Error::OtherSystem { .. }) => return Ok(None),
            Err(error) if !has_diverged => return Ok(not_compared(&error)),
            found => report.note(Missing::Count, None, found).flatten(),
        };
        let fork = known.unwrap_or(Fork {
            timeline: segments.timeline(),
            lsn: segments.start(),
            is_promotion: false,
            is_last_promotion: false,
        });
        let mut commits = Commits::default();
        if known.is_some() {
            // A rewind has fetched this WAL already. A new copy does not need it, so the limits of the salvage apply.
            let removed = fork.lsn.behind(segments.start());
            if (1..=self.settings().salvage.max_size).contains(&removed) {
                let limit = OperationLimit {
                    deadline: halfway(until.deadline),
                    cancel: until.cancel.clone(),
                };
                let fetched = self.fetch_removed_wal(&mut segments, fork.lsn, &limit);
                if let Err(error) = fetched.await {
                    tracing::warn!(
                        "cannot fetch removed WAL from the archive: {}",
                        chain(&error)
                    );
                }
            }
            let (range, add) = ((fork.lsn, segments.last), Commits::add);
            let read = self.read_records(
                &segments,
                range,
                Some("Transaction"),
                |it| add(&mut commits, it),
                until,
            );
            let mut read = read.await;
            if read.is_ok() && fork.lsn < segments.start() {
                let (fork, start) = (fork.lsn, segments.start());
                let text = format!("PostgreSQL has removed the WAL from {fork} to {start}");
                read = Err(Error::NotPossible(text));
            }
            let is_counted = report.note(Missing::Count, None, read).is_some();
            report.commits = is_counted.then_some(commits.count);
        }
        report.system = system.map(|it| it.to_string()).unwrap_or_default();
        (report.timeline, report.lsn) = (fork.timeline.0, fork.lsn.to_string());
        (report.first_commit, report.last_commit) = commits.period.unzip();
        // A fork that only the content shows can be before the end of the leader's timeline.
        let is_in_history = fork.is_last_promotion && fork.timeline == segments.timeline();
        let last = report.commits.map(|_| commits.last.to_string());
        report.last_commit_lsn = last.filter(|_| is_in_history);
        Ok(Some(Diverged {
            segments,
            fork,
            is_fork_known: known.is_some(),
            commits,
        }))
    }

    /// Copies the segments from the fork on, and the history files. If they do not all fit, half of the space is left to the rows.
    async fn keep_wal(
        &self,
        diverged: &Diverged,
        directory: &mut Directory,
        kept: &mut Vec<String>,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let segments = &diverged.segments;
        let mut numbers = Vec::from_iter(segments.from(diverged.fork.lsn));
        if !diverged.is_fork_known {
            numbers.reverse();
        }
        let fits = numbers.len() as u64 * segments.size <= directory.limit;
        if !fits {
            numbers.truncate((directory.limit / 2 / segments.size) as usize);
        }
        directory.reserve(numbers.len() as u64 * segments.size)?;
        let histories = segments
            .lineage
            .iter()
            .skip(1)
            .filter(|_| !numbers.is_empty());
        let histories = histories.filter(|(_, end)| *end >= diverged.fork.lsn);
        let histories = histories.map(|(timeline, _)| format!("{:08X}.history", timeline.0));
        let names = Vec::from_iter(numbers.iter().map(|it| segments.name(*it)).chain(histories));
        for name in names {
            let (from, to) = (segments.directory.join(&name), directory.path.join(&name));
            let copy = move || {
                let copied = std::fs::copy(&from, &to).and_then(|_| File::open(&to)?.sync_all());
                if copied.is_err() {
                    let _ = std::fs::remove_file(&to);
                }
                copied.map_err(Error::file("copy", from))
            };
            self.disk("copying WAL", until.deadline, copy).await?;
            kept.push(name);
        }
        fits.then_some(()).ok_or_else(|| directory.full())
    }

    /// Writes the report that stays if the agent ends during the next step.
    async fn write_unfinished(&self, directory: &Directory, report: &Report, missing: Missing) {
        let mut report = report.clone();
        report.incomplete.push(report::Gap {
            missing,
            of: None,
            reason: "the agent has not finished".into(),
        });
        let deadline = Instant::now() + FILES_TIMEOUT;
        if let Err(error) = self.write_report(directory, &report, deadline).await {
            tracing::warn!("{}", chain(&error));
        }
    }

    fn remember_salvage(&self, report: &Report, directory: Option<&Directory>) -> LostCommits {
        let lost = report.summary(directory.map(|it| &*it.path));
        let unwritten = Salvaged {
            lost: lost.clone(),
            is_finished: true,
            last_commit: report.last_commit_position(),
        };
        self.memory(|memory| {
            memory.lost_commits += lost.count.unwrap_or(0);
            if directory.is_none() {
                memory.unwritten_salvage = Some((report.saved_at, unwritten));
            }
        });
        lost
    }
}

/// An operator also replaces data that is too damaged to be read, and that nothing shows to have diverged.
fn not_compared(error: &Error) -> Option<Diverged> {
    let error = chain(error);
    tracing::warn!("cannot find out whether the data has commits that the leader lacks: {error}");
    None
}

fn halfway(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}
