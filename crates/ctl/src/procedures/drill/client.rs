//! The client of a drill: it commits numbered rows, and records when each commit was acknowledged.
//!
//! A commit without a response may exist or not. Its number is not used again, and it is not verified.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::database::{Database, TABLE};
use super::report::{Commits, Report, Verdict};

/// Time between two commits. It limits both the load on the cluster and the resolution of the measurement.
const COMMIT_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time to look for the primary before the reason is recorded. The client then continues to look.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait for a primary on which the commits can be verified: one default `ttl`.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Client {
    database: Arc<Database>,
    log: watch::Receiver<CommitLog>,
    task: JoinSet<()>,
}

#[derive(Default)]
struct CommitLog {
    acknowledged: Vec<Commit>,
    /// The last error since the last acknowledged commit.
    error: Option<String>,
}

struct Commit {
    number: u64,
    sent_at: Instant,
    acknowledged_at: Instant,
}

impl Client {
    pub(super) fn start(database: Database) -> Self {
        let database = Arc::new(database);
        let (sender, log) = watch::channel(CommitLog::default());
        let mut task = JoinSet::new();
        task.spawn(write(database.clone(), sender));
        Client {
            database,
            log,
            task,
        }
    }

    /// Succeeds if a commit that was sent after `since` has been acknowledged.
    pub(super) fn has_committed(&self, since: Instant) -> Result<(), String> {
        let log = self.log.borrow();
        match (log.acknowledged.last(), &log.error) {
            (Some(commit), _) if commit.sent_at >= since => Ok(()),
            (_, Some(error)) => Err(format!("the client cannot write: {error}")),
            (_, None) => Err("the client's commit waits".into()),
        }
    }

    pub(super) fn outage_since(&self, since: Instant) -> Duration {
        longest_gap(&self.log.borrow().acknowledged, since, Instant::now())
    }

    /// Stops writing, looks for each acknowledged commit on the primary, and drops the table.
    pub(super) async fn finish(mut self, report: &mut Report) {
        self.task.shutdown().await;
        let expected: Vec<u64> = self
            .log
            .borrow()
            .acknowledged
            .iter()
            .map(|it| it.number)
            .collect();
        let mut commits = Commits {
            acknowledged: expected.len(),
            lost: None,
        };
        let verification = async {
            let session = self.database.connect(VERIFICATION_TIMEOUT).await?;
            let found = session.numbers().await?;
            commits.lost = Some(expected.iter().filter(|it| !found.contains(it)).count());
            session.drop_table().await
        };
        if let Err(error) = verification.await {
            let text = format!(
                "cannot verify and drop table {TABLE}: {error}. Drop it before the next drill"
            );
            report.fail(Verdict::Failed, text);
        }
        if let Some(lost @ 1..) = commits.lost {
            let text = format!("the primary lacks {lost} of the client's acknowledged commits");
            report.fail(Verdict::Failed, text);
        }
        report.commits = Some(commits);
    }
}

async fn write(database: Arc<Database>, log: watch::Sender<CommitLog>) {
    let mut number = 0;
    loop {
        let Err(error) = write_in_one_session(&database, &log, &mut number).await;
        log.send_modify(|log| log.error = Some(error));
        sleep(COMMIT_INTERVAL).await;
    }
}

async fn write_in_one_session(
    database: &Database,
    log: &watch::Sender<CommitLog>,
    number: &mut u64,
) -> Result<Infallible, String> {
    let session = database.connect(SEARCH_TIMEOUT).await?;
    loop {
        *number += 1;
        let sent_at = Instant::now();
        session.insert(*number).await?;
        log.send_modify(|log| {
            log.error = None;
            log.acknowledged.push(Commit {
                number: *number,
                sent_at,
                acknowledged_at: Instant::now(),
            });
        });
        sleep(COMMIT_INTERVAL).await;
    }
}

/// Returns the longest time without an acknowledgement that ended after `since`, or still lasts.
fn longest_gap(commits: &[Commit], since: Instant, now: Instant) -> Duration {
    let starts = commits.iter().map(|commit| commit.acknowledged_at);
    let ends = starts.clone().skip(1).chain([now]);
    let gaps = starts.zip(ends).filter(|(_, end)| *end > since);
    gaps.map(|(start, end)| end - start)
        .max()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_excludes_earlier_gaps_and_includes_an_open_one() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let commits = [0, 900, 920, 1420, 1440].map(|ms| Commit {
            number: ms,
            sent_at: at(ms),
            acknowledged_at: at(ms),
        });
        assert_eq!(longest_gap(&commits, at(930), at(1450)).as_millis(), 500);
        assert_eq!(longest_gap(&commits, at(930), at(3440)).as_millis(), 2000);
    }
}
