//! Version 2 of etcd's API, with the same requests that Patroni uses.
//!
//! Hazards:
//! 1. There are no leases. Each key has its own TTL, and [`Store::renew_lease`] refreshes all keys that were written with a lease. Each
//!    refresh is conditional on the key's index, so it never extends another member's key, and a delayed request never shortens a TTL.
//! 2. etcd expires keys by the clocks of its hosts, which may differ. Each key outlives its lease by [`CLOCK_MARGIN`].
//! 3. etcd treats an empty value and the index 0 as no condition, so they are never sent as conditions.
//! 4. There are no transactions. See [`Condition::Holds`] in [`Etcd2::translate`].
//! 5. Only quorum reads are never stale, so all reads are quorum reads.

mod api;
mod leases;
mod node;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use parking_lot::Mutex;
use primacy_config::DcsSection;
use primacy_model::{Session, Version};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::api::{KeysApi, Request, Unmet};
use self::leases::{Held, Leases};
use self::node::{Node, directory};
use crate::etcd::{Api, EtcdConfig, EtcdError, Pool};
use crate::http::Repeat;
use crate::{
    Change, Condition, Credentials, Entry, Outcome, Renewal, Snapshot, Store, StoreError,
    StoreMember, WatchEvent, Write, boottime,
};

const KIND: &str = "etcd";

/// Maximum difference between the clocks of etcd's hosts. A key expires by the clock of etcd's leader, and its expiration
/// was computed by the clock of the member that received the request.
const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// Maximum time for one member to report the leader.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// A store in an etcd cluster, through version 2 of its API.
pub struct Etcd2 {
    pool: Arc<Pool<KeysApi>>,
    leases: Mutex<Leases>,
}

/// What etcd can check before a write.
enum Guard {
    Nothing,
    Absent,
    Index(u64),
    /// Not empty.
    Value(String),
}

impl Etcd2 {
    /// Creates the store without connecting. Needs a tokio runtime.
    ///
    /// # Errors
    /// No endpoint, or one that is not a URL.
    pub fn new(config: EtcdConfig) -> Result<Self, EtcdError> {
        Ok(Etcd2 {
            pool: config.pool()?,
            leases: Mutex::default(),
        })
    }

    /// Returns the keys in `directory`, which must end with a slash.
    async fn list(&self, directory: &str, deadline: Instant) -> Result<Vec<Node>, StoreError> {
        let request = Request::read(directory);
        let answer = self.pool.send(&request, Repeat::Freely, deadline).await?;
        self.pool.api.remember_readable(directory);
        Ok(match answer.result {
            Ok(body) => Node::read_all(&body["node"]),
            Err(_) => Vec::new(),
        })
    }

    async fn find(&self, key: &str, deadline: Instant) -> Result<Option<Node>, StoreError> {
        let request = Request::read(key);
        let answer = self.pool.send(&request, Repeat::Freely, deadline).await?;
        Ok(answer
            .result
            .ok()
            .and_then(|body| Node::read(&body["node"])))
    }

    /// Translates a condition into one that etcd can check. `None`: the condition does not hold.
    async fn translate(
        &self,
        write: &Write,
        deadline: Instant,
    ) -> Result<Option<Guard>, StoreError> {
        let index_of =
            |node: Option<&Node>| node.map_or(Guard::Absent, |it| Guard::Index(it.modified));
        Ok(match &write.condition {
            Condition::Always => Some(Guard::Nothing),
            Condition::Absent => Some(Guard::Absent),
            Condition::Version(Version(0)) => None,
            Condition::Version(version) => {
                let held = self.leases.lock().held(&write.key, *version);
                let place = held.and_then(|held| held.place);
                Some(Guard::Index(place.map_or(version.0, |place| place.index)))
            }
            Condition::Value(value) => match std::str::from_utf8(value) {
                Ok(value) if !value.is_empty() => Some(Guard::Value(value.to_owned())),
                _ => {
                    let found = self.find(&write.key, deadline).await?;
                    let found = found.filter(|node| node.value == *value);
                    found.map(|node| Guard::Index(node.modified))
                }
            },
            // Both keys are read at one instant, and the write requires that its own key has not changed since. A successor
            // that takes the other key in between writes this one after it, so nothing of the successor is overwritten.
            Condition::Holds { key, value } => {
                let nodes = self
                    .list(common_directory(key, &write.key), deadline)
                    .await?;
                let find = |key: &String| nodes.iter().find(|node| node.key == *key);
                let holds = find(key).is_some_and(|node| node.value == *value);
                holds.then(|| index_of(find(&write.key)))
            }
        })
    }

    /// Returns whether a failed condition may hold nevertheless, so that it has to be translated again: the key has another
    /// index since it was looked up.
    async fn has_moved(&self, write: &Write, deadline: Instant) -> Result<bool, StoreError> {
        let version = match &write.condition {
            Condition::Version(version) => *version,
            Condition::Holds { .. } => return Ok(true),
            Condition::Value(value) => return Ok(value.is_empty()),
            Condition::Always | Condition::Absent => return Ok(false),
        };
        let Some(held) = self.leases.lock().held(&write.key, version) else {
            return Ok(false);
        };
        let node = self.find(&write.key, deadline).await?;
        let found = held.found(node.as_ref());
        let Some(found) = found.filter(|found| *found != held) else {
            return Ok(false);
        };
        let mut leases = self.leases.lock();
        if let Some((session, _)) = node.as_ref().and_then(|node| leases.owner_of(node)) {
            let session = session.clone();
            leases.renewed(&session, &write.key, &held, Some(found));
        }
        Ok(true)
    }

    /// Returns the time to live of a key that is written with a lease now, in seconds.
    async fn time_left(&self, lease: &Session, deadline: Instant) -> Result<u64, StoreError> {
        let left = |store: &Self| {
            let leases = store.leases.lock();
            let ends = leases.get(lease).map(|lease| lease.ends);
            ends?.checked_sub(boottime()).filter(|left| !left.is_zero())
        };
        if left(self).is_none() {
            // The lease's keys may still exist if etcd had no leader to delete them.
            self.renew_lease(lease, deadline).await?;
        }
        left(self)
            .map(seconds)
            .ok_or_else(|| StoreError::lease_expired(KIND, "the lease has expired"))
    }

    /// Refreshes the TTL of a key. Returns `None` if the key was deleted or replaced.
    async fn refresh(
        &self,
        key: &str,
        mut held: Held,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Option<Held>, StoreError> {
        loop {
            if let Some(place) = &mut held.place {
                let request = Request::refresh(key, place.index, seconds(ttl));
                let answer = self.pool.send(&request, Repeat::Freely, deadline).await?;
                if let Some(node) = answer.result.ok().and_then(|it| Node::read(&it["node"])) {
                    place.index = node.modified;
                    return Ok(Some(held));
                }
            }
            let node = self.find(key, deadline).await?;
            match held.found(node.as_ref()) {
                Some(found) => held = found,
                None => return Ok(None),
            }
        }
    }

    /// Deletes a leased key, unless it was replaced.
    async fn remove(&self, key: &str, mut held: Held, deadline: Instant) -> Result<(), StoreError> {
        loop {
            if let Some(place) = held.place {
                let request = Request::delete(key).with("prevIndex", &place.index.to_string());
                let answer = self.pool.send(&request, Repeat::Freely, deadline).await?;
                if answer.result != Err(Unmet::Differs) {
                    return Ok(());
                }
            }
            let node = self.find(key, deadline).await?;
            match held.found(node.as_ref()) {
                Some(found) => held = found,
                None => return Ok(()),
            }
        }
    }

    /// Checks whether keys can be written. A lease without keys is not in etcd.
    async fn check_quorum(&self, deadline: Instant) -> Result<(), StoreError> {
        let probe = self.pool.api.probe();
        match self.pool.send(&probe, Repeat::Freely, deadline).await {
            // The user may be permitted to use other keys than this one.
            Ok(_) | Err(StoreError::Refused { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn entry(&self, node: Node) -> Entry {
        let leases = self.leases.lock();
        let owner = leases.owner_of(&node);
        let (lease, version) = match owner {
            Some((session, version)) => (Some(session.clone()), version),
            None => (foreign_lease(&node), Version(node.modified)),
        };
        Entry {
            key: node.key,
            value: node.value,
            version,
            lease,
        }
    }
}

#[async_trait]
impl Store for Etcd2 {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        let nodes = self.list(directory(prefix), deadline).await?;
        let nodes = nodes.into_iter().filter(|it| it.key.starts_with(prefix));
        let entries = nodes.map(|node| self.entry(node)).collect();
        Ok(Snapshot::new(entries, None))
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        let key = &write.key;
        loop {
            let Some(guard) = self.translate(&write, deadline).await? else {
                return Ok(Outcome::ConditionFailed);
            };
            let mut request = match &write.change {
                Change::Delete => Request::delete(key),
                Change::Put { value, .. } => Request::put(key, value),
            };
            if let Some(lease) = write.change.lease() {
                let seconds = self.time_left(lease, deadline).await?;
                request = request.with("ttl", &seconds.to_string());
            }
            let request = match (&guard, &write.change) {
                (Guard::Nothing, _) => request,
                // etcd cannot check this condition on a delete, and there is nothing to delete if it holds.
                (Guard::Absent, Change::Delete) => {
                    return Ok(match self.find(key, deadline).await? {
                        Some(_) => Outcome::ConditionFailed,
                        None => Outcome::Done(Version(0)),
                    });
                }
                (Guard::Absent, _) => request.with("prevExist", "false"),
                (Guard::Index(index), _) => request.with("prevIndex", &index.to_string()),
                (Guard::Value(value), _) => request.with("prevValue", value),
            };
            let sent = self.pool.send(&request, Repeat::Never, deadline).await;
            if sent.as_ref().is_err_and(StoreError::is_unknown)
                && let Change::Put { value, .. } = &write.change
                && let Some(lease) = write.change.lease()
            {
                let value = value.clone();
                self.leases
                    .lock()
                    .attach(lease, key, Held { value, place: None });
            }
            match sent?.result {
                Ok(body) => {
                    let node = Node::read(&body["node"]);
                    let mut leases = self.leases.lock();
                    match write.change.lease().zip(node.as_ref()) {
                        Some((lease, node)) => leases.attach(lease, key, Held::written(node)),
                        None => leases.detach(key),
                    }
                    return Ok(Outcome::Done(Version(node.map_or(0, |it| it.modified))));
                }
                Err(Unmet::NotFound)
                    if matches!((&guard, &write.change), (Guard::Nothing, Change::Delete)) =>
                {
                    self.leases.lock().detach(key);
                    return Ok(Outcome::Done(Version(0)));
                }
                Err(_) if self.has_moved(&write, deadline).await? => {}
                Err(_) => return Ok(Outcome::ConditionFailed),
            }
        }
    }

    async fn grant_lease(&self, ttl: Duration, deadline: Instant) -> Result<Session, StoreError> {
        let now = boottime();
        self.check_quorum(deadline).await?;
        Ok(self.leases.lock().grant(ttl, now))
    }

    /// A missing key counts as expired if the lease's time has passed, and otherwise as deleted by a client. If all keys are missing, etcd
    /// has lost them or its clock was changed, and the lease also counts as expired.
    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        let now = boottime();
        let Some((ttl, ends, keys)) = self
            .leases
            .lock()
            .get(lease)
            .map(|lease| (lease.ttl, lease.ends, lease.keys.clone()))
        else {
            return Ok(Renewal::Expired);
        };
        if keys.is_empty() {
            self.check_quorum(deadline).await?;
        }
        let renewals = keys.into_iter().map(async |(key, before)| {
            let after = self.refresh(&key, before.clone(), ttl, deadline).await;
            (key, before, after)
        });
        let (mut kept, mut lost) = (0, 0);
        let mut failure = None;
        for (key, before, after) in join_all(renewals).await {
            match after {
                Ok(after) => {
                    match after {
                        Some(_) => kept += 1,
                        // The key may never have been written.
                        None if before.place.is_none() => {}
                        None => lost += 1,
                    }
                    self.leases.lock().renewed(lease, &key, &before, after);
                }
                Err(error) => failure = Some(error),
            }
        }
        if let Some(error) = failure {
            return Err(error);
        }
        let is_over = boottime() >= ends && (lost > 0 || kept == 0);
        if is_over || (lost > 0 && kept == 0) {
            // Keys that cannot be deleted now expire by themselves.
            let _ = self.revoke_lease(lease, deadline).await;
            return Ok(Renewal::Expired);
        }
        self.leases.lock().prolong(lease, now + ttl);
        Ok(Renewal::Renewed { revision: None })
    }

    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        let revoked = self.leases.lock().revoke(lease);
        let keys = revoked.map(|lease| lease.keys).unwrap_or_default();
        let removals = keys
            .into_iter()
            .map(async |(key, held)| self.remove(&key, held, deadline).await);
        join_all(removals).await.into_iter().collect()
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
        if !prefix.ends_with('/') {
            return Err(StoreError::refused(
                KIND,
                format!("{prefix} is no directory"),
            ));
        }
        let request = Request::delete(prefix).with("recursive", "true");
        self.pool.send(&request, Repeat::Never, deadline).await?;
        self.leases.lock().detach_all(prefix);
        Ok(())
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        crate::watch::spawn(|events| watch::run(Arc::clone(&self.pool), prefix.into(), events))
    }

    async fn members(&self, deadline: Instant) -> Result<Vec<StoreMember>, StoreError> {
        let leader = async {
            for endpoint in self.pool.endpoints.all() {
                let limit = deadline.min(Instant::now() + MEMBER_TIMEOUT);
                if let Ok((_, leader)) = self.pool.api.leader(&endpoint, limit).await {
                    return Some(leader);
                }
            }
            None
        };
        self.pool.members(leader, deadline).await
    }

    fn authenticate_as(&self, user: Option<Credentials>) {
        self.pool.api.authenticate_as(user);
    }

    fn suggest_servers(&self, section: &DcsSection) {
        if let DcsSection::Etcd(section) = section {
            self.pool.suggest(section);
        }
    }

    fn kind(&self) -> &'static str {
        KIND
    }
}

/// Converts the remaining time of a lease to a key's TTL, with the clock margin.
fn seconds(time: Duration) -> u64 {
    let seconds = (time + CLOCK_MARGIN).as_millis().div_ceil(1000);
    u64::try_from(seconds).unwrap_or(u64::MAX)
}

/// The lease of a key that another process keeps alive. etcd does not say which keys belong together.
fn foreign_lease(node: &Node) -> Option<Session> {
    node.expires.then(|| Session(node.created.to_string()))
}

/// Returns the directory that has both keys in it.
fn common_directory<'a>(a: &'a str, b: &str) -> &'a str {
    let mut common = directory(a);
    while !b.starts_with(common) {
        common = directory(common.trim_end_matches('/'));
    }
    common
}
