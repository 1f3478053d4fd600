//! Hands inherited WAL files to PostgreSQL's archiver, and keeps duplicates from blocking it.
//!
//! The archiver works with every command and library, but repeats a failing file forever. Commands such as `test ! -f … && cp` fail for
//! a file that the former primary has archived. So the files are parked after a failure, and the primary's own WAL passes them.
//! A file counts as a duplicate only if the archive accepts other files meanwhile, and `restore_command`, if there is one, returns it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::file::Archived;
use super::inherit::Inheritance;
use super::status::{is_pending, park, queue, settle};
use super::timelines::is_segment;
use super::{CHECK_TIMEOUT, describe};
use crate::process::postmaster;
use crate::{Error, OperationLimit, Server};

/// Time between two readings of the archiver's statistics. PostgreSQL repeats a failed command after a second.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Failures of one file, each followed by the success of another, that do not count as outages of the archive.
const MAX_REFUSALS: u32 = 2;

/// The last results in `pg_stat_archiver`. The times are only compared for equality.
struct Attempts {
    archived_at: String,
    failed_at: String,
    failed_file: String,
}

/// A file for which the archiver has failed.
struct Failure {
    index: usize,
    /// Earlier failures of this file after which the archive has accepted another.
    refusals: u32,
    /// The statistics at the failure, until the archive has accepted another file.
    attempts: Option<Attempts>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Queue,
    IsArchived,
    AssumeArchived,
    /// The archive has other content under this name. A command might overwrite it.
    Conflicts,
    /// The archive lacks the file, and does not accept it.
    IsRefused,
}

fn verdict(archived: Archived, refusals: u32) -> Verdict {
    match archived {
        Archived::Different => Verdict::Conflicts,
        _ if refusals < MAX_REFUSALS => Verdict::Queue,
        Archived::Same => Verdict::IsArchived,
        Archived::Unknown => Verdict::AssumeArchived,
        Archived::Incomplete | Archived::NotReturned => Verdict::IsRefused,
    }
}

impl Server {
    /// Returns when no inherited file waits for PostgreSQL's archiver. Waits for as long as the archive is unavailable.
    pub(super) async fn archive_inherited(&self, inheritance: &Inheritance) -> Result<(), Error> {
        // Without a published position, the files are tried singly, from the newest back to the first that the archive has.
        let goes_back = inheritance.is_unbounded();
        let files: Arc<[String]> = match goes_back {
            true => inheritance.files.iter().rev().cloned().collect(),
            false => Arc::clone(&inheritance.files),
        };
        let (mut next, mut failure) = (0, None::<Failure>);
        let mut refuses_duplicates = false;
        loop {
            next = self.first_pending(&files, next).await?;
            if next == files.len() {
                return Ok(());
            }
            let (index, refusals) = failure
                .as_ref()
                .map_or((next, 0), |it| (it.index, it.refusals));
            let file = &files[index];
            let mut settled = match goes_back && is_segment(file) {
                true => &files[index..],
                false => &files[index..=index],
            };
            let archived = self.look_up_inherited(file).await;
            let is_same = archived == Archived::Same;
            match verdict(archived, refusals) {
                // Each trial costs two WAL files.
                Verdict::Queue if is_same && refuses_duplicates => {}
                Verdict::Queue => {
                    // Another command might overwrite the next file, so that is compared first.
                    let batch = if goes_back || is_same && self.may_refuse_duplicates().await {
                        &files[index..=index]
                    } else {
                        &files[next..]
                    };
                    failure = self.try_again(&files, batch, failure).await?;
                    if failure.is_some() || !is_same {
                        continue;
                    }
                }
                Verdict::IsArchived => refuses_duplicates = true,
                Verdict::AssumeArchived => {
                    tracing::warn!(
                        "the archive accepts other files, but not {file}: assuming that the former primary has archived it. With a \
                     restore_command, the agent would verify that"
                    );
                    self.doubt(inheritance, file).await?;
                }
                Verdict::Conflicts => {
                    self.give_up(inheritance, file).await;
                    settled = &files[index..=index];
                }
                Verdict::IsRefused => {
                    tracing::error!(
                        "the archive accepts other files, but neither accepts nor returns all of {file}. Remove an incomplete file of \
                         this name from the archive"
                    );
                    self.record_gap(file, file, None);
                    self.give_up(inheritance, file).await;
                    settled = &files[index..=index];
                }
            }
            self.mark(settled.into(), settle).await?;
            failure = None;
        }
    }

    /// Takes the next step for files that the archive may lack. After a failure, the archive must first accept another file.
    async fn try_again(
        &self,
        files: &Arc<[String]>,
        batch: &[String],
        mut last: Option<Failure>,
    ) -> Result<Option<Failure>, Error> {
        if let Some(failure) = &mut last
            && let Some(attempts) = failure.attempts.take()
        {
            failure.refusals = match self.wait_for_other_file(files, attempts).await? {
                true => failure.refusals + 1,
                false => 0,
            };
            return Ok(last);
        }
        let mut failure = self.offer(files, batch.into()).await?;
        if let Some((failure, last)) = failure.as_mut().zip(last)
            && failure.index == last.index
        {
            failure.refusals = last.refusals;
        }
        Ok(failure)
    }

    /// Returns the index of the first file from `start` on that is not archived, or else the number of files.
    pub(super) async fn first_pending(
        &self,
        files: &Arc<[String]>,
        start: usize,
    ) -> Result<usize, Error> {
        let files = Arc::clone(files);
        self.in_data_dir("reading archive_status", soon(), move |data_dir| {
            let wal = data_dir.join("pg_wal");
            let first = (start..files.len()).find(|it| is_pending(&wal, &files[*it]));
            Ok(first.unwrap_or(files.len()))
        })
        .await
    }

    async fn may_refuse_duplicates(&self) -> bool {
        self.archive_commands(soon()).await.may_refuse_duplicates()
    }

    async fn look_up_inherited(&self, file: &str) -> Archived {
        let commands = self.archive_commands(soon()).await;
        let (wal, scratch) = (
            self.settings().data_dir.join("pg_wal"),
            std::env::temp_dir(),
        );
        let until = OperationLimit::deadline(soon());
        let found = self.look_up(&commands, &wal, file, &scratch, &until).await;
        found.unwrap_or_else(|error| {
            tracing::debug!("cannot ask the archive for WAL: {}", describe(&error));
            Archived::NotReturned
        })
    }

    /// Leaves a file that the archiver cannot archive to the agent, which reports it and keeps trying.
    async fn give_up(&self, inheritance: &Inheritance, file: &str) {
        if let Err(error) = self.set_aside(file, &inheritance.system).await {
            tracing::warn!("cannot keep WAL for the archive: {}", describe(&error));
            self.record_gap(file, file, None);
        }
    }

    /// Queues a batch, and waits until it is archived. If any of `files` fails before that, parks them all.
    async fn offer(
        &self,
        files: &Arc<[String]>,
        batch: Arc<[String]>,
    ) -> Result<Option<Failure>, Error> {
        let mut before = self.archiver_attempts().await?;
        self.mark(Arc::clone(&batch), queue).await?;
        self.wake_archiver().await?;
        let mut next = 0;
        loop {
            sleep(POLL_INTERVAL).await;
            next = self.first_pending(&batch, next).await?;
            if next == batch.len() {
                tracing::info!("archived {} WAL files of earlier timelines", batch.len());
                return Ok(None);
            }
            let attempts = self.archiver_attempts().await?;
            if attempts.failed_at != before.failed_at
                && let Some(index) = files.iter().position(|it| *it == attempts.failed_file)
                // The archiver tries a file three times, even if it was settled after the first.
                && self.first_pending(files, index).await? == index
                // If only a second repository fails, no other file would pass either, and that repository should get them in order.
                && (self.may_refuse_duplicates().await || self.look_up_inherited(&files[index]).await != Archived::Same)
            {
                self.park_all(files).await?;
                let attempts = Some(attempts);
                return Ok(Some(Failure {
                    index,
                    refusals: 0,
                    attempts,
                }));
            }
            before = attempts;
        }
    }

    /// Waits until the archive accepts a file. Returns whether none but `files` have failed meanwhile.
    async fn wait_for_other_file(
        &self,
        files: &Arc<[String]>,
        mut before: Attempts,
    ) -> Result<bool, Error> {
        // A segment without a record is not switched. This commit waits for no standby.
        self.query("SELECT pg_catalog.txid_current()", soon())
            .await?;
        self.query("SELECT pg_catalog.pg_switch_wal()", soon())
            .await?;
        let mut was_available = true;
        loop {
            sleep(POLL_INTERVAL).await;
            let attempts = self.archiver_attempts().await?;
            if attempts.failed_at != before.failed_at {
                match files.contains(&attempts.failed_file) {
                    // A checkpoint may have queued the files again.
                    true => self.park_all(files).await?,
                    false => was_available = false,
                }
            }
            if attempts.archived_at != before.archived_at {
                return Ok(was_available);
            }
            before = attempts;
        }
    }

    async fn park_all(&self, files: &Arc<[String]>) -> Result<(), Error> {
        self.mark(Arc::clone(files), park).await?;
        self.wake_archiver().await
    }

    async fn mark(
        &self,
        files: Arc<[String]>,
        change: fn(&Path, &str) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.in_data_dir("writing archive_status", soon(), move |data_dir| {
            let wal = data_dir.join("pg_wal");
            files.iter().try_for_each(|file| change(&wal, file))
        })
        .await
    }

    /// Makes the archiver look for files now, and not within a minute. One that has yet to start does so anyway.
    async fn wake_archiver(&self) -> Result<(), Error> {
        let running = self.running(soon()).await?;
        if let Some(archiver) = postmaster::archiver(running.pid, &self.settings()) {
            self.signal(archiver, Signal::USR1)?;
        }
        Ok(())
    }

    async fn archiver_attempts(&self) -> Result<Attempts, Error> {
        let sql = "SELECT extract(epoch FROM last_archived_time), extract(epoch FROM last_failed_time), last_failed_wal \
                   FROM pg_catalog.pg_stat_archiver";
        let rows = self.query(sql, soon()).await?;
        let column = |index: usize| {
            let text = rows.first().and_then(|row| row.get(index));
            text.unwrap_or_default().to_owned()
        };
        Ok(Attempts {
            archived_at: column(0),
            failed_at: column(1),
            failed_file: column(2),
        })
    }
}

fn soon() -> Instant {
    Instant::now() + CHECK_TIMEOUT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_shows_a_duplicate_only_while_the_archive_accepts_other_files() {
        for (archived, refusals, expected) in [
            (Archived::Same, 1, Verdict::Queue),
            (Archived::Same, 2, Verdict::IsArchived),
            (Archived::Different, 0, Verdict::Conflicts),
            (Archived::Unknown, 1, Verdict::Queue),
            (Archived::Unknown, 2, Verdict::AssumeArchived),
            (Archived::Incomplete, 1, Verdict::Queue),
            (Archived::Incomplete, 2, Verdict::IsRefused),
            (Archived::NotReturned, 2, Verdict::IsRefused),
        ] {
            assert_eq!(verdict(archived, refusals), expected, "{archived:?}");
        }
    }
}
