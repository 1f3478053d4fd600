//! What a standby knows about its upstream.

use primacy_model::PostmasterIdentity;

use super::archive::ArchiveHold;
use crate::decision::Upstream;
use crate::time::Moment;

/// The connection of a standby to its upstream.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FollowProgress {
    /// The upstream that was configured last, and the postmaster that has read it. A change of the configuration or an `ALTER SYSTEM`
    /// clears it. That suffices, because [data.repair-files] undoes each other change of the files.
    pub configured: Option<(Upstream, PostmasterIdentity)>,
    /// When the standby was last made to connect at once.
    pub reconnected_at: Option<Moment>,
    /// An upstream that takes effect only with a restart.
    pub needs_restart: Option<Upstream>,
    /// When PostgreSQL paused its replay.
    pub replay_paused_since: Option<Moment>,
    /// The standby must not call `restore_command`.
    pub archive_hold: Option<ArchiveHold>,
}
