//! Recognizes a checkpoint or a shutdown that stands still. A slow one must end by itself: giving up costs a crash recovery or a rewind.

use std::time::Duration;

use primacy_model::{ControlState, PostmasterIdentity};
use tokio::time::{Instant, sleep};

use super::{PROGRESS_INTERVAL, StopPolicy, Successors};
use crate::Server;
use crate::health::writes::TABLESPACES_TIMEOUT;
use crate::process::activity::{moved_pages, waits_for_disk};
use crate::process::postmaster;

/// Maximum time without progress on a disk that counts as hung. The shutdown may not need that disk, and standbys get the last commits.
const HUNG_DISK_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time without progress in a crash recovery. If a fast shutdown interrupts one, the postmaster can wait for its checkpointer for ever.
const CRASHED_TIMEOUT: Duration = Duration::from_secs(3);

/// What the processes of a server have done so far.
#[derive(PartialEq)]
struct Work {
    /// The pages that the checkpointer has moved, if that is known.
    pages: Option<u64>,
    /// The titles of the walsenders, which contain the position that they have sent.
    sent: Vec<String>,
}

pub(super) struct HangWatch<'a> {
    server: &'a Server,
    identity: PostmasterIdentity,
    timeout: Duration,
    /// Time without a response after which a disk counts as hung.
    disk_timeout: Duration,
}

impl<'a> HangWatch<'a> {
    pub(super) fn new(
        server: &'a Server,
        identity: PostmasterIdentity,
        policy: &StopPolicy,
    ) -> Self {
        // The hang was reported before the stop, so the stop's own checkpoint has not caused it.
        let leaves_hung_disk = matches!(policy.successors, Successors::OneOf(_))
            && server.disk_silence() >= TABLESPACES_TIMEOUT;
        let timeout = policy.hang_timeout;
        let disk_timeout = match leaves_hung_disk {
            true => timeout.min(TABLESPACES_TIMEOUT),
            false => timeout,
        };
        HangWatch {
            server,
            identity,
            timeout,
            disk_timeout,
        }
    }

    /// Returns when a disk hangs, and the checkpointer does not advance.
    pub(super) async fn until_checkpoint_hangs(&self) {
        self.until_still(false).await;
    }

    /// Returns when a shutdown does not advance towards its checkpoint.
    pub(super) async fn until_shutdown_hangs(&self) {
        self.until_still(true).await;
        tracing::warn!(
            "the shutdown of PostgreSQL makes no progress, because a disk or a process hangs"
        );
    }

    async fn has_crashed(&self) -> bool {
        let control = self
            .server
            .control_file(Instant::now() + PROGRESS_INTERVAL)
            .await;
        control.is_ok_and(|it| it.data.state == ControlState::InCrashRecovery)
    }

    async fn until_still(&self, is_stopping: bool) {
        if self.timeout.is_zero() {
            return std::future::pending().await;
        }
        let (mut seen, mut still) = (None, Duration::ZERO);
        // Counting rounds leaves out the time in which this host was frozen.
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let children = postmaster::children(self.identity.pid, &self.server.settings());
            let named = |name: &'static str| {
                children
                    .iter()
                    .filter(move |(_, title)| title.starts_with(name))
            };
            let work = Work {
                pages: named("checkpointer").find_map(|(it, _)| moved_pages(it.pid)),
                sent: (named("walsender").filter(|_| is_stopping))
                    .map(|(_, title)| title.clone())
                    .collect(),
            };
            let limit = if self.server.disk_silence() >= self.disk_timeout {
                Some(HUNG_DISK_TIMEOUT)
            } else {
                let may_work =
                    work.pages.is_none() || children.iter().any(|(it, _)| waits_for_disk(it.pid));
                (is_stopping && !may_work).then(|| self.timeout.max(2 * super::CONSUMER_TIMEOUT))
            };
            still = match limit.is_some() && seen.as_ref() == Some(&work) {
                true => still + PROGRESS_INTERVAL,
                false => Duration::ZERO,
            };
            if limit.is_some_and(|it| still >= it)
                || still >= CRASHED_TIMEOUT && self.has_crashed().await
            {
                return;
            }
            seen = Some(work);
        }
    }
}
