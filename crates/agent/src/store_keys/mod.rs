//! Sends the requests of [`Leases`] to a real store.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use primacy_dcs::{ClusterStore, Expected, Mirror, Outcome, StoreError, Takeover, WatchEvent};
use primacy_leases::{KeyError, KeyWrite, Keys, Leases, MissingLeaderKey, Renewal};
use primacy_model::{Cluster, MemberName, Session, Version, chain};
use tokio::time::Instant;

/// One member's access to the keys of its cluster.
pub struct StoreKeys {
    store: ClusterStore,
    name: MemberName,
    mirror: Mutex<Mirror>,
    refused_write: Mutex<Option<String>>,
}

impl StoreKeys {
    /// Returns the leases of a member that holds no key yet.
    pub fn leases(store: ClusterStore, name: MemberName) -> Arc<Leases<Self>> {
        let mirror = Mutex::new(store.mirror());
        Arc::new(Leases::new(StoreKeys {
            store,
            name,
            mirror,
            refused_write: Mutex::default(),
        }))
    }

    /// Returns the error of the last write that a failover needs, if the store has refused it.
    pub(crate) fn refused_write(&self) -> Option<String> {
        self.refused_write.lock().clone()
    }

    /// Applies an event of the watch to the mirror.
    pub fn watched(&self, event: WatchEvent) {
        self.mirror.lock().take(event);
    }
}

impl Keys for StoreKeys {
    type Instant = Instant;
    type Lease = Session;

    fn now(&self) -> Instant {
        Instant::now()
    }

    async fn read(&self, by: Instant) -> Result<(Cluster, Option<Version>), KeyError> {
        let read = self.store.read_mirrored(&self.mirror, by);
        read.await.map_err(failure)
    }

    fn mirrored_revision(&self) -> Option<Version> {
        self.mirror.lock().revision()
    }

    fn mirrored_cluster(&self) -> Option<(Cluster, Version)> {
        let mirror = self.mirror.lock();
        mirror.cluster().zip(mirror.revision())
    }

    async fn grant(&self, ttl: Duration, by: Instant) -> Result<Session, KeyError> {
        self.store.grant_lease(ttl, by).await.map_err(failure)
    }

    async fn renew(&self, lease: &Session, by: Instant) -> Result<Renewal, KeyError> {
        renewal(self.store.renew_lease(lease, by).await)
    }

    async fn revoke(&self, lease: &Session, by: Instant) {
        let _ = self.store.revoke_lease(lease, by).await;
    }

    async fn renew_leader(
        &self,
        lease: &Session,
        missing: MissingLeaderKey,
        by: Instant,
    ) -> Result<Renewal, KeyError> {
        let (store, name) = (&self.store, &self.name);
        let holds = |revision| {
            let mirror = self.mirror.lock();
            mirror.revision() == Some(revision) && mirror.is_led_by(name, lease)
        };
        renewal(match missing {
            MissingLeaderKey::GiveUp => store.adopt_leader(name, lease, by).await,
            MissingLeaderKey::Recreate(sync) => {
                store.renew_leader(name, lease, sync, holds, by).await
            }
        })
    }

    async fn write(
        &self,
        write: KeyWrite<Session>,
        by: Instant,
    ) -> Result<Option<Version>, KeyError> {
        let (store, name) = (&self.store, &self.name);
        // A full store still deletes, and other values may be too large for a store that works.
        let is_routine = matches!(
            write,
            KeyWrite::Member(..)
                | KeyWrite::Status(_)
                | KeyWrite::CreateLeader(_)
                | KeyWrite::Sync(_)
                | KeyWrite::TouchSync(_)
        );
        let outcome = match write {
            KeyWrite::CreateLeader(lease) => store.acquire_leader(name, &lease, by).await,
            KeyWrite::TakeOver(takeover, lease) => {
                let takeover = Takeover {
                    leader: takeover.leader,
                    config: takeover.config,
                    sync: takeover.sync,
                };
                store.take_over(name, &takeover, &lease, by).await
            }
            KeyWrite::DeleteLeader => store.release_leader(name, by).await,
            KeyWrite::Member(data, lease, None) => store.put_member(name, &data, &lease, by).await,
            KeyWrite::Member(data, lease, Some(status)) => {
                store
                    .write_status_and_member(name, &status, &data, &lease, by)
                    .await
            }
            KeyWrite::Status(status) => store.write_status(name, &status, by).await,
            KeyWrite::Failsafe(map) => store.write_failsafe(name, &map, by).await,
            KeyWrite::CreateClaim(lease) => store.claim_initialize(&lease, by).await,
            KeyWrite::DeleteClaim(version) => store.cancel_initialize(version, by).await,
            KeyWrite::Initialize(id, over) => store.write_initialize(&id, over.into(), by).await,
            KeyWrite::OverwriteInitialize(id) => {
                store.write_initialize(&id, Expected::Anything, by).await
            }
            KeyWrite::Config(value, over) => store.write_config(&value, over.into(), by).await,
            KeyWrite::Failover(text, over) => {
                store.write_failover(&text, Some(over).into(), by).await
            }
            KeyWrite::Sync(sync) => store.write_sync(&sync, sync.version, by).await,
            KeyWrite::TouchSync(sync) => store.touch_sync(&sync, by).await,
            KeyWrite::DeleteSync(version) => store.delete_sync(version, by).await,
            KeyWrite::Upgrade(record, over) => {
                store.write_upgrade(&record, Some(over).into(), by).await
            }
            KeyWrite::SwitchKeys(record) => store.switch_keys(&record, by).await,
        };
        match &outcome {
            Ok(Outcome::Done(_)) if is_routine => *self.refused_write.lock() = None,
            Err(StoreError::Refused { reason, .. }) if is_routine => {
                *self.refused_write.lock() = Some(reason.clone())
            }
            _ => {}
        }
        Ok(match outcome.map_err(failure)? {
            Outcome::Done(version) => Some(version),
            Outcome::ConditionFailed => None,
        })
    }
}

fn renewal(result: Result<primacy_dcs::Renewal, StoreError>) -> Result<Renewal, KeyError> {
    Ok(match result.map_err(failure)? {
        primacy_dcs::Renewal::Renewed { revision } => Renewal::Renewed(revision),
        primacy_dcs::Renewal::Expired => Renewal::Lost,
    })
}

fn failure(error: StoreError) -> KeyError {
    KeyError {
        text: chain(&error),
        lease_expired: error.is_lease_expired(),
    }
}
