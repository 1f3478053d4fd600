//! The lease of the leader key.

use std::time::Duration;

use primacy_ha::RenewalResult;
use primacy_model::{Lsn, Status};

use crate::{KeyError, KeyWrite, Keys, Leases, MissingLeaderKey};

impl<K: Keys> Leases<K> {
    /// Writes the leader key with a new lease. Returns false if another write came first.
    pub async fn acquire(
        &self,
        write: impl FnOnce(K::Lease) -> KeyWrite<K::Lease>,
        ttl: Duration,
        by: K::Instant,
    ) -> Result<bool, KeyError> {
        self.claim.lock().await.take();
        let mut held = self.leader.lock().await;
        // The lease is kept if the response is lost, because the key may have been created with it.
        let lease = held.insert(self.grant(ttl, by).await?).id.clone();
        if self.keys.write(write(lease.clone()), by).await?.is_some() {
            return Ok(true);
        }
        *held = None;
        drop(held);
        self.keys.revoke(&lease, by).await;
        Ok(false)
    }

    /// Renews the leader key. A missing key is created again, because a leader with failsafe promises knows that no other member has
    /// led. A member that is `adopting` the key of an earlier agent does not know that.
    pub async fn renew(&self, adopting: bool, ttl: Duration, by: K::Instant) -> RenewalResult {
        let renewal = self.try_renew(adopting, ttl, by).await;
        renewal.unwrap_or_else(|error| RenewalResult::Failed(error.text))
    }

    async fn try_renew(
        &self,
        adopting: bool,
        ttl: Duration,
        by: K::Instant,
    ) -> Result<RenewalResult, KeyError> {
        let mut held = self.leader.lock().await;
        let lease = match &mut *held {
            Some(lease) if lease.ttl == ttl => lease,
            other => other.insert(self.grant(ttl, by).await?),
        };
        let missing = match adopting {
            true => MissingLeaderKey::GiveUp,
            false => MissingLeaderKey::Recreate(self.last().sync),
        };
        let sent = self.keys.now();
        let renewal = self.keys.renew_leader(&lease.id, missing, by).await?;
        if self.record(lease, sent, renewal) {
            return Ok(RenewalResult::Renewed);
        }
        *held = None;
        Ok(RenewalResult::Expired)
    }

    /// Writes the final WAL position to `/status`, and deletes the leader key.
    pub async fn release(&self, optime: Option<Lsn>, by: K::Instant) -> Result<(), KeyError> {
        let mut held = self.leader.lock().await;
        if let Some(optime) = optime {
            let status = Status {
                optime,
                ..self.last().status.clone()
            };
            if let Err(error) = self.keys.write(KeyWrite::Status(status), by).await {
                tracing::warn!("could not write the final WAL position to /status: {error}");
            }
        }
        self.keys.write(KeyWrite::DeleteLeader, by).await?;
        let Some(lease) = held.take() else {
            return Ok(());
        };
        let member = self.member.lock().await;
        // A lease that the member key shares becomes the member's own.
        if member.as_ref().is_none_or(|(own, _)| own.id != lease.id) {
            self.keys.revoke(&lease.id, by).await;
        }
        Ok(())
    }
}
