//! Observes the marker of an upgrade beside the data directory.

use primacy_model::{UpgradeConversion, UpgradeFiles, UpgradeMarker, UpgradeStep, chain};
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
        step: match marker.step {
            postgres::UpgradeStep::Preparing => UpgradeStep::Preparing,
            postgres::UpgradeStep::Prepared => UpgradeStep::Prepared,
            postgres::UpgradeStep::Building => UpgradeStep::Building,
            postgres::UpgradeStep::Staged => UpgradeStep::Staged,
            postgres::UpgradeStep::Exchanging => UpgradeStep::Exchanging,
            postgres::UpgradeStep::Exchanged => UpgradeStep::Exchanged,
            postgres::UpgradeStep::Undoing => UpgradeStep::Undoing,
        },
        conversion: marker.converted.map(|it| UpgradeConversion {
            checkpoint: it.checkpoint,
            new_identifier: it.new_identifier,
            manifest_sha256: it.manifest_sha256,
        }),
    }))
}
