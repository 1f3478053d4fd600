//! The contract that every store implements.
//!
//! A store is a flat map from keys to bytes with atomic conditional writes, leases, a consistent prefix read, and a watch. It guarantees:
//!
//! 1. A write is applied at most once. *Done* and *condition failed* are definite. Any other result is an error that states whether the
//!    write may have been applied.
//! 2. A read returns a consistent snapshot that is no older than the start of the call.
//! 3. A key is deleted when its lease expires. A lease never expires before its TTL has passed since the last renewal *began*. If the
//!    store grants less than the TTL, [`Store::lease_limit`] counts instead.
//! 4. No call outlives its deadline.
//!
//! The caller must measure a lease from before it sent the renewal, and treat an unknown outcome as neither success nor failure.

use std::time::Duration;

use async_trait::async_trait;
use primacy_config::local::EtcdSection;
use primacy_config::{DcsSection, Secret};
use primacy_model::{Problem, Session, TakeoverMethod, Version};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// A key-value store with compare-and-set, leases and a watch.
///
/// Keys are absolute paths without a trailing slash: `/service/demo/leader`.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Returns a linearizable snapshot of all keys that begin with `prefix`.
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError>;

    /// Applies one conditional write.
    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError>;

    /// Applies `conditional` if its condition holds, and `always` regardless. Returns the outcome of `conditional`. Uses one atomic request
    /// if the store supports that.
    ///
    /// # Errors
    /// Either write fails. The other may still have been applied.
    async fn write_both(
        &self,
        conditional: Write,
        always: Write,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let outcome = self.write(conditional, deadline).await;
        self.write(always, deadline).await?;
        outcome
    }

    /// Atomically applies all changes if every condition holds, and none otherwise. A key must not be changed twice. [`Outcome::Done`] has
    /// the version of every key that was set.
    ///
    /// # Errors
    /// Stores without transactions refuse: etcd v2, and Kubernetes, where the leader key and `/sync` are in two objects. Sequential writes
    /// would break this contract: if the client fails in between, other clients may act on the first change alone. A caller that tolerates
    /// this uses [`Store::write`] for each key.
    async fn write_all(
        &self,
        _conditions: &[Unchanged],
        _changes: &[(String, Change)],
        _deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        Err(StoreError::refused(
            self.kind(),
            "it cannot change several keys together",
        ))
    }

    /// Returns how a silent leader is replaced. A transaction needs [`Self::write_all`].
    fn takeover_method(&self) -> TakeoverMethod {
        TakeoverMethod::Unsupported
    }

    /// Grants a lease that expires `ttl` after its last renewal.
    async fn grant_lease(&self, ttl: Duration, deadline: Instant) -> Result<Session, StoreError>;

    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError>;

    /// Returns the shortest time that a lease of this client was granted, if that is less than its TTL. The value falls before the grant
    /// or renewal returns. A renewal that fails may shorten its lease too, to the new value from then on.
    fn lease_limit(&self) -> watch::Receiver<Option<Duration>> {
        watch::channel(None).1
    }

    /// Revokes a lease and deletes its keys. Succeeds if the lease is already gone.
    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError>;

    /// Removes everything whose key begins with `prefix`.
    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError>;

    /// Reports changes below `prefix` from about now on. The watch reconnects by itself; whenever it may
    /// have missed something it reports [`WatchEvent::Resync`]. Dropping the receiver ends it. A receiver
    /// that does not keep up loses events, and then gets a `Resync`.
    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent>;

    /// Returns the members of the store itself. Empty if the store does not show them.
    async fn members(&self, _deadline: Instant) -> Result<Vec<StoreMember>, StoreError> {
        Ok(Vec::new())
    }

    /// Returns the problems of the store that earlier requests have shown. Sends no request.
    fn problems(&self) -> Vec<Problem> {
        Vec::new()
    }

    /// Authenticates later requests as this user. Stores without users ignore the call.
    fn authenticate_as(&self, _user: Option<Credentials>) {}

    /// Also looks for this store at the servers of a reloaded configuration. Only etcd does, because it can tell its own servers from others.
    fn suggest_servers(&self, _section: &DcsSection) {}

    /// Whether `/sync` is emptied instead of deleted. Patroni does that in stores where a recreated key reuses its old versions.
    fn clears_sync_key(&self) -> bool {
        false
    }

    /// Whether the key of a member disappears if its agent does not renew a lease. Otherwise its presence says nothing about the agent.
    fn member_keys_expire(&self) -> bool {
        true
    }

    /// Returns the store's name for messages, such as `etcd3` or `raft`.
    fn kind(&self) -> &'static str;
}

/// One member of the store itself: a server that takes part in its decisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreMember {
    /// The address by which the other members know this one.
    pub address: String,
    pub state: StoreMemberState,
    /// Only a responding member of the embedded store reports one.
    pub site: Option<String>,
}

/// The role of a member of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreMemberState {
    Leader,
    Follower,
    /// The member votes, but the store does not tell this user which member leads.
    Responds,
    /// The member lacks data, and does not vote until it has caught up.
    CatchingUp,
    /// The member does not respond.
    Silent,
}

/// A user of the store's own authentication.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub username: String,
    pub password: Secret,
}

impl Credentials {
    /// Returns the configured user. Consul's token is a password without a user name.
    pub fn of(section: &DcsSection) -> Option<Self> {
        match section {
            DcsSection::Consul(section) => section.token.clone().map(|password| Credentials {
                username: String::new(),
                password,
            }),
            DcsSection::Etcd(section) | DcsSection::Etcd3(section) => Self::of_etcd(section),
            _ => None,
        }
    }

    pub(crate) fn of_etcd(section: &EtcdSection) -> Option<Self> {
        Some(Credentials {
            username: section.username.clone()?,
            password: section.password.clone().unwrap_or_default(),
        })
    }
}

/// The result of a prefix read.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Snapshot {
    /// Sorted by key.
    pub entries: Vec<Entry>,
    /// The store's global revision at the time of the read, if it has revisions; see [`Renewal::Renewed`].
    pub revision: Option<Version>,
}

impl Snapshot {
    pub fn new(mut entries: Vec<Entry>, revision: Option<Version>) -> Self {
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        Snapshot { entries, revision }
    }
}

/// One key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The absolute key.
    pub key: String,
    pub value: Vec<u8>,
    /// Changes with every write of the key, and is never used again for another value of it.
    pub version: Version,
    /// The lease to which the key is attached.
    pub lease: Option<Session>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The absolute key.
    pub key: String,
    pub change: Change,
    /// The precondition, checked atomically with the change.
    pub condition: Condition,
}

impl Write {
    pub fn new(key: impl Into<String>, change: Change, condition: Condition) -> Self {
        let key = key.into();
        Write {
            key,
            change,
            condition,
        }
    }
}

/// The effect of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets the key's value and lease.
    Put {
        value: Vec<u8>,
        /// The lease; `None` makes the key permanent.
        lease: Option<Session>,
    },
    /// Removes the key. Removing an absent key under [`Condition::Always`] succeeds.
    Delete,
}

impl Change {
    pub fn put(value: impl Into<Vec<u8>>, lease: Option<&Session>) -> Self {
        let (value, lease) = (value.into(), lease.cloned());
        Change::Put { value, lease }
    }

    /// Returns the lease to which the key is attached.
    pub fn lease(&self) -> Option<&Session> {
        match self {
            Change::Put { lease, .. } => lease.as_ref(),
            Change::Delete => None,
        }
    }
}

/// The precondition of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    Always,
    /// The key does not exist.
    Absent,
    /// The key has this version.
    Version(Version),
    /// The key has this value, regardless of its lease.
    Value(Vec<u8>),
    /// Another key has this value: a write that only its holder may make.
    Holds {
        key: String,
        value: Vec<u8>,
    },
}

/// A condition of [`Store::write_all`]: a key is as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unchanged {
    /// The absolute key.
    pub key: String,
    /// Its version; `None` if the key did not exist.
    pub version: Option<Version>,
}

/// A definite answer to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Applied. Contains the key's new version, which is meaningless for a deletion.
    Done(Version),
    /// Not applied: the condition did not hold.
    ConditionFailed,
}

/// A definite answer to a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease is valid for another TTL, measured from when the request was sent.
    Renewed {
        /// The store's global revision as known to the responding server, if the store has revisions. A [`Snapshot`] with the same revision
        /// is still current.
        revision: Option<Version>,
    },
    /// The lease and all its keys are gone.
    Expired,
}

/// A change that a watch saw.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The key was set.
    Put(Entry),
    /// The key was removed, or its lease expired.
    Delete {
        /// The absolute key.
        key: String,
    },
    /// All changes below the prefix up to this revision have been reported. The events since the previous `Reached` must be applied
    /// together. Only stores with revisions send this.
    Reached(Version),
    /// Something may have been missed: read again.
    Resync,
}

/// Why a call has no definite answer, or a definite refusal that is not about its condition.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Nothing was applied: the request did not reach the store, or the store had no quorum.
    ///
    /// Also returned when a read, grant, or renewal gets no response. These are safe to repeat, and an orphaned lease expires. The caller
    /// must not rely on such a renewal.
    #[error(
        "{store} does not answer: {reason}; check the section {store}, and that the store runs and can be reached"
    )]
    Unavailable { store: &'static str, reason: String },
    /// The request was sent and its answer was lost: it may have been applied, now or later.
    #[error("the answer of {store} was lost, the request may have been carried out: {reason}")]
    Unknown { store: &'static str, reason: String },
    /// The store refused permanently, for example because of credentials or permissions.
    #[error("{store} refused the request: {reason}")]
    Refused { store: &'static str, reason: String },
    /// Nothing was applied, because the lease named in a put is gone. Grant another one.
    #[error("{store} refused the request: {reason}")]
    LeaseExpired { store: &'static str, reason: String },
}

impl StoreError {
    pub fn unavailable(store: &'static str, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        StoreError::Unavailable { store, reason }
    }

    pub fn unknown(store: &'static str, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        StoreError::Unknown { store, reason }
    }

    pub fn refused(store: &'static str, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        StoreError::Refused { store, reason }
    }

    pub fn lease_expired(store: &'static str, reason: impl Into<String>) -> Self {
        let reason = reason.into();
        StoreError::LeaseExpired { store, reason }
    }

    /// Whether the write may have been applied.
    pub fn is_unknown(&self) -> bool {
        matches!(self, StoreError::Unknown { .. })
    }

    /// Whether a write has failed because of its size. The stores have no common code for that, so their texts decide.
    pub fn is_too_large(&self) -> bool {
        const PHRASES: [&str; 5] = [
            // etcd, Consul, ZooKeeper, and Kubernetes.
            "too large",
            // gRPC in etcd.
            "larger than max",
            // Annotations in Kubernetes.
            "too long: ",
            // The embedded store.
            "bytes, more than",
            "the store is full",
        ];
        let (StoreError::Refused { reason, .. } | StoreError::Unknown { reason, .. }) = self else {
            return false;
        };
        let reason = reason.to_lowercase();
        PHRASES.iter().any(|phrase| reason.contains(phrase))
    }

    /// Whether a put was refused because its lease is gone.
    pub fn is_lease_expired(&self) -> bool {
        matches!(self, StoreError::LeaseExpired { .. })
    }
}
