//! Notices a crash that the postmaster survives, and measures the WAL that crash recovery must replay.
//!
//! If one of its children crashes, the postmaster ends all others and recovers by itself. Meanwhile it rejects connections, as it does
//! during a shutdown. Only `postmaster.pid` distinguishes the two.

use std::path::Path;
use std::time::Duration;

use primacy_model::{ControlState, Lsn, Observation, PostmasterIdentity, Process, Readiness};
use tokio::time::{Instant, sleep};

use crate::process::postmaster;
use crate::sql::session;
use crate::wal::pages::Segments;
use crate::{ControlFile, Server};

/// Time between two checks whether the server accepts connections. PostgreSQL logs each rejected one.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two searches for a process to watch, each of which reads all of `/proc`.
const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for one check. The probes handle a server or a disk that hangs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The WAL for which one page is read, in bytes.
const SAMPLE_DISTANCE: u64 = 8 << 20;
/// Maximum number of pages to read. They stand for 8 GB, whose recovery takes far longer than any failover.
const MAX_SAMPLES: usize = 1024;
/// The largest size of a WAL page, and so a multiple of every other one.
const MAX_PAGE_SIZE: u64 = 64 << 10;

impl Server {
    /// Calls `changed` when this postmaster begins to recover from a crash, and when it has finished. Returns after it has exited.
    ///
    /// It sends no query: the background writer exits with every crash, and is otherwise as old as the server.
    pub async fn watch_crashes(&self, identity: PostmasterIdentity, changed: impl Fn()) {
        let soon = || Instant::now() + CHECK_TIMEOUT;
        while postmaster::is_alive(identity) {
            let children = postmaster::children(identity.pid, &self.settings());
            let writer = children.iter().find(|it| it.1 == "background writer");
            let Some((writer, _)) = writer else {
                sleep(SEARCH_INTERVAL).await;
                continue;
            };
            postmaster::postmaster_death(*writer).await;
            if self.is_stopping(soon()).await {
                return;
            }
            changed();
            // The first result is reported too: if the writer itself has crashed, the postmaster may not have noticed that before.
            let mut last = None;
            while last != Some(Readiness::Accepting) && postmaster::is_alive(identity) {
                sleep(POLL_INTERVAL).await;
                let readiness = session::readiness(&self.settings(), soon()).await;
                if last.replace(readiness) != Some(readiness) {
                    changed();
                }
            }
            if last == Some(Readiness::Accepting) && postmaster::is_alive(identity) {
                let now = Some(Instant::now());
                self.memory(|it| it.survived_crashes = [it.survived_crashes[1], now]);
            }
        }
    }

    /// Returns the last two times when the postmaster has recovered from the crash of a child, the older one first.
    pub fn survived_crashes(&self) -> [Option<Instant>; 2] {
        self.memory(|it| it.survived_crashes)
    }

    /// Returns the bytes of WAL since the redo position, if the server is a primary that has crashed and has not replayed them all.
    pub(crate) async fn wal_to_recover(
        &self,
        seen: &Observation,
        control: &ControlFile,
        deadline: Instant,
    ) -> Option<u64> {
        let is_running = match seen.process {
            Process::Absent => false,
            Process::Running(_) if seen.readiness == Readiness::Rejecting => true,
            _ => return None,
        };
        let is_unclean = match control.data.state {
            ControlState::InProduction | ControlState::InCrashRecovery => true,
            // The checkpoint at the end of a recovery has this state too.
            ControlState::ShuttingDown => !is_running,
            _ => false,
        };
        if !is_unclean || seen.recovery_signal || seen.backup_label {
            return None;
        }
        if is_running && self.is_stopping(deadline).await {
            return None;
        }
        // The distance to the end of the WAL would be too much: `archive_timeout` leaves segments that are almost empty.
        let pages = self.sample_wal(control, deadline).await?;
        Some(pages.len() as u64 * SAMPLE_DISTANCE)
    }

    /// Returns the positions of the written pages among samples of the WAL since the redo position.
    pub(crate) async fn sample_wal(
        &self,
        control: &ControlFile,
        deadline: Instant,
    ) -> Option<Vec<Lsn>> {
        let (redo, size) = control.redo_and_segment_size()?;
        let read = move |data_dir: &Path| Ok(written_pages(&Segments::list(data_dir, size), redo));
        self.in_data_dir("reading the WAL", deadline, read)
            .await
            .ok()
    }

    /// Returns whether the postmaster has received a request to shut down.
    async fn is_stopping(&self, deadline: Instant) -> bool {
        let read = |data_dir: &Path| Ok(postmaster::is_stopping(data_dir));
        let result = self.in_data_dir("reading postmaster.pid", deadline, read);
        result.await.unwrap_or(false)
    }
}

fn written_pages(segments: &Segments, start: Lsn) -> Vec<Lsn> {
    let sample = |number: u64| {
        let page = number.checked_mul(SAMPLE_DISTANCE)? - MAX_PAGE_SIZE;
        Some(segments.open(page)?.has_page(page).then_some(Lsn(page)))
    };
    let samples = (start.0 / SAMPLE_DISTANCE + 1..).take(MAX_SAMPLES);
    samples.map_while(sample).flatten().collect()
}
