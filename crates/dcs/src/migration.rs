//! Moves a cluster to another store while its primary runs.
//!
//! A store is *closed* while its leader key has no lease and names no real member. The key then never expires, and no member can lead. At
//! all times, at least one of the two stores is closed:
//!
//! 1. The new store is closed and receives copies of all keys. The old store determines the leader.
//! 2. The primary's agent restarts and publishes its member key in the new store. PostgreSQL keeps running, because the cluster is paused.
//! 3. The old store is closed. Only then are its keys copied for the last time, because `/sync` can no longer change there.
//! 4. The new store is opened for the primary, whose agent adopts the leader key.
//!
//! Each write requires that its key is unchanged since it was read, so the steps can be repeated after any failure.

use std::time::Duration;

use primacy_model::{MemberName, Status, SyncState, Version};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::cluster::Expected;
use crate::{Change, ClusterStore, Entry, Outcome, StoreError, Write};

const MEMBERS: &str = "members/";

/// The cluster-wide keys, in copy order. `initialize` is last, because it signals to agents that the cluster exists.
const KEYS: [&str; 8] = [
    "config",
    "failover",
    "failsafe",
    "history",
    "status",
    "sync",
    "upgrade",
    "initialize",
];

/// Patroni's `ttl` if `/config` has none.
const DEFAULT_TTL: u64 = 30;

/// The move of one cluster.
pub struct Migration {
    old: ClusterStore,
    new: ClusterStore,
    /// The keys that the new store had at first, and when they were read.
    first: Option<(Keys, Instant)>,
    /// The migration's id in both stores, unless an earlier run has already chosen one.
    id: String,
}

/// How far the cluster has moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The leader lock is in the old store. The new one has copies of its keys, and waits for the agent of this primary.
    Copied(MemberName),
    /// The leader lock is in the new store.
    Moved,
    /// Nothing was changed.
    Refused(Obstacle),
}

/// Why a cluster cannot be moved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// No member leads in the old store.
    NoLeader,
    /// The old store is closed, because the cluster was moved to a third one.
    MovedElsewhere,
    /// The cluster is not paused.
    NotPaused,
    /// This member leads in the new store, although the old one is not closed.
    LedAlready(MemberName),
    /// The new store has the keys of another cluster with the same name.
    OtherCluster,
}

type Keys = Vec<(String, Entry)>;

/// The placeholder member that the leader key of a closed store names. Its member key has the primary's address, so that standbys keep
/// their upstream.
struct Substitute {
    /// The primary that it stands for.
    primary: MemberName,
    /// The migration id, which is the same in both stores.
    migration: String,
}

impl Migration {
    pub fn new(old: ClusterStore, new: ClusterStore) -> Self {
        Migration {
            old,
            new,
            first: None,
            id: format!("{:016x}", rand::random::<u64>()),
        }
    }

    /// Performs the steps that are possible now.
    ///
    /// # Errors
    /// Either store fails. The next call resumes from the stored state, even in another process.
    pub async fn advance(&mut self, deadline: Instant) -> Result<Progress, StoreError> {
        loop {
            let old = self.old.keys(deadline).await?;
            let new = self.new.keys(deadline).await?;
            let (first, since) = self
                .first
                .get_or_insert_with(|| (new.clone(), Instant::now()));
            let reserved = Substitute::of(&new);
            if find(&old, "leader").is_some_and(|leader| leader.lease.is_none()) {
                let closed = Substitute::of(&old).map(|it| it.migration);
                match reserved {
                    _ if find(&new, "initialize").is_none() => {}
                    // The new store is already open.
                    None => return Ok(Progress::Moved),
                    Some(reserved) if closed.as_ref() == Some(&reserved.migration) => {
                        if copy(&old, &self.new, &new, deadline).await? {
                            self.new.open(&new, &reserved.primary, deadline).await?;
                        }
                        continue;
                    }
                    Some(_) => {}
                }
                return Ok(Progress::Refused(Obstacle::MovedElsewhere));
            }
            if let Some(leader) = leader(&new) {
                return Ok(Progress::Refused(Obstacle::LedAlready(leader)));
            }
            if !find(&old, "config").is_some_and(|config| is_paused(&config.value)) {
                return Ok(Progress::Refused(Obstacle::NotPaused));
            }
            let [identifier, copied] = [&old, &new].map(|keys| find(keys, "initialize"));
            if copied.is_some_and(|copied| identifier.is_none_or(|it| it.value != copied.value)) {
                return Ok(Progress::Refused(Obstacle::OtherCluster));
            }
            // The leader key expires while the agent of the primary is restarted.
            let primary = leader(&old).or_else(|| Some(reserved.as_ref()?.primary.clone()));
            let Some(primary) = primary else {
                return Ok(Progress::Refused(Obstacle::NoLeader));
            };
            let reserved = reserved.filter(|it| it.primary == primary && copied.is_some());
            let [before, here, there] = [&*first, &old, &new].map(|keys| live(keys, &primary));
            // A member key that existed from the start may belong to an agent that has returned to the old store. Such a key expires. If
            // the old store cannot show whether the agent uses it, a key that outlives its lease proves that the agent has moved. Wait two
            // TTLs, because an election in the new store may extend the lease once.
            let is_elsewhere = match self.old.store().member_keys_expire() {
                true => here.is_none(),
                false => since.elapsed() > 2 * ttl(&old),
            };
            let has_arrived = there.is_some() && (there != before || is_elsewhere);
            match reserved {
                Some(reserved) if has_arrived => {
                    let name = format!("moved-to-{}", self.new.store().kind());
                    let closed = self.old.close(&old, &name, &reserved, &new, deadline);
                    closed.await?;
                }
                reserved => {
                    if reserved.is_none() && self.new.remove_stale_members(&new, deadline).await? {
                        continue;
                    }
                    let name = format!("moving-from-{}", self.old.store().kind());
                    let reserved = reserved.unwrap_or_else(|| Substitute {
                        primary: primary.clone(),
                        migration: self.id.clone(),
                    });
                    let closed = self.new.close(&new, &name, &reserved, &old, deadline);
                    if closed.await? && copy(&old, &self.new, &new, deadline).await? {
                        return Ok(Progress::Copied(primary));
                    }
                }
            }
        }
    }
}

impl ClusterStore {
    /// Removes the copied member keys of agents that do not use this store, and leftover substitutes.
    pub async fn remove_copies(&self, deadline: Instant) -> Result<(), StoreError> {
        for (key, copy) in self.keys(deadline).await? {
            if key.starts_with(MEMBERS) && copy.lease.is_none() {
                // If the condition fails, the agent has just begun to use the store.
                self.change(&key, Change::Delete, Some(&copy), deadline)
                    .await?;
            }
        }
        Ok(())
    }

    /// Ends the pause in a closed store after all agents have left. An agent that starts with this store by mistake then stops a running
    /// primary, which it would not do in a paused cluster.
    pub async fn retire(&self, deadline: Instant) -> Result<(), StoreError> {
        let keys = self.keys(deadline).await?;
        if find(&keys, "leader").is_none_or(|leader| leader.lease.is_some()) {
            return Ok(());
        }
        if let Some(config) = find(&keys, "config") {
            let change = put(with_pause(&config.value, false));
            self.change("config", change, Some(config), deadline)
                .await?;
        }
        self.remove_copies(deadline).await
    }

    /// Removes leftover member keys from a store in which they never expire, so that any later key proves that its agent uses the store.
    /// Returns whether there were any.
    async fn remove_stale_members(
        &self,
        keys: &Keys,
        deadline: Instant,
    ) -> Result<bool, StoreError> {
        if self.store().member_keys_expire() {
            return Ok(false);
        }
        let is_stale =
            |(key, it): &&(String, Entry)| key.starts_with(MEMBERS) && it.lease.is_some();
        let mut found = false;
        for (key, member) in keys.iter().filter(is_stale) {
            self.change(key, Change::Delete, Some(member), deadline)
                .await?;
            found = true;
        }
        Ok(found)
    }

    /// Gives the leader key of this store to a substitute. `false`: it has changed since the keys were read.
    async fn close(
        &self,
        keys: &Keys,
        name: &str,
        substitute: &Substitute,
        members: &Keys,
        deadline: Instant,
    ) -> Result<bool, StoreError> {
        if let Some(primary) = member(members, &substitute.primary) {
            let key = format!("{MEMBERS}{name}");
            let (value, present) = (substitute.member_key(primary), find(keys, &key));
            if present.is_none_or(|present| present.value != value) {
                self.change(&key, put(value), present, deadline).await?;
            }
        }
        let leader = find(keys, "leader");
        if leader.is_some_and(|it| it.lease.is_none() && it.value == name.as_bytes()) {
            return Ok(true);
        }
        let closed = self.change("leader", put(name.into()), leader, deadline);
        Ok(matches!(closed.await?, Outcome::Done(_)))
    }

    /// Gives the leader key of this closed store to the primary, as if its agent had held it before a restart. The agent takes it
    /// over. If it does not, the key expires.
    async fn open(
        &self,
        keys: &Keys,
        primary: &MemberName,
        deadline: Instant,
    ) -> Result<(), StoreError> {
        let lease = self.grant_lease(ttl(keys), deadline).await?;
        let change = Change::put(primary.as_bytes(), Some(&lease));
        self.change("leader", change, find(keys, "leader"), deadline)
            .await
            .map(drop)
    }

    /// Changes a key if it is still as it was read.
    async fn change(
        &self,
        key: &str,
        change: Change,
        read: Option<&Entry>,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let expected = Expected::from(read.map(|read| read.version));
        let write = Write::new(self.key(key), change, expected.into());
        self.store().write(write, deadline).await
    }

    /// Returns the keys of the cluster, relative to it.
    async fn keys(&self, deadline: Instant) -> Result<Keys, StoreError> {
        let base = self.key("");
        let entries = self.store().read(&base, deadline).await?.entries;
        let relative = |entry: Entry| Some((entry.key.strip_prefix(&base)?.to_owned(), entry));
        Ok(entries.into_iter().filter_map(relative).collect())
    }
}

impl Substitute {
    /// `None` if the store is not closed.
    fn of(keys: &Keys) -> Option<Self> {
        let leader = find(keys, "leader").filter(|leader| leader.lease.is_none())?;
        let name = String::from_utf8_lossy(&leader.value);
        Self::read(find(keys, &format!("{MEMBERS}{name}"))?)
    }

    fn read(member: &Entry) -> Option<Self> {
        let fields = parse(&member.value);
        let text = |name: &str| fields.get(name)?.as_str().map(str::to_owned);
        Some(Substitute {
            primary: text("stands_for")?.as_str().into(),
            migration: text("migration")?,
        })
    }

    /// Returns the substitute's member key. It has no `role`, so that standbys do not compare their WAL with it, which would interrupt
    /// replication. It has no `api_url`, so that commands send it no requests.
    fn member_key(&self, primary: &Entry) -> Vec<u8> {
        let mut fields = parse(&primary.value);
        fields.retain(|name, _| matches!(name.as_str(), "conn_url" | "state" | "version"));
        let tags = ["nofailover", "noloadbalance", "nostream", "nosync"];
        let tags: Map<String, Value> = tags
            .map(|tag| (tag.to_owned(), json!(true)))
            .into_iter()
            .collect();
        fields.insert("tags".into(), tags.into());
        fields.insert("stands_for".into(), json!(self.primary.as_str()));
        fields.insert("migration".into(), json!(self.migration));
        Value::Object(fields).to_string().into_bytes()
    }
}

/// Makes a closed store equal to the old one, except for the members whose agents use it already. It stays paused. `false`: a key
/// has changed since it was read.
async fn copy(
    old: &Keys,
    target: &ClusterStore,
    new: &Keys,
    deadline: Instant,
) -> Result<bool, StoreError> {
    let keys = old.iter().chain(new).map(|(key, _)| key.as_str());
    let mut members: Vec<&str> = keys.filter(|key| key.starts_with(MEMBERS)).collect();
    members.sort_unstable();
    members.dedup();
    for key in members.into_iter().chain(KEYS) {
        let (from, to) = (find(old, key), find(new, key));
        let is_substitute = |entry: Option<&Entry>| entry.and_then(Substitute::read).is_some();
        if to.is_some_and(|to| to.lease.is_some()) || is_substitute(from) || is_substitute(to) {
            continue;
        }
        let value = match from {
            Some(from) if key == "config" => Some(with_pause(&from.value, true)),
            Some(from) => Some(from.value.clone()),
            None if key == "sync" && to.is_some() && target.store().clears_sync_key() => {
                Some(b"{}".to_vec())
            }
            None => None,
        };
        if is_equal(key, value.as_deref(), to.map(|to| to.value.as_slice())) {
            continue;
        }
        let change = value.map_or(Change::Delete, put);
        if target.change(key, change, to, deadline).await? == Outcome::ConditionFailed {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns the member that leads in a store that is not closed.
fn leader(keys: &Keys) -> Option<MemberName> {
    let leader = find(keys, "leader").filter(|leader| leader.lease.is_some())?;
    Some(String::from_utf8_lossy(&leader.value).as_ref().into())
}

/// Returns the version of the key that a member's agent keeps alive.
fn live(keys: &Keys, name: &MemberName) -> Option<Version> {
    let member = member(keys, name).filter(|member| member.lease.is_some())?;
    Some(member.version)
}

fn member<'a>(keys: &'a Keys, name: &MemberName) -> Option<&'a Entry> {
    find(keys, &format!("{MEMBERS}{name}"))
}

fn find<'a>(keys: &'a Keys, key: &str) -> Option<&'a Entry> {
    let mut keys = keys.iter();
    keys.find(|(own, _)| own == key).map(|(_, entry)| entry)
}

fn put(value: Vec<u8>) -> Change {
    Change::Put { value, lease: None }
}

fn parse(value: &[u8]) -> Map<String, Value> {
    serde_json::from_slice(value).unwrap_or_default()
}

/// Whether two values of a key are equivalent. Kubernetes stores the fields of some keys, and not their text.
fn is_equal(key: &str, one: Option<&[u8]>, other: Option<&[u8]>) -> bool {
    let (Some(one), Some(other)) = (one, other) else {
        return one == other;
    };
    let [one, other] = [one, other].map(String::from_utf8_lossy);
    match key {
        "status" => Status::from_json(&one) == Status::from_json(&other),
        "sync" => {
            let [one, other] = [one, other].map(|it| SyncState::from_json(&it, Version(0)));
            one == other
        }
        _ => one == other,
    }
}

/// Whether a member key is that of a substitute.
pub(crate) fn is_substitute(member: &Value) -> bool {
    member.get("stands_for").is_some()
}

/// Returns the time to live of the cluster's leases.
fn ttl(keys: &Keys) -> Duration {
    let config = find(keys, "config").map(|config| parse(&config.value));
    let ttl = config.and_then(|config| config.get("ttl")?.as_u64());
    Duration::from_secs(ttl.unwrap_or(DEFAULT_TTL))
}

fn is_paused(config: &[u8]) -> bool {
    parse(config).get("pause") == Some(&json!(true))
}

fn with_pause(config: &[u8], pause: bool) -> Vec<u8> {
    let mut config = parse(config);
    match pause {
        true => config.insert("pause".into(), json!(true)),
        false => config.shift_remove("pause"),
    };
    Value::Object(config).to_string().into_bytes()
}

#[cfg(test)]
mod tests {
    use crate::Condition;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use async_trait::async_trait;
    use primacy_model::{MemberData, Session};
    use tokio::sync::mpsc;
    use tokio::time::sleep;

    use super::*;
    use crate::{MemoryStore, Renewal, Snapshot, Store, WatchEvent};

    const TTL: Duration = Duration::from_secs(20);

    /// Loses one write, or only the response to it.
    struct Interrupted {
        store: Arc<MemoryStore>,
        /// The writes before the lost one, counted across both stores.
        left: Arc<AtomicUsize>,
        is_applied: bool,
    }

    #[async_trait]
    impl Store for Interrupted {
        async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
            self.store.read(prefix, deadline).await
        }

        async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
            // The counter wraps around after the lost write.
            if self.left.fetch_sub(1, Ordering::SeqCst) != 0 {
                return self.store.write(write, deadline).await;
            }
            if self.is_applied {
                self.store.write(write, deadline).await?;
            }
            Err(StoreError::unknown(self.kind(), "lost"))
        }

        async fn grant_lease(
            &self,
            ttl: Duration,
            deadline: Instant,
        ) -> Result<Session, StoreError> {
            self.store.grant_lease(ttl, deadline).await
        }

        async fn renew_lease(
            &self,
            it: &Session,
            deadline: Instant,
        ) -> Result<Renewal, StoreError> {
            self.store.renew_lease(it, deadline).await
        }

        async fn revoke_lease(&self, it: &Session, deadline: Instant) -> Result<(), StoreError> {
            self.store.revoke_lease(it, deadline).await
        }

        async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
            self.store.delete_prefix(prefix, deadline).await
        }

        fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
            self.store.watch(prefix)
        }

        fn kind(&self) -> &'static str {
            "interrupted"
        }
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(5)
    }

    fn cluster(store: Arc<dyn Store>) -> ClusterStore {
        ClusterStore::new(store, "service", "demo")
    }

    async fn write(store: &ClusterStore, key: &str, value: &str) {
        let write = Write {
            key: store.key(key),
            change: put(value.into()),
            condition: Condition::Always,
        };
        store.store().write(write, soon()).await.unwrap();
    }

    async fn read(store: &ClusterStore, key: &str) -> String {
        let keys = store.keys(soon()).await.unwrap();
        let value = find(&keys, key).map(|entry| entry.value.clone());
        String::from_utf8(value.unwrap_or_default()).unwrap()
    }

    /// Publishes what an agent publishes when it starts. Returns its lease.
    async fn publish(store: &ClusterStore, name: &str) -> Session {
        let lease = store.grant_lease(TTL, soon()).await.unwrap();
        let data = MemberData {
            conn_url: Some(format!("postgres://{name}:5432/postgres")),
            ..MemberData::default()
        };
        let name = name.into();
        let put = store.put_member(&name, &data, &lease, soon());
        put.await.unwrap();
        lease
    }

    /// Fills a store with the keys of a paused cluster that pg1 leads.
    async fn lead(store: &ClusterStore) {
        let lease = publish(store, "pg1").await;
        publish(store, "pg2").await;
        let leader = "pg1".into();
        let acquired = store.acquire_leader(&leader, &lease, soon());
        acquired.await.unwrap();
        for (key, value) in [
            ("config", r#"{"ttl":20,"pause":true}"#),
            ("sync", r#"{"leader":"pg1","sync_standby":"pg2"}"#),
            ("initialize", "7123456789012345678"),
        ] {
            write(store, key, value).await;
        }
    }

    /// Whether a member of the cluster leads in a store, or can when the leader key has expired.
    async fn is_open(store: &ClusterStore) -> bool {
        let keys = store.keys(soon()).await.unwrap();
        let leader = find(&keys, "leader");
        let is_initialized = find(&keys, "initialize").is_some();
        is_initialized && leader.is_none_or(|leader| leader.lease.is_some())
    }

    async fn can_lead(store: &ClusterStore, name: &str) -> bool {
        let (name, lease) = (name.into(), publish(store, name).await);
        let adopted = store.adopt_leader(&name, &lease, soon()).await.unwrap();
        let acquired = store.acquire_leader(&name, &lease, soon()).await.unwrap();
        adopted != Renewal::Expired || acquired != Outcome::ConditionFailed
    }

    /// Moves a cluster while the write with this number is lost. Returns whether there was one.
    async fn move_with_a_lost_write(number: usize, is_applied: bool) -> bool {
        let memory = [MemoryStore::new(), MemoryStore::new()];
        let [old, new] = [0, 1].map(|store| cluster(memory[store].client()));
        let left = Arc::new(AtomicUsize::new(number));
        let [from, to] = memory.map(|store| {
            let left = Arc::clone(&left);
            cluster(Arc::new(Interrupted {
                store,
                left,
                is_applied,
            }))
        });
        let mut migration = Migration::new(from, to);
        let mut advance = async || {
            loop {
                let result = migration.advance(soon()).await;
                assert!(
                    !is_open(&old).await || !is_open(&new).await,
                    "write {number}"
                );
                if let Ok(progress) = result {
                    return progress;
                }
            }
        };
        lead(&old).await;
        for _ in 0..2 {
            assert_eq!(advance().await, Progress::Copied("pg1".into()));
        }
        assert!(!can_lead(&new, "pg2").await);
        // The agent of pg1 is stopped after a last change, and started with the new store after its leader key has expired.
        let sync = r#"{"leader":"pg1","sync_standby":"pg3"}"#;
        write(&old, "sync", sync).await;
        sleep(TTL * 2).await;
        assert_eq!(advance().await, Progress::Copied("pg1".into()));
        let lease = publish(&new, "pg1").await;
        assert_eq!(advance().await, Progress::Moved);
        assert_eq!(read(&new, "sync").await, sync);
        assert_eq!(read(&new, "config").await, r#"{"ttl":20,"pause":true}"#);
        assert!(!can_lead(&new, "pg2").await);
        let adopted = new.adopt_leader(&"pg1".into(), &lease, soon()).await;
        assert!(matches!(adopted, Ok(Renewal::Renewed { .. })));
        assert_eq!(advance().await, Progress::Moved);
        old.retire(soon()).await.unwrap();
        assert_eq!(read(&old, "config").await, r#"{"ttl":20}"#);
        for member in ["pg1", "pg2"] {
            assert!(!can_lead(&old, member).await);
        }
        left.load(Ordering::SeqCst) > number
    }

    #[tokio::test(start_paused = true)]
    async fn never_are_both_stores_open() {
        for is_applied in [false, true] {
            let mut number = 0;
            while move_with_a_lost_write(number, is_applied).await {
                number += 1;
            }
            assert!(number > 10, "only {number} writes");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn there_and_back() {
        let [old, new, third] = [(); 3].map(|()| cluster(MemoryStore::new()));
        let advance = async |from: &ClusterStore, to: &ClusterStore| {
            let mut migration = Migration::new(from.clone(), to.clone());
            migration.advance(soon()).await.unwrap()
        };
        let copied = Progress::Copied("pg1".into());
        lead(&old).await;
        write(&old, "config", "{}").await;
        let refused = advance(&old, &new).await;
        assert_eq!(refused, Progress::Refused(Obstacle::NotPaused));
        write(&old, "config", r#"{"pause":true}"#).await;
        let refused = advance(&old, &old).await;
        assert_eq!(
            refused,
            Progress::Refused(Obstacle::LedAlready("pg1".into()))
        );
        write(&new, "initialize", "7000000000000000000").await;
        let refused = advance(&old, &new).await;
        assert_eq!(refused, Progress::Refused(Obstacle::OtherCluster));
        new.delete_cluster(soon()).await.unwrap();

        assert_eq!(advance(&old, &third).await, copied);
        let mut migration = Migration::new(old.clone(), new.clone());
        assert_eq!(migration.advance(soon()).await.unwrap(), copied);
        publish(&new, "pg1").await;
        assert_eq!(migration.advance(soon()).await.unwrap(), Progress::Moved);
        let refused = advance(&old, &third).await;
        assert_eq!(refused, Progress::Refused(Obstacle::MovedElsewhere));

        // The key that the agent of pg1 had in the old store is still there.
        let mut migration = Migration::new(new.clone(), old.clone());
        for _ in 0..2 {
            assert_eq!(migration.advance(soon()).await.unwrap(), copied);
        }
        publish(&old, "pg1").await;
        assert_eq!(migration.advance(soon()).await.unwrap(), Progress::Moved);
        assert!(is_open(&old).await && !is_open(&new).await);
        old.delete_cluster(soon()).await.unwrap();
        write(&old, "config", r#"{"pause":true}"#).await;
        let refused = advance(&old, &cluster(MemoryStore::new())).await;
        assert_eq!(refused, Progress::Refused(Obstacle::NoLeader));
    }
}
