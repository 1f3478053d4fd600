//! The right to bootstrap the cluster: an empty `/initialize` that expires if this agent ends.

use std::time::Duration;

use primacy_model::SystemIdentifier;

use crate::{KeyError, KeyWrite, Keys, Leases, Renewal};

impl<K: Keys> Leases<K> {
    /// Returns false if another member was first.
    pub(crate) async fn claim(&self, ttl: Duration, by: K::Instant) -> Result<bool, KeyError> {
        let mut claim = self.claim.lock().await;
        let lease = self.keys.grant(ttl, by).await?;
        let written = self
            .keys
            .write(KeyWrite::CreateClaim(lease.clone()), by)
            .await;
        match written {
            Ok(Some(version)) => *claim = Some((lease, version)),
            _ => self.keys.revoke(&lease, by).await,
        }
        Ok(written?.is_some())
    }

    /// Replaces the claim by the system identifier. Returns false if this member has no claim.
    pub(crate) async fn complete_claim(
        &self,
        identifier: SystemIdentifier,
        by: K::Instant,
    ) -> Result<bool, KeyError> {
        let mut claim = self.claim.lock().await;
        let Some((lease, version)) = claim.clone() else {
            return Ok(false);
        };
        let write = KeyWrite::Initialize(identifier, Some(version));
        let written = self.keys.write(write, by).await?;
        *claim = None;
        self.keys.revoke(&lease, by).await;
        Ok(written.is_some())
    }

    pub(crate) async fn cancel_claim(&self, by: K::Instant) -> Result<(), KeyError> {
        let Some((lease, version)) = self.claim.lock().await.take() else {
            return Ok(());
        };
        self.keys.write(KeyWrite::DeleteClaim(version), by).await?;
        self.keys.revoke(&lease, by).await;
        Ok(())
    }

    pub(crate) async fn renew_bootstrap_claim(&self, by: K::Instant) -> Result<(), KeyError> {
        let mut claim = self.claim.lock().await;
        if let Some((lease, _)) = claim.as_ref()
            && let Renewal::Lost = self.keys.renew(lease, by).await?
        {
            tracing::warn!(
                "the claim to bootstrap the cluster has expired; another member may bootstrap it"
            );
            *claim = None;
        }
        Ok(())
    }
}
