//! Finds the timeline of a standby without a WAL receiver, which SQL does not expose.
//!
//! The result is the timeline of [`WalStatus::position`]. A standby may have received WAL of a new timeline while its replay is still at the
//! end of the former one. That position on the replayed timeline would look like a divergence.

use std::path::Path;

use primacy_model::{Lsn, Timeline, WalStatus};
use tokio::time::Instant;

use crate::archive::newest_history;
use crate::{Error, Server};

/// The last result, which holds until the server restarts, receives WAL, or replays it.
#[derive(Clone)]
pub(crate) struct KnownTimeline {
    progress: Progress,
    timeline: Timeline,
}

#[derive(Clone, PartialEq)]
struct Progress {
    postmaster_start: String,
    received: Lsn,
    replayed: Lsn,
}

impl Server {
    pub(super) async fn standby_timeline(
        &self,
        status: &WalStatus,
        deadline: Instant,
    ) -> Option<Timeline> {
        let progress = Progress {
            postmaster_start: status.postmaster_start_time_text.clone(),
            received: status.receive_lsn,
            replayed: status.replay_lsn,
        };
        let known = self.memory(|memory| memory.replayed.clone());
        if let Some(known) = known.filter(|it| it.progress == progress) {
            return Some(known.timeline);
        }
        let found = self.read_standby_timeline(status, deadline).await;
        let warned =
            self.memory(|it| std::mem::replace(&mut it.replay_timeline_unknown, found.is_err()));
        match found {
            Ok(timeline) => {
                self.memory(|memory| memory.replayed = Some(KnownTimeline { progress, timeline }));
                Some(timeline)
            }
            Err(_) if warned => None,
            Err(error) => {
                tracing::warn!(
                    "{error}; without a replication session, the timeline of this standby is unknown"
                );
                None
            }
        }
    }

    async fn read_standby_timeline(
        &self,
        status: &WalStatus,
        deadline: Instant,
    ) -> Result<Timeline, Error> {
        // IDENTIFY_SYSTEM names the replayed timeline. Its position includes received WAL only if that is of the same timeline.
        let replayed = self.local_identity(deadline).await?;
        if replayed.lsn >= status.position() {
            return Ok(replayed.timeline);
        }
        let read = |data_dir: &Path| newest_history(&data_dir.join("pg_wal"));
        let Ok(history) = self
            .in_data_dir("reading the timeline history", deadline, read)
            .await
        else {
            return Ok(replayed.timeline);
        };
        // PostgreSQL requests the next timeline only when replay has reached the fork.
        let mut lines = (history.lines.iter())
            .skip_while(|it| (it.timeline, it.switch_lsn) != (replayed.timeline, replayed.lsn));
        let received = lines
            .next()
            .map(|_| lines.next().map_or(history.timeline, |it| it.timeline));
        let is_followed =
            |timeline: &Timeline| status.fixed_timeline.is_none_or(|it| *timeline <= it);
        Ok(received.filter(is_followed).unwrap_or(replayed.timeline))
    }
}
