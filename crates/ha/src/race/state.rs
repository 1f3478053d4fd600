//! The reports of other members, and what a member remembers of a leader race.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::api::StatusDocument;
use primacy_model::{ConnUrl, Lsn, MemberName, Tags, Timeline, Version};

use crate::replay::Replay;
use crate::time::Moment;

/// Time between races while no member leads. Any member that joins or leaves can change the result.
pub(crate) const RACE_INTERVAL: Duration = Duration::from_secs(1);

/// The report of each member that was asked, or `None` if it did not respond.
pub type Peers = BTreeMap<MemberName, Option<PeerReport>>;

/// A member's answer to `GET /patroni`.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerReport {
    /// The server does not accept writes.
    pub in_recovery: bool,
    /// The greater of the received and replayed positions, or the flush position of a primary.
    pub position: Lsn,
    /// The server may have confirmed WAL beyond `position`, because it has restarted and still replays, or has lost WAL.
    pub is_replaying_local_wal: bool,
    pub replay: Replay,
    pub timeline: Option<Timeline>,
    /// The primary that wrote the end of this standby's WAL, if its agent knows it.
    pub wal_writer: Option<MemberName>,
    pub site: Option<String>,
    pub tags: Tags,
    /// The member's watchdog is required but does not work.
    pub watchdog_failed: bool,
    /// The member has made a failsafe promise, or remains the primary because of such promises.
    pub failsafe_active: bool,
    /// `pre_promote` has failed less than `ttl` ago, so the member takes no lock.
    pub pre_promote_failed: bool,
    /// The member has read a request without a schedule in `/failover`. Patroni does not report that.
    pub has_read_request: bool,
}

impl PeerReport {
    /// Returns `None` without a WAL position: such a member counts as unreachable.
    pub fn of(status: &StatusDocument) -> Option<Self> {
        let (wal, in_recovery) = (status.xlog.as_ref()?, !status.may_be_primary());
        let position = match in_recovery {
            true => wal.received_location.max(wal.replayed_location),
            false => wal.location,
        };
        Some(PeerReport {
            in_recovery,
            position: position.unwrap_or_default(),
            is_replaying_local_wal: wal.replaying_local_wal,
            replay: Replay::reported(wal),
            timeline: status.timeline,
            wal_writer: wal.written_by.clone(),
            site: status.site.clone(),
            tags: status.tags.clone(),
            watchdog_failed: status.watchdog_failed,
            failsafe_active: status.failsafe_mode_is_active,
            pre_promote_failed: status.pre_promote_failed,
            has_read_request: status.failover_requested,
        })
    }
}

/// What a member remembers for the leader race.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RaceProgress {
    /// The data last ran under another `scope`, and the store has no cluster of the present one.
    pub has_new_scope: bool,
    /// Another program has last run the data as a primary, and no member has led since this agent started.
    pub is_handed_over: bool,
    /// No member leads, and an operator has chosen this one.
    pub is_operator_candidate: bool,
    /// The last leader that this agent has seen was outside maintenance mode, so its primary has stopped when the lease has ended.
    pub was_leader_managed: bool,
    /// The version of the leader's member key when this agent last saw it in maintenance mode.
    pub leader_version_in_pause: Option<Version>,
    /// The version of the leader's member key when this agent first saw the present `/config`.
    pub leader_version_at_config: Option<Version>,
    /// The last primary, if it answered as one when it was last asked. A leader and maintenance mode clear it.
    pub unmanaged_primary: Option<ConnUrl>,
    /// The last lock request had no response. It may still apply, after other members have led.
    pub acquisition_outcome_unknown: bool,
    /// The version of `/sync` on which the race was decided.
    pub sync_version: Option<Version>,
    /// This member has requested the lock although `/sync` is marked as outdated. The end of that mark clears it.
    pub has_raced_on_invalid_records: bool,
    /// The WAL position with which this member last requested the lock. It is cleared when the server is a primary.
    pub position: Option<Lsn>,
    /// Since when no member leads, neither by the leader key nor by a failsafe promise.
    pub unlocked_since: Option<Moment>,
    /// The last observed WAL position, and when it last changed.
    pub wal_moved: Option<(Lsn, Option<Moment>)>,
}
