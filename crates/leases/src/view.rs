//! Gets the cluster view with few requests. The response to a renewal contains the store's revision. If the mirror has reached it,
//! nothing is read, so a member that has nothing to write sends one request per loop.

use std::time::Duration;

use primacy_ha::Event;

use crate::{KeyError, Keys, Lease, Leases};

/// Maximum age of a member's renewal on which a pass relies. It covers a pass that follows the last one at once.
const RENEWAL_MAX_AGE: Duration = Duration::from_secs(1);

impl<K: Keys> Leases<K> {
    /// Returns the event with the cluster view. With `max_age`, the mirror suffices if a renewal has confirmed it within that time.
    pub async fn view(&self, max_age: Option<Duration>, deadline: K::Instant) -> Event {
        let view = self.try_view(max_age, deadline).await;
        view.unwrap_or_else(|error| Event::ClusterRead(Err(error.text)))
    }

    async fn try_view(
        &self,
        max_age: Option<Duration>,
        deadline: K::Instant,
    ) -> Result<Event, KeyError> {
        if let Some(max_age) = max_age
            && self.keys.mirrored_revision().is_some()
            && self.confirm_mirror(max_age, deadline).await?
            && let Some(event) = self.mirrored_view()
        {
            return Ok(event);
        }
        let (cluster, revision) = self.keys.read(deadline).await?;
        let mut last = self.last();
        (last.revision, last.sync) = (revision, cluster.sync.version);
        Ok(Event::ClusterRead(Ok(cluster)))
    }

    fn mirrored_view(&self) -> Option<Event> {
        if Some(self.keys.mirrored_revision()?) == self.last().revision {
            return Some(Event::ClusterUnchanged);
        }
        let (cluster, revision) = self.keys.mirrored_cluster()?;
        self.last().revision = Some(revision);
        Some(Event::ClusterFollowed(cluster))
    }

    /// Returns whether the mirror is up to date, by a renewal that is due anyway.
    async fn confirm_mirror(
        &self,
        max_age: Duration,
        deadline: K::Instant,
    ) -> Result<bool, KeyError> {
        let confirms = |lease: &Lease<K>, max_age| {
            lease.confirms_mirror && self.keys.now() - lease.renewed_at <= max_age
        };
        let leaders = match self.leader.lock().await.as_ref() {
            Some(lease) if confirms(lease, max_age) => return Ok(true),
            lease => lease.map(|lease| lease.id.clone()),
        };
        // A publication that gets no response keeps this lock beyond `deadline`, and a leader would then demote too late.
        let Ok(mut member) = self.member.try_lock() else {
            return Ok(false);
        };
        let Some((own, _)) = member
            .as_mut()
            .filter(|(own, _)| Some(&own.id) != leaders.as_ref())
        else {
            return Ok(false);
        };
        if confirms(own, RENEWAL_MAX_AGE) || self.renew_member(own, deadline).await? {
            return Ok(own.confirms_mirror);
        }
        *member = None;
        Ok(false)
    }
}
