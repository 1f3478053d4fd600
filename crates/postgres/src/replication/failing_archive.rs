//! Lets a standby stream while its `restore_command` would end PostgreSQL.
//!
//! PostgreSQL takes a signal or an exit status above 125 as fatal, and ssh exits with 255 if its host is down. It calls the command before
//! it connects to its upstream. So the agent tries the command before each start, leaves it out if it fails like that, and tries it again
//! until it works.

use std::time::Duration;

use primacy_model::Timeline;
use tokio::time::{Instant, sleep};

use crate::archive::shell;
use crate::wal::foreign_timeline::{SEARCH_TIMEOUT, history_file};
use crate::{CommandError, OperationLimit, Server};

/// The highest exit status that PostgreSQL takes for a missing file.
const LAST_HARMLESS_STATUS: i32 = 125;
/// Time between two attempts of a command that is left out.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for such an attempt. A command that is only slow must return, and TCP gives up on a lost host after about two minutes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);

/// A `restore_command` that the standby runs without.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FailingArchive {
    pub(crate) command: String,
    /// The timeline whose history file is requested.
    timeline: Timeline,
    /// How the command has ended. Its output may contain credentials.
    pub(crate) failure: String,
}

impl Server {
    /// Returns the failure with which the command would end or block the start of a standby on this timeline.
    pub(crate) async fn try_archive(&self, command: &str, own: Timeline) -> Option<FailingArchive> {
        let (command, timeline) = (command.to_owned(), own.next());
        let failure = self
            .archive_failure(&command, timeline, SEARCH_TIMEOUT)
            .await?;
        tracing::error!("restore_command {failure}: starting without it");
        Some(FailingArchive {
            command,
            timeline,
            failure,
        })
    }

    /// Repeats a command that is left out, for as long as it is polled. Calls `changed` when it works again.
    pub(crate) async fn retry_archive(&self, changed: &(impl Fn() + Sync)) {
        loop {
            sleep(RETRY_INTERVAL).await;
            let Some(known) = self.memory(|memory| memory.failing_archive.clone()) else {
                continue;
            };
            if self
                .archive_failure(&known.command, known.timeline, RETRY_TIMEOUT)
                .await
                .is_none()
            {
                tracing::info!("restore_command works again");
                self.memory(|memory| memory.failing_archive.take_if(|it| *it == known));
                changed();
            }
        }
    }

    async fn archive_failure(
        &self,
        command: &str,
        timeline: Timeline,
        timeout: Duration,
    ) -> Option<String> {
        if command.is_empty() {
            return None;
        }
        let until = OperationLimit::deadline(Instant::now() + timeout);
        let create = || Ok(tempfile::tempdir().ok());
        let place = self
            .disk("creating a temporary directory", until.deadline, create)
            .await
            .ok()??;
        let run = shell(command, &history_file(timeline), place.path());
        match run
            .current_dir(&self.settings().data_dir)
            .quiet()
            .output(&until)
            .await
        {
            Ok(output)
                if output
                    .status
                    .code()
                    .is_some_and(|code| code <= LAST_HARMLESS_STATUS) =>
            {
                None
            }
            Ok(output) => Some(format!("fails ({})", output.status)),
            Err(CommandError::Deadline { .. }) => {
                Some(format!("has not ended within {} s", timeout.as_secs()))
            }
            Err(_) => None,
        }
    }
}
