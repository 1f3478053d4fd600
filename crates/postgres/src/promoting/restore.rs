//! Detects a `restore_command` that hangs during a promotion. PostgreSQL asks the archive for more WAL, and for the history of later
//! timelines, before it accepts writes. It has no timeout for that.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::TimelineSearch;
use crate::process::postmaster;
use crate::{Error, Server};

/// Time between two checks for the end of recovery. Clients wait meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Time between two searches for the command, each of which reads all of `/proc`.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);

impl Server {
    /// Waits until a promotion cannot be blocked by the archive any longer. Returns the id of a process of `restore_command` that has
    /// run for `timeout` instead.
    pub async fn find_hanging_restore(&self, timeout: Duration) -> Result<Option<i32>, Error> {
        let deadline = || Instant::now() + timeout;
        let postmaster = self.running(deadline()).await?;
        let Some(startup) = postmaster::startup_process(postmaster.pid, &self.settings()) else {
            return Ok(None);
        };
        let (mut command, mut since) = (None, Instant::now());
        loop {
            let search_at = Instant::now() + SEARCH_INTERVAL;
            while Instant::now() < search_at {
                if !postmaster::is_alive(startup.identity) {
                    return Ok(None);
                }
                sleep(POLL_INTERVAL).await;
            }
            // The signal file is removed before `recovery_end_command` runs, which must not be mistaken for a restore.
            let may_restore = "SELECT 1 WHERE pg_catalog.current_setting('restore_command') <> '' \
                AND (pg_catalog.pg_stat_file('standby.signal', true)).size IS NOT NULL";
            if self.query(may_restore, deadline()).await?.is_empty() {
                return Ok(None);
            }
            let running = postmaster::descendants(startup.identity.pid)
                .first()
                .copied();
            if running != command {
                (command, since) = (running, Instant::now());
            } else if command.is_some() && since.elapsed() >= timeout {
                self.memory(|memory| memory.timeline_search = TimelineSearch::Pointless);
                return Ok(command);
            }
        }
    }

    /// Returns the id of a process of the `restore_command` that a standby waits for.
    pub(crate) fn running_restore(&self) -> Option<i32> {
        let postmaster = self.memory(|memory| memory.postmaster)?;
        let startup = postmaster::startup_process(postmaster.pid, &self.settings())?;
        postmaster::descendants(startup.identity.pid)
            .first()
            .copied()
    }
}
