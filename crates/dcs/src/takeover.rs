//! How synchronous standbys replace a silent leader: the writes of `/sync` that depose it, and what they mean for a leader
//! whose key is gone.

use primacy_model::{Cluster, Initialize, MemberName, Session, SyncState, TakeoverMethod, Version};
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::{Change, ClusterStore, Condition, Outcome, StoreError, Unchanged, Write};

/// What a new leader replaces. Each key must still have the version that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Takeover {
    /// Version of the leader key of the deposed leader.
    pub leader: Version,
    /// Version of `/config`. A pause, or another synchronous mode, takes precedence.
    pub config: Option<Version>,
    /// The new `/sync`, with the version of the old one.
    pub sync: SyncState,
}

impl ClusterStore {
    /// Replaces the leader key and `/sync`. `ConditionFailed` means that one of the keys has changed. Without transactions, `/sync`
    /// may have been replaced nevertheless.
    pub async fn take_over(
        &self,
        name: &MemberName,
        takeover: &Takeover,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        if self.store().takeover_method() == TakeoverMethod::TwoWrites {
            return self
                .take_over_in_two_writes(name, takeover, lease, deadline)
                .await;
        }
        let versions = [
            ("sync", takeover.sync.version),
            ("leader", Some(takeover.leader)),
            ("config", takeover.config),
        ];
        let conditions = versions.map(|(key, version)| Unchanged {
            key: self.key(key),
            version,
        });

        let changes = [
            (
                self.key("leader"),
                Change::put(name.as_bytes(), Some(lease)),
            ),
            (self.key("sync"), Change::put(takeover.sync.to_json(), None)),
        ];
        self.store()
            .write_all(&conditions, &changes, deadline)
            .await
    }

    /// `/sync` comes first, because its version decides between this member and the old leader.
    async fn take_over_in_two_writes(
        &self,
        name: &MemberName,
        takeover: &Takeover,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let cluster = self.read(deadline).await?;
        let is_unchanged = cluster.leader.map(|leader| leader.version) == Some(takeover.leader)
            && cluster.config.map(|config| config.version) == takeover.config;
        let sync = &takeover.sync;
        if !is_unchanged
            || self.write_sync(sync, sync.version, deadline).await? == Outcome::ConditionFailed
        {
            return Ok(Outcome::ConditionFailed);
        }
        let change = Change::put(name.as_bytes(), Some(lease));
        let is_unchanged = Condition::Version(takeover.leader);
        let write = Write::new(self.key("leader"), change, is_unchanged);
        self.store().write(write, deadline).await
    }

    /// Writes the content of `/sync` again, which gives the key a later version. The added field makes the value differ, because
    /// Consul keeps the version of a key if a write changes nothing. Patroni ignores the field.
    pub async fn touch_sync(
        &self,
        sync: &SyncState,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let mut value: Map<String, Value> =
            serde_json::from_str(&sync.to_json()).unwrap_or_default();
        value.insert(
            "touched".into(),
            sync.version.map(|version| version.0).into(),
        );
        let text = Value::Object(value).to_string();
        self.put_sync(&text, sync.version, deadline).await
    }

    /// Creates the leader key of a leader whose lease is valid, but whose key is gone. Standbys may have replaced the leader, and
    /// their leader may have released the key since. Then `/sync` has changed.
    pub(crate) async fn recreate_leader(
        &self,
        name: &MemberName,
        known_sync: Option<Version>,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let cluster = self.read(deadline).await?;
        if !may_recreate(&cluster, name, known_sync) {
            return Ok(Outcome::ConditionFailed);
        }
        if self.store().takeover_method() == TakeoverMethod::TwoWrites {
            // If another member leads in between, it names itself in /sync, and this member gives the key up again.
            return self.acquire_leader(name, lease, deadline).await;
        }
        let unchanged = |key: &str, version| Unchanged {
            key: self.key(key),
            version,
        };
        let conditions = [
            unchanged("leader", None),
            unchanged("sync", cluster.sync.version),
        ];
        let change = Change::put(name.as_bytes(), Some(lease));
        let changes = [(self.key("leader"), change)];
        self.store()
            .write_all(&conditions, &changes, deadline)
            .await
    }
}

fn may_recreate(cluster: &Cluster, name: &MemberName, known_sync: Option<Version>) -> bool {
    let is_empty = cluster.initialize == Initialize::Absent && cluster.config.is_none();
    match &cluster.sync.leader {
        Some(leader) => leader == name,
        // No standby can replace a leader in a store that has lost all keys.
        None => cluster.sync.version == known_sync || is_empty,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::MemoryStore;

    const SOON: Duration = Duration::from_secs(5);

    fn soon() -> Instant {
        Instant::now() + SOON
    }

    fn sync(leader: &str, standby: &str, version: Option<Version>) -> SyncState {
        SyncState {
            leader: Some(leader.into()),
            standbys: vec![standby.into()],
            quorum: 0,
            promoted_from: None,
            is_recovered: false,
            version,
        }
    }

    /// Returns a cluster that pg1 leads, with pg2 as its synchronous standby.
    async fn cluster() -> (ClusterStore, Session) {
        let store = ClusterStore::new(MemoryStore::new(), "service", "demo");
        let lease = store.grant_lease(SOON, soon()).await.unwrap();
        store
            .acquire_leader(&"pg1".into(), &lease, soon())
            .await
            .unwrap();
        store
            .write_sync(&sync("pg1", "pg2", None), None, soon())
            .await
            .unwrap();
        (store, lease)
    }

    #[tokio::test]
    async fn only_an_unchanged_sync_key_permits_a_takeover() {
        let (store, old_lease) = cluster().await;
        let seen = store.read(soon()).await.unwrap();
        let takeover = Takeover {
            leader: seen.leader.as_ref().unwrap().version,
            config: None,
            sync: sync("pg2", "pg1", seen.sync.version),
        };
        let lease = store.grant_lease(SOON, soon()).await.unwrap();
        let pg2: MemberName = "pg2".into();

        store.touch_sync(&seen.sync, soon()).await.unwrap();
        let outcome = store.take_over(&pg2, &takeover, &lease, soon()).await;
        assert_eq!(outcome.unwrap(), Outcome::ConditionFailed);

        let touched = store.read(soon()).await.unwrap();
        assert_eq!(touched.sync.standbys, seen.sync.standbys);
        let takeover = Takeover {
            sync: sync("pg2", "pg1", touched.sync.version),
            ..takeover
        };
        let outcome = store.take_over(&pg2, &takeover, &lease, soon()).await;
        assert!(matches!(outcome, Ok(Outcome::Done(_))));
        let after = store.read(soon()).await.unwrap();
        assert!(after.is_led_by(&pg2) && after.sync.has_leader(&pg2));

        // The new leader releases the key while the lease of the deposed one is still valid.
        store.release_leader(&pg2, soon()).await.unwrap();
        let renewal = store
            .renew_leader(
                &"pg1".into(),
                &old_lease,
                seen.sync.version,
                |_| false,
                soon(),
            )
            .await;
        assert_eq!(renewal.unwrap(), crate::Renewal::Expired);
        assert!(store.read(soon()).await.unwrap().is_unlocked());
    }

    #[test]
    fn a_leader_recreates_its_key_unless_it_may_have_been_replaced() {
        let version = Some(Version(7));
        let cluster = |leader: Option<&str>, version, initialized| Cluster {
            initialize: match initialized {
                true => Initialize::parse("7000000000000000001"),
                false => Initialize::Absent,
            },
            sync: SyncState {
                leader: leader.map(Into::into),
                version,
                ..SyncState::default()
            },
            ..Cluster::default()
        };
        for (seen, expected) in [
            (cluster(Some("pg1"), Some(Version(9)), true), true),
            (cluster(Some("pg2"), version, true), false),
            (cluster(None, version, true), true),
            (cluster(None, None, true), false),
            (cluster(None, None, false), true),
        ] {
            assert_eq!(
                may_recreate(&seen, &"pg1".into(), version),
                expected,
                "{seen:?}"
            );
        }
    }
}
