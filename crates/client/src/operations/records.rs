//! Declares the keys from which the members elect a leader to be unreliable.

use primacy_dcs::{ClusterStore, Outcome, StoreError};

use crate::store_deadline;

/// Marks `/sync`, so that only a running primary or the candidate of a failover becomes the leader. The next primary removes the mark.
/// Such a failover counts as one that can lose commits, so the former primary saves its rows.
pub async fn invalidate(store: &ClusterStore) -> Result<(), StoreError> {
    let deadline = store_deadline();
    // A sealed standby writes the same value again.
    loop {
        let mut sync = store.read(deadline).await?.sync;
        sync.is_recovered = true;
        if let Outcome::Done(_) = store.write_sync(&sync, sync.version, deadline).await? {
            return Ok(());
        }
    }
}
