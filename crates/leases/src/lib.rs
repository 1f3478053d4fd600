//! The leases of one member, and the order of its writes to the store. The agent and the simulator both run this code, each with its
//! own implementation of [`Keys`].
//!
//! Only the heartbeat renews the lease of the leader key, so publishing a member key never prolongs a leadership. The leader's member
//! key shares that lease. Every other member key has a lease of its own.

mod claim;
mod keys;
mod leader;
mod member;
mod order;
mod view;

use std::sync::{Mutex as PlainMutex, MutexGuard, PoisonError};
use std::time::Duration;

use primacy_model::{MemberData, Status, Version};
use tokio::sync::{Mutex, oneshot};

pub use keys::{KeyError, KeyWrite, Keys, MissingLeaderKey, Renewal};
pub use order::Publication;

/// The keys that this member holds.
pub struct Leases<K: Keys> {
    keys: K,
    leader: Mutex<Option<Lease<K>>>,
    /// The lease of the member key, and the key's value if it is known.
    member: Mutex<Option<(Lease<K>, Option<MemberData>)>>,
    /// Lease and version of the empty `/initialize` that permits this member to bootstrap the cluster.
    claim: Mutex<Option<(K::Lease, Version)>>,
    last: PlainMutex<Last>,
}

struct Lease<K: Keys> {
    id: K::Lease,
    ttl: Duration,
    /// When the last successful grant or renewal was sent.
    renewed_at: K::Instant,
    /// The response showed that the mirror, the cluster view that the watch maintains, was up to date.
    confirms_mirror: bool,
}

/// What this member has read and written last.
#[derive(Default)]
struct Last {
    /// Revision of the last cluster view.
    revision: Option<Version>,
    /// Version of `/sync` in that view.
    sync: Option<Version>,
    status: Status,
    /// Closes when the last queued write has ended.
    write: Option<oneshot::Receiver<()>>,
}

impl<K: Keys> Leases<K> {
    pub fn new(keys: K) -> Self {
        Leases {
            keys,
            leader: Mutex::default(),
            member: Mutex::default(),
            claim: Mutex::default(),
            last: PlainMutex::default(),
        }
    }

    pub fn keys(&self) -> &K {
        &self.keys
    }

    fn last(&self) -> MutexGuard<'_, Last> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn grant(&self, ttl: Duration, deadline: K::Instant) -> Result<Lease<K>, KeyError> {
        let renewed_at = self.keys.now();
        let id = self.keys.grant(ttl, deadline).await?;
        Ok(Lease {
            id,
            ttl,
            renewed_at,
            confirms_mirror: false,
        })
    }

    /// Records the response to a renewal. Returns false if the lease has expired.
    fn record(&self, lease: &mut Lease<K>, sent: K::Instant, renewal: Renewal) -> bool {
        let Renewal::Renewed(revision) = renewal else {
            return false;
        };
        lease.renewed_at = sent;
        // A mirror that is ahead may be that of a store which was restored since.
        lease.confirms_mirror = revision.is_some() && revision == self.keys.mirrored_revision();
        true
    }
}
