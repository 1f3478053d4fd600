//! Marker files for facts about the WAL that PostgreSQL does not record. They are inside the data directory, so that they stay with the
//! WAL: a copy of the directory includes them, and a reinitialization or pg_rewind removes them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use crate::config::files;
use crate::{Error, OperationLimit, Server};

/// Maximum time for copying WAL that waits for the archive. There may be hundreds of gigabytes.
pub(crate) const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum time for removing a small file.
const FILES_TIMEOUT: Duration = Duration::from_secs(30);

/// A fact about the local WAL that must survive a restart of the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalMarker {
    /// The WAL has diverged from the leader's.
    Diverged,
    /// The leader has lost WAL that this member has.
    NewerCopy,
    /// A former primary was started as a standby, and its WAL has not been compared with a later primary's.
    FormerPrimary,
    /// The member's cluster has become a standby cluster, and the WAL has not been compared with the other cluster's.
    DemotedCluster,
}

impl WalMarker {
    pub(crate) fn is_set(self, data_dir: &Path) -> bool {
        self.file(data_dir).exists()
    }

    /// Writes the marker durably.
    pub(crate) fn set(self, data_dir: &Path) -> Result<(), Error> {
        let text = match self {
            WalMarker::Diverged => {
                "The WAL here left that of the cluster's leader. The agent removes this file once it is found not to, or was \
                 rewound; until then this member is no candidate for a failover.\n"
            }
            WalMarker::NewerCopy => {
                "The cluster's leader has lost WAL that this member has. While this file exists, the agent neither rewinds nor \
                 replaces the data, unless an operator runs `primacy reinit`.\n"
            }
            WalMarker::FormerPrimary => {
                "The server here was a primary before it was a standby, and its WAL was not compared with that of a later \
                 primary since. The agent removes this file once it is, or streams from one.\n"
            }
            WalMarker::DemotedCluster => {
                "This member's cluster was a primary cluster, so the WAL here may differ from that of the cluster that it follows now. \
                 The agent removes this file once the WAL has matched, or was rewound.\n"
            }
        };
        let mode = files::data_file_mode(data_dir);
        files::write_if_changed(&self.file(data_dir), text, mode).map(drop)
    }

    fn file(self, data_dir: &Path) -> PathBuf {
        data_dir.join(match self {
            WalMarker::Diverged => "primacy.diverged",
            WalMarker::NewerCopy => "primacy.newer_copy",
            WalMarker::FormerPrimary => "primacy.former_primary",
            WalMarker::DemotedCluster => "primacy.demoted_cluster",
        })
    }
}

impl Server {
    /// Writes the marker durably.
    pub async fn mark_wal(&self, marker: WalMarker, deadline: Instant) -> Result<(), Error> {
        self.in_data_dir("writing a marker of the WAL", deadline, move |data_dir| {
            marker.set(data_dir)
        })
        .await
    }

    /// Removes the marker. A former primary that follows another one no longer archives its own WAL, so the files that
    /// still wait for the archive are copied first, however long that takes.
    pub async fn unmark_wal(&self, marker: WalMarker, deadline: Instant) -> Result<(), Error> {
        let deadline = match marker {
            WalMarker::FormerPrimary => {
                let until = OperationLimit::deadline(Instant::now() + COPY_TIMEOUT);
                self.keep_unarchived_wal(&until).await?;
                Instant::now() + FILES_TIMEOUT
            }
            WalMarker::Diverged | WalMarker::NewerCopy | WalMarker::DemotedCluster => deadline,
        };
        let file = marker.file(&self.settings().data_dir);
        self.disk("removing a marker of the WAL", deadline, move || {
            files::remove_durably(&file)
        })
        .await
    }
}
