//! The conformance suite, on Endpoints and on ConfigMaps.
//!
//! Kubernetes has places for the keys of clusters only. So each key of the suite is the configuration of a Citus group of its own or, if
//! it has a lease, the leader of that group.

use std::assert_matches;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use primacy_conformance::{self as conformance, Fixture};
use primacy_dcs::{
    Change, Condition, Entry, Kubernetes, Outcome, Renewal, Snapshot, Store, StoreError, Unchanged,
    WatchEvent, Write,
};
use primacy_model::Session;
use primacy_testkit::etcd::EtcdCluster;
use primacy_testkit::kubernetes::KubernetesCluster;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{config, soon};

/// The suite's keys. The number of a key's group is its index.
#[derive(Clone, Default)]
struct Groups(Arc<Mutex<Vec<String>>>);

impl Groups {
    /// Returns the path of the group for a key of the suite.
    fn path(&self, key: &str) -> String {
        let mut keys = self.0.lock().unwrap();
        let group = keys.iter().position(|it| it == key).unwrap_or_else(|| {
            keys.push(key.to_owned());
            keys.len() - 1
        });
        format!("{}{group}/", cluster(key))
    }

    /// Returns the suite's key for one of the store.
    fn key(&self, stored: &str) -> String {
        let group = stored.split('/').nth(3).unwrap();
        self.0.lock().unwrap()[group.parse::<usize>().unwrap()].clone()
    }

    fn entry(&self, entry: Entry) -> Entry {
        Entry {
            key: self.key(&entry.key),
            ..entry
        }
    }
}

/// Returns the path of the cluster that contains the groups for all keys of one suite.
fn cluster(key: &str) -> String {
    let elements: Vec<&str> = key.split('/').take(3).collect();
    format!("{}/", elements.join("/"))
}

#[derive(Clone)]
struct Keys {
    store: Arc<Kubernetes>,
    groups: Groups,
}

#[async_trait]
impl Store for Keys {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        let mut snapshot = self.store.read(&cluster(prefix), deadline).await?;
        let entries = snapshot.entries.into_iter();
        snapshot.entries = entries
            .map(|entry| self.groups.entry(entry))
            .filter(|entry| entry.key.starts_with(prefix))
            .collect();
        snapshot.entries.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(snapshot)
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        let group = self.groups.path(&write.key);
        let condition = match write.condition {
            Condition::Holds { key, value } => Condition::Holds {
                key: format!("{}config", self.groups.path(&key)),
                value,
            },
            other => other,
        };
        let is_leased = matches!(&write.change, Change::Put { lease: Some(_), .. });
        let leader = format!("{group}leader");
        let write = Write {
            key: match is_leased {
                true => leader.clone(),
                false => format!("{group}config"),
            },
            condition,
            change: write.change,
        };
        let outcome = self.store.write(write, deadline).await?;
        if !is_leased && outcome != Outcome::ConditionFailed {
            let release = Write {
                key: leader,
                change: Change::Delete,
                condition: Condition::Always,
            };
            let released = self.store.write(release, deadline).await;
            // The first of the two writes was applied.
            released.map_err(|error| StoreError::unknown(self.kind(), error.to_string()))?;
        }
        Ok(outcome)
    }

    async fn grant_lease(&self, ttl: Duration, deadline: Instant) -> Result<Session, StoreError> {
        self.store.grant_lease(ttl, deadline).await
    }

    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        self.store.renew_lease(lease, deadline).await
    }

    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        self.store.revoke_lease(lease, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
        for entry in self.read(prefix, deadline).await?.entries {
            let group = self.groups.path(&entry.key);
            self.store.delete_prefix(&group, deadline).await?;
        }
        Ok(())
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        let mut events = self.store.watch(&cluster(prefix));
        let (sender, receiver) = mpsc::channel(64);
        let (groups, prefix) = (self.groups.clone(), prefix.to_owned());
        tokio::spawn(async move {
            while let Some(event) = events.recv().await {
                let event = match event {
                    WatchEvent::Put(entry) => WatchEvent::Put(groups.entry(entry)),
                    WatchEvent::Delete { key } => WatchEvent::Delete {
                        key: groups.key(&key),
                    },
                    other => other,
                };
                let is_below = match &event {
                    WatchEvent::Put(Entry { key, .. }) | WatchEvent::Delete { key } => {
                        key.starts_with(&prefix)
                    }
                    _ => true,
                };
                if is_below && sender.send(event).await.is_err() {
                    return;
                }
            }
        });
        receiver
    }

    fn kind(&self) -> &'static str {
        self.store.kind()
    }
}

struct Clients<'a> {
    keys: [Arc<Keys>; 3],
    etcd: &'a EtcdCluster,
}

/// The faults are those of the etcd behind the API server.
#[async_trait]
impl Fixture for Clients<'_> {
    fn client(&self, number: usize) -> Arc<dyn Store> {
        self.keys[number].clone()
    }

    /// Patroni's record has no place for the name of the lease.
    fn shows(&self, entry: &Entry, _lease: &Session) -> bool {
        entry.lease.is_some()
    }

    fn stores_empty_leases(&self) -> bool {
        false
    }

    /// After a long outage, the API server waits up to two minutes before it connects to an etcd server again.
    fn recovery_timeout(&self) -> Duration {
        Duration::from_secs(if self.etcd.members() > 1 { 150 } else { 20 })
    }

    async fn freeze_member(&self, member: usize) {
        self.etcd.freeze_member(member);
    }

    async fn thaw_member(&self, member: usize) {
        self.etcd.thaw_member(member);
    }

    async fn kill_leader(&self) {
        let leader = self.etcd.leader().await.unwrap();
        self.etcd.kill_member(leader).unwrap();
    }

    async fn lose_quorum(&self) {
        self.etcd.kill_member(0).unwrap();
        self.etcd.kill_member(1).unwrap();
    }

    async fn restore(&self) {
        self.etcd.start_all().unwrap();
    }
}

async fn clients(cluster: &KubernetesCluster, use_endpoints: bool) -> Clients<'_> {
    let token = cluster.token(None).await.unwrap();
    let groups = Groups::default();
    let client = |number: usize| {
        let name = format!("{use_endpoints}-{number}");
        let config = config(
            cluster.kubeconfig(&name, &token).unwrap(),
            &name,
            use_endpoints,
        );

        Arc::new(Keys {
            store: Arc::new(config.open("conformance")),
            groups: groups.clone(),
        })
    };
    Clients {
        keys: [0, 1, 2].map(client),
        etcd: cluster.etcd(),
    }
}

async fn conforms(cluster: &KubernetesCluster, use_endpoints: bool) {
    let clients = clients(cluster, use_endpoints).await;
    conformance::writes(&clients).await;
    conformance::reads(&clients).await;
    conformance::leases(&clients).await;
    conformance::watches(&clients).await;

    let condition = Unchanged {
        key: "/conformance/demo/sync".into(),
        version: None,
    };
    let both = clients.keys[0]
        .store
        .write_all(&[condition], &[], soon())
        .await;
    assert_matches!(both, Err(StoreError::Refused { .. }));
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn without_faults() {
        let cluster = KubernetesCluster::start().await.unwrap();
        tokio::join!(conforms(&cluster, true), conforms(&cluster, false));
    }
}

async fn on_three_servers() -> KubernetesCluster {
    let etcd = EtcdCluster::start(3).await.unwrap();
    KubernetesCluster::start_on(etcd, Ipv4Addr::LOCALHOST)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss() {
    let cluster = on_three_servers().await;
    conformance::leader_loss(&clients(&cluster, false).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_member() {
    let cluster = on_three_servers().await;
    conformance::frozen_member(&clients(&cluster, false).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_loss() {
    let cluster = on_three_servers().await;
    conformance::quorum_loss(&clients(&cluster, false).await).await;
}
