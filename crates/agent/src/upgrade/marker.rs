//! Observes the marker of an upgrade beside the data directory.

use primacy_model::{UpgradeFiles, UpgradeMarker, chain};
use primacy_postgres::{self as postgres, Server};
use tokio::time::Instant;

/// Returns what the marker says, or `None` if the disk does not respond.
pub(crate) async fn observe_marker(server: &Server, deadline: Instant) -> Option<UpgradeFiles> {
    let marker = match server.upgrade_marker(deadline).await {
        Ok(Some(marker)) => marker,
        Ok(None) => return Some(UpgradeFiles::Absent),
        Err(postgres::Error::Deadline { .. }) => return None,
        Err(error) => return Some(UpgradeFiles::Unreadable(chain(&error))),
    };
    Some(UpgradeFiles::Marked(UpgradeMarker {
        id: marker.id,
        old_identifier: marker.old_identifier,
        step: marker.step,
        conversion: marker.converted,
    }))
}
