//! The requests that a member sends to the store.

use std::collections::BTreeMap;
use std::ops::{Add, Sub};
use std::time::Duration;

use primacy_ha::TakeOver;
use primacy_model::{
    Cluster, MemberData, MemberName, Status, SyncState, SystemIdentifier, UpgradeRecord, Version,
};
use serde_json::{Map, Value};

/// One member's access to the keys of its cluster. No request outlives its deadline.
#[expect(async_fn_in_trait, reason = "the simulator's futures are not Send")]
pub trait Keys {
    type Instant: Copy + Add<Duration, Output = Self::Instant> + Sub<Output = Duration>;
    type Lease: Clone + PartialEq;

    fn now(&self) -> Self::Instant;

    /// Reads all keys, and the store's revision if it has one. The mirror starts from the result.
    async fn read(&self, by: Self::Instant) -> Result<(Cluster, Option<Version>), KeyError>;

    /// Returns the revision of the mirror: the last read, with the changes of members and `/status` that the watch has reported since.
    fn mirrored_revision(&self) -> Option<Version>;

    fn mirrored_cluster(&self) -> Option<(Cluster, Version)>;

    async fn grant(&self, ttl: Duration, by: Self::Instant) -> Result<Self::Lease, KeyError>;

    async fn renew(&self, lease: &Self::Lease, by: Self::Instant) -> Result<Renewal, KeyError>;

    /// Ends a lease. If that fails, the lease expires.
    async fn revoke(&self, lease: &Self::Lease, by: Self::Instant);

    /// Renews the lease, and attaches the leader key to it if the key names this member.
    async fn renew_leader(
        &self,
        lease: &Self::Lease,
        missing: MissingLeaderKey,
        by: Self::Instant,
    ) -> Result<Renewal, KeyError>;

    /// Returns the key's new version, or `None` if the write's condition did not hold.
    async fn write(
        &self,
        write: KeyWrite<Self::Lease>,
        by: Self::Instant,
    ) -> Result<Option<Version>, KeyError>;
}

/// A write. A version is its condition; `None` requires that the key is absent.
pub enum KeyWrite<Lease> {
    CreateLeader(Lease),
    TakeOver(TakeOver, Lease),
    DeleteLeader,
    /// The member key, and `/status` in the same request.
    Member(Box<MemberData>, Lease, Option<Status>),
    /// Applies only while this member leads.
    Status(Status),
    /// Applies only while this member leads.
    Failsafe(BTreeMap<MemberName, String>),
    CreateClaim(Lease),
    DeleteClaim(Version),
    Initialize(SystemIdentifier, Option<Version>),
    OverwriteInitialize(SystemIdentifier),
    Config(Map<String, Value>, Option<Version>),
    Failover(String, Version),
    Sync(SyncState),
    TouchSync(SyncState),
    DeleteSync(Version),
    Upgrade(Box<UpgradeRecord>, Version),
    /// Applies only while `/upgrade` has the id and the phase of this record.
    SwitchKeys(Box<UpgradeRecord>),
}

/// What a renewal does if it finds no leader key.
#[derive(Clone, Copy)]
pub enum MissingLeaderKey {
    GiveUp,
    /// Create it, unless `/sync` shows that another member may have led since it had this version.
    Recreate(Option<Version>),
}

/// The response to a renewal.
#[derive(Clone, Copy)]
pub enum Renewal {
    /// With the store's revision, if it has one.
    Renewed(Option<Version>),
    /// The lease has expired, or another member holds the leader key.
    Lost,
}

/// A request has failed. A write may have been applied nevertheless.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct KeyError {
    pub text: String,
    /// The write was refused because its lease has expired.
    pub lease_expired: bool,
}
