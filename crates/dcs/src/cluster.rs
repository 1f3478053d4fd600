//! One cluster in a store: its keys, read into a [`Cluster`], and the writes that keep them
//! consistent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use primacy_config::local::dcs_path;
use primacy_model::{
    CitusGroup, Cluster, DynamicConfig, FailoverRequest, History, Initialize, Leader, Member,
    MemberData, MemberName, Session, Status, SyncState, SystemIdentifier, TakeoverMethod,
    UpgradeKey, Version,
};
use serde_json::{Map, Value};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::{Change, Condition, Entry, Outcome, Renewal, Store, StoreError, WatchEvent, Write};

/// One cluster's keys in a store. Clones share the store.
#[derive(Clone)]
pub struct ClusterStore {
    store: Arc<dyn Store>,
    base: String,
}

/// The state that a key must have for a write to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    Anything,
    Absent,
    Version(Version),
}

impl From<Expected> for Condition {
    fn from(expected: Expected) -> Self {
        match expected {
            Expected::Anything => Condition::Always,
            Expected::Absent => Condition::Absent,
            Expected::Version(version) => Condition::Version(version),
        }
    }
}

impl From<Option<Version>> for Expected {
    fn from(version: Option<Version>) -> Self {
        version.map_or(Expected::Absent, Expected::Version)
    }
}

/// The key that a [`WatchEvent`] concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    Initialize,
    Config,
    Leader,
    /// `members/<name>`.
    Member(MemberName),
    /// `status`, or the old `optime/leader`.
    Status,
    History,
    Failover,
    Sync,
    Failsafe,
    Upgrade,
    /// An unknown key.
    Other,
    /// Possibly every key: the watch may have missed changes.
    Everything,
}

impl Subject {
    pub(crate) fn of_key(key: &str) -> Subject {
        match key {
            "initialize" => Subject::Initialize,
            "config" => Subject::Config,
            "leader" => Subject::Leader,
            "status" | "optime/leader" => Subject::Status,
            "history" => Subject::History,
            "failover" => Subject::Failover,
            "sync" => Subject::Sync,
            "failsafe" => Subject::Failsafe,
            "upgrade" => Subject::Upgrade,
            _ => match key.strip_prefix("members/") {
                Some(name) if !name.is_empty() && !name.contains('/') => {
                    Subject::Member(name.into())
                }
                _ => Subject::Other,
            },
        }
    }
}

impl ClusterStore {
    /// The cluster `scope` in `namespace`; repeated slashes count as one.
    pub fn new(store: Arc<dyn Store>, namespace: &str, scope: &str) -> Self {
        let base = dcs_path(namespace, scope);
        ClusterStore { store, base }
    }

    /// Returns the common prefix of the cluster's keys, without a trailing slash.
    pub fn base_path(&self) -> &str {
        &self.base
    }

    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Reads the cluster linearizably. If there are no keys, the cluster is empty.
    pub async fn read(&self, deadline: Instant) -> Result<Cluster, StoreError> {
        let snapshot = self.store.read(&self.key(""), deadline).await?;
        Ok(assemble(&self.base, snapshot.entries))
    }

    /// Returns the store of one Citus group of this cluster.
    pub fn in_group(&self, group: CitusGroup) -> Self {
        ClusterStore {
            store: Arc::clone(&self.store),
            base: self.key(&group.to_string()),
        }
    }

    /// Reads, linearizably, all Citus groups that have a key.
    pub async fn read_groups(
        &self,
        deadline: Instant,
    ) -> Result<BTreeMap<CitusGroup, Cluster>, StoreError> {
        let prefix = self.key("");
        let snapshot = self.store.read(&prefix, deadline).await?;
        let mut groups: BTreeMap<CitusGroup, Vec<Entry>> = BTreeMap::new();
        for entry in snapshot.entries {
            let relative = entry.key.strip_prefix(&prefix);
            let element = relative.and_then(|key| Some(key.split_once('/')?.0));
            if let Some(group) = element.and_then(CitusGroup::parse) {
                groups.entry(group).or_default().push(entry);
            }
        }
        let assembled = |(group, entries)| {
            let base = self.key(&format!("{group}"));
            (group, assemble(&base, entries))
        };
        Ok(groups.into_iter().map(assembled).collect())
    }

    /// Reports changes of the cluster from about now on. [`ClusterStore::subject`] classifies them.
    pub fn watch(&self) -> mpsc::Receiver<WatchEvent> {
        self.store.watch(&self.key(""))
    }

    /// Returns the key that an event concerns.
    pub fn subject(&self, event: &WatchEvent) -> Subject {
        subject(&self.base, event)
    }

    /// See [`Store::grant_lease`].
    pub async fn grant_lease(
        &self,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Session, StoreError> {
        self.store.grant_lease(ttl, deadline).await
    }

    /// See [`Store::renew_lease`].
    pub async fn renew_lease(
        &self,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Renewal, StoreError> {
        self.store.renew_lease(lease, deadline).await
    }

    /// See [`Store::revoke_lease`].
    pub async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        self.store.revoke_lease(lease, deadline).await
    }

    /// Creates the leader key if it is absent. `ConditionFailed` means that the race is lost.
    pub async fn acquire_leader(
        &self,
        name: &MemberName,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let name = name.as_bytes();
        self.put("leader", name, Some(lease), Condition::Absent, deadline)
            .await
    }

    /// Renews the lease, and ensures that the leader key names `name` and is attached to that lease. A missing key is created. A key that
    /// names `name` under another lease is moved to this one.
    ///
    /// If `holds` confirms the key as of the renewal's store revision, the key is not read. `known_sync` is the version of `/sync` that
    /// this member read last.
    ///
    /// `Expired` means that leadership is lost: the lease is gone, or another member holds the key. After an error the outcome is unknown.
    /// The caller must measure the lease from before the call.
    pub async fn renew_leader(
        &self,
        name: &MemberName,
        lease: &Session,
        known_sync: Option<Version>,
        holds: impl FnOnce(Version) -> bool,
        deadline: Instant,
    ) -> Result<Renewal, StoreError> {
        match self.store.renew_lease(lease, deadline).await? {
            Renewal::Renewed { revision } if revision.is_some_and(holds) => {
                Ok(Renewal::Renewed { revision })
            }
            Renewal::Renewed { .. } => {
                let recreate = Some(known_sync);
                self.move_leader(name, lease, recreate, deadline).await
            }
            Renewal::Expired => Ok(Renewal::Expired),
        }
    }

    /// Like [`Self::renew_leader`], for a lease to which the leader key was never seen attached. A missing key is not created, because
    /// other members may have led in the meantime.
    pub async fn adopt_leader(
        &self,
        name: &MemberName,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Renewal, StoreError> {
        match self.store.renew_lease(lease, deadline).await? {
            Renewal::Renewed { .. } => self.move_leader(name, lease, None, deadline).await,
            Renewal::Expired => Ok(Renewal::Expired),
        }
    }

    /// Attaches the leader key to this lease. A missing key is created only if `recreate` is set, to the known version of `/sync`.
    async fn move_leader(
        &self,
        name: &MemberName,
        lease: &Session,
        recreate: Option<Option<Version>>,
        deadline: Instant,
    ) -> Result<Renewal, StoreError> {
        let key = self.key("leader");
        let snapshot = self.store.read(&key, deadline).await?;
        let revision = snapshot.revision;
        let condition = match snapshot.entries.into_iter().find(|entry| entry.key == key) {
            None => match recreate {
                Some(known_sync) if self.store.takeover_method() != TakeoverMethod::Unsupported => {
                    let created = self.recreate_leader(name, known_sync, lease, deadline);
                    return renewal(created.await);
                }
                recreate => recreate.map(|_| Condition::Absent),
            },
            Some(entry) if entry.value != name.as_bytes() => None,
            Some(entry) if entry.lease.as_ref() == Some(lease) => {
                return Ok(Renewal::Renewed { revision });
            }
            Some(entry) => Some(Condition::Version(entry.version)),
        };
        let Some(condition) = condition else {
            return Ok(Renewal::Expired);
        };
        let moved = self.put("leader", name.as_bytes(), Some(lease), condition, deadline);
        renewal(moved.await)
    }

    /// Gives the leader key up if it names `name`. `ConditionFailed` means that it did not.
    pub async fn release_leader(
        &self,
        name: &MemberName,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let is_held = Condition::Value(name.as_bytes().to_vec());
        self.delete("leader", is_held, deadline).await
    }

    /// Publishes a member.
    ///
    /// # Errors
    /// [`StoreError::is_lease_expired`]: grant another lease and publish again.
    pub async fn put_member(
        &self,
        name: &MemberName,
        data: &MemberData,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let (key, data) = (format!("members/{name}"), data.to_json().into_bytes());
        self.put(&key, &data, Some(lease), Condition::Always, deadline)
            .await
    }

    /// Claims the right to bootstrap the cluster until the lease expires. `ConditionFailed` means that the key already exists.
    pub async fn claim_initialize(
        &self,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        self.put("initialize", b"", Some(lease), Condition::Absent, deadline)
            .await
    }

    /// Writes the cluster's system identifier.
    pub async fn write_initialize(
        &self,
        identifier: &SystemIdentifier,
        expected: Expected,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let value = identifier.as_str().as_bytes();
        self.put("initialize", value, None, expected.into(), deadline)
            .await
    }

    /// Releases the bootstrap claim, so that another member may try. `claim` is the version from [`Self::claim_initialize`].
    pub async fn cancel_initialize(
        &self,
        claim: Version,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        self.delete("initialize", Condition::Version(claim), deadline)
            .await
    }

    pub async fn write_config(
        &self,
        config: &Map<String, Value>,
        expected: Expected,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let text = Value::Object(config.clone()).to_string();
        self.put("config", text.as_bytes(), None, expected.into(), deadline)
            .await
    }

    /// Writes the failover key: the text of [`FailoverRequest::to_json`] or [`FailoverRequest::CLEARED`].
    pub async fn write_failover(
        &self,
        text: &str,
        expected: Expected,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        self.put("failover", text.as_bytes(), None, expected.into(), deadline)
            .await
    }

    /// Writes the sync key if it has the `expected` version (`None`: is absent). Returns the new version.
    pub async fn write_sync(
        &self,
        sync: &SyncState,
        expected: Option<Version>,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        self.put_sync(&sync.to_json(), expected, deadline).await
    }

    pub(crate) async fn put_sync(
        &self,
        text: &str,
        expected: Option<Version>,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let condition = Expected::from(expected).into();
        self.put("sync", text.as_bytes(), None, condition, deadline)
            .await
    }

    /// Removes the sync key if it has this version.
    pub async fn delete_sync(
        &self,
        version: Version,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let condition = Condition::Version(version);
        if self.store.clears_sync_key() {
            return self.put("sync", b"{}", None, condition, deadline).await;
        }
        self.delete("sync", condition, deadline).await
    }

    /// Writes the leader's position and slots, if `leader` still holds the leader key.
    pub async fn write_status(
        &self,
        leader: &MemberName,
        status: &Status,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        self.put_as_leader("status", &status.to_json(), leader, deadline)
            .await
    }

    /// Publishes the leader's member key together with [`Self::write_status`]. Returns the outcome of the status write.
    pub async fn write_status_and_member(
        &self,
        leader: &MemberName,
        status: &Status,
        data: &MemberData,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let status = Change::put(status.to_json(), None);
        let status = Write::new(self.key("status"), status, self.is_held_by(leader));
        let (key, data) = (self.key(&format!("members/{leader}")), data.to_json());
        let member = Write::new(key, Change::put(data, Some(lease)), Condition::Always);
        self.store.write_both(status, member, deadline).await
    }

    /// Writes the timeline history, if `leader` still holds the leader key.
    pub async fn write_history(
        &self,
        leader: &MemberName,
        history: &History,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        self.put_as_leader("history", &history.to_json(), leader, deadline)
            .await
    }

    /// Writes the members to contact in failsafe mode, if `leader` still holds the leader key.
    pub async fn write_failsafe(
        &self,
        leader: &MemberName,
        members: &BTreeMap<MemberName, String>,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let text = serde_json::json!(members).to_string();
        self.put_as_leader("failsafe", &text, leader, deadline)
            .await
    }

    /// Removes every key of the cluster.
    pub async fn delete_cluster(&self, deadline: Instant) -> Result<(), StoreError> {
        self.store.delete_prefix(&self.key(""), deadline).await
    }

    pub(crate) fn key(&self, relative: &str) -> String {
        format!("{}/{relative}", self.base)
    }

    pub(crate) async fn put(
        &self,
        key: &str,
        value: &[u8],
        lease: Option<&Session>,
        condition: Condition,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let write = Write::new(self.key(key), Change::put(value, lease), condition);
        self.store.write(write, deadline).await
    }

    /// A deposed leader must not overwrite what its successor has written.
    async fn put_as_leader(
        &self,
        key: &str,
        text: &str,
        leader: &MemberName,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let holds = self.is_held_by(leader);
        self.put(key, text.as_bytes(), None, holds, deadline).await
    }

    fn is_held_by(&self, leader: &MemberName) -> Condition {
        Condition::Holds {
            key: self.key("leader"),
            value: leader.as_bytes().to_vec(),
        }
    }

    async fn delete(
        &self,
        key: &str,
        condition: Condition,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let write = Write::new(self.key(key), Change::Delete, condition);
        self.store.write(write, deadline).await
    }
}

/// See [`ClusterStore::subject`].
pub(crate) fn subject(base: &str, event: &WatchEvent) -> Subject {
    let key = match event {
        WatchEvent::Put(entry) => &entry.key,
        WatchEvent::Delete { key } => key,
        WatchEvent::Reached(_) => return Subject::Other,
        WatchEvent::Resync => return Subject::Everything,
    };
    let relative = key.strip_prefix(base);
    let relative = relative.and_then(|key| key.strip_prefix('/'));
    relative.map_or(Subject::Other, Subject::of_key)
}

/// Converts the result of writing the leader key to a renewal result.
fn renewal(written: Result<Outcome, StoreError>) -> Result<Renewal, StoreError> {
    match written {
        Ok(Outcome::Done(_)) => Ok(Renewal::Renewed { revision: None }),
        Ok(Outcome::ConditionFailed) => Ok(Renewal::Expired),
        Err(error) if error.is_lease_expired() => Ok(Renewal::Expired),
        Err(error) => Err(error),
    }
}

pub(crate) fn assemble(base: &str, entries: impl IntoIterator<Item = Entry>) -> Cluster {
    let mut cluster = Cluster::default();
    let mut optime = None;
    let mut status = None;
    for Entry {
        key,
        value,
        version,
        lease,
    } in entries
    {
        let Some(key) = key.strip_prefix(base).and_then(|key| key.strip_prefix('/')) else {
            continue;
        };
        let text = String::from_utf8_lossy(&value);
        match Subject::of_key(key) {
            Subject::Initialize => cluster.initialize = Initialize::parse(&text),
            Subject::Config => match serde_json::from_str(&text) {
                Ok(Value::Object(value)) => {
                    cluster.config = Some(DynamicConfig { value, version });
                }
                _ => cluster.unreadable_config = Some(version),
            },
            Subject::Leader => {
                let name = MemberName::from(&*text);
                cluster.leader = Some(Leader {
                    name,
                    version,
                    session: lease,
                });
            }
            Subject::Member(name) => {
                let data = MemberData::from_json(&text);
                cluster.members.push(Member {
                    name,
                    version,
                    session: lease,
                    data,
                });
            }
            Subject::Status if key == "status" => status = Some(Status::from_json(&text)),
            Subject::Status => optime = Some(Status::from_json(&text)),
            Subject::History => cluster.history = History::from_json(&text),
            Subject::Failover => {
                cluster.failover = FailoverRequest::parse(&text, version);
                cluster.empty_failover = cluster.failover.is_none().then_some(version);
            }
            Subject::Sync => cluster.sync = SyncState::from_json(&text, version),
            Subject::Failsafe => {
                let members = failsafe(&text);
                cluster.has_failsafe = members.is_some();
                cluster.failsafe = members.unwrap_or_default();
            }
            Subject::Upgrade => cluster.upgrade = Some(UpgradeKey::parse(&text, version)),
            Subject::Other if key == "renewal" => cluster.lease_holder = Some((*text).into()),
            Subject::Other | Subject::Everything => {}
        }
    }
    cluster.members.sort_by(|a, b| a.name.cmp(&b.name));
    cluster.status = status.or(optime).unwrap_or_default();
    cluster
}

/// Parses the map from member names to API addresses. Values that are not strings are ignored.
fn failsafe(text: &str) -> Option<BTreeMap<MemberName, String>> {
    let Ok(Value::Object(map)) = serde_json::from_str(text) else {
        return None;
    };
    let texts = map
        .into_iter()
        .filter_map(|(name, url)| Some((name.into(), url.as_str()?.to_owned())));
    Some(texts.collect())
}
