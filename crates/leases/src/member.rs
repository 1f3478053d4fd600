//! Publishes the member key and `/status`.

use std::time::Duration;

use primacy_model::{MemberData, Status};

use crate::{KeyError, KeyWrite, Keys, Lease, Leases};

/// Maximum number of renewals of a member's own lease within `ttl`.
const MAX_RENEWALS: u32 = 6;

impl<K: Keys> Leases<K> {
    /// Writes the member key, or keeps it alive if it has not changed. A leader's `status` goes with the same request if possible.
    pub async fn publish(
        &self,
        data: MemberData,
        status: Option<Status>,
        leads: bool,
        ttl: Duration,
        by: K::Instant,
    ) -> Result<(), KeyError> {
        self.renew_bootstrap_claim(by).await?;
        let share = |lease: &Lease<K>| Lease {
            id: lease.id.clone(),
            confirms_mirror: false,
            ..*lease
        };
        let leaders = self.leader.lock().await.as_ref().map(share);
        let mut member = self.member.lock().await;
        let is_shared =
            matches!((&leaders, &*member), (Some(leaders), Some((own, _))) if own.id == leaders.id);
        match (leaders, member.as_mut()) {
            (Some(_), _) if leads && is_shared => {}
            (Some(lease), _) if leads => *member = Some((lease, None)),
            // A renewal for the member key must not keep the leader key.
            (_, Some((own, _))) if is_shared || own.ttl != ttl => *member = None,
            (_, Some((own, _))) if self.keys.now() - own.renewed_at >= ttl / MAX_RENEWALS => {
                let is_alive = self.renew_member(own, by).await?;
                member.take_if(|_| !is_alive);
            }
            _ => {}
        }
        if let Some(key) = member.as_mut() {
            match self.put(key, &data, status.clone(), by).await {
                Err(error) if error.lease_expired => {}
                result => return result,
            }
        }
        let key = member.insert((self.grant(ttl, by).await?, None));
        self.put(key, &data, status, by).await
    }

    async fn put(
        &self,
        (lease, known): &mut (Lease<K>, Option<MemberData>),
        data: &MemberData,
        status: Option<Status>,
        by: K::Instant,
    ) -> Result<(), KeyError> {
        if known.as_ref() == Some(data) {
            return match status {
                Some(status) => self.write_status(status, by).await,
                None => Ok(()),
            };
        }
        *known = None;
        let write = KeyWrite::Member(Box::new(data.clone()), lease.id.clone(), status.clone());
        self.keys.write(write, by).await?;
        *known = Some(data.clone());
        if let Some(status) = status {
            self.last().status = status;
        }
        Ok(())
    }

    pub(crate) async fn write_status(
        &self,
        status: Status,
        by: K::Instant,
    ) -> Result<(), KeyError> {
        self.keys
            .write(KeyWrite::Status(status.clone()), by)
            .await?;
        self.last().status = status;
        Ok(())
    }

    /// Renews the member's own lease. Returns false if it has expired.
    pub(crate) async fn renew_member(
        &self,
        lease: &mut Lease<K>,
        by: K::Instant,
    ) -> Result<bool, KeyError> {
        let sent = self.keys.now();
        let renewal = self.keys.renew(&lease.id, by).await?;
        Ok(self.record(lease, sent, renewal))
    }

    /// Writes the member key again without a change, to test whether the store accepts writes.
    pub async fn rewrite_member(&self, by: K::Instant) -> Result<(), KeyError> {
        if let Some(key) = self.member.lock().await.as_mut()
            && let Some(data) = key.1.take()
        {
            self.put(key, &data, None, by).await?;
        }
        Ok(())
    }

    /// Records that the member key may have been deleted or reverted, so that the next publication writes it again.
    pub async fn forget_member(&self) {
        if let Some((_, known)) = self.member.lock().await.as_mut() {
            *known = None;
        }
    }
}
