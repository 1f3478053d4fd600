//! Keeps WAL on the standbys until the primary has archived it, so that a new leader can archive what a lost one has not.
//!
//! The slots that a standby has for the other members stay behind the archive. They give up beyond a limit, so a broken archive does not
//! fill the disks of all members.

use primacy_model::{ArchivedWal, Cluster, Lsn, WalStatus};

/// The step by which the limit moves a slot. Free space changes all the time, and each move starts another pass.
const LIMIT_STEP: u64 = 16 << 20;

/// Returns the progress of the archive for `/status`. A new primary repeats that of its predecessor until it has its own.
pub(super) fn published(wal: &WalStatus, cluster: &Cluster) -> Option<ArchivedWal> {
    let archived = wal.archived.as_ref().or(cluster.status.archived.as_ref());
    archived
        .filter(|_| wal.is_primary() && wal.archives)
        .cloned()
}

/// Returns how far a member's slot may advance on its way to `wanted`.
pub(super) fn held_back(wal: &WalStatus, cluster: &Cluster, wanted: Lsn) -> Lsn {
    // A primary that has published its own progress retains the waiting files without slots.
    let archived = cluster.status.archived.as_ref();
    let Some(archived) = archived.filter(|it| wal.timeline != Some(it.timeline)) else {
        return wanted;
    };
    let oldest = (wanted.0).saturating_sub(wal.retention_limit.unwrap_or(u64::MAX));
    wanted.min(archived.until.max(Lsn(oldest - oldest % LIMIT_STEP)))
}
