//! The store in version 2 of etcd's API keeps the contract on a real cluster of three, whatever happens to it.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use primacy_config::Secret;
use primacy_conformance::{self as conformance, Fixture};
use primacy_dcs::{
    Change, ClusterStore, Condition, Credentials, Etcd2, EtcdConfig, Outcome, Renewal, Store,
    StoreError, WatchEvent, Write,
};
use primacy_model::Status;
use primacy_testkit::etcd::EtcdCluster;
use primacy_testkit::http;
use primacy_testkit::relay::{self, relay};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::replicated::{Peculiarities, Replicated};

const ENABLED: &[&str] = &["--enable-v2"];

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

type Etcd = Replicated<EtcdCluster, Etcd2>;

fn client(endpoints: Vec<String>, use_proxies: bool) -> Arc<Etcd2> {
    let config = EtcdConfig {
        endpoints,
        use_proxies,
        ..EtcdConfig::default()
    };
    Arc::new(Etcd2::new(config).unwrap())
}

impl Etcd {
    async fn start() -> Self {
        Self::of(EtcdCluster::start_with(3, ENABLED).await.unwrap())
    }

    fn of(cluster: EtcdCluster) -> Self {
        let clients = [(); 3].map(|()| client(cluster.endpoints(), false));
        Etcd {
            cluster,
            clients,
            cut: None,
        }
    }
}

#[async_trait]
impl Peculiarities for Etcd {
    const SHOWS_LEASES: bool = false;

    async fn hang_disk(&self, server: usize) {
        self.cluster.hang_disk(server).await.unwrap();
    }
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn without_faults() {
        let etcd = Etcd::start().await;
        conformance::writes(&etcd).await;
        conformance::reads(&etcd).await;
        conformance::leases(&etcd).await;
        conformance::watches(&etcd).await;
        let refused = etcd.clients[0].write_all(&[], &[], soon()).await;
        assert!(matches!(refused, Err(StoreError::Refused { .. })));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_answers() {
    let mut etcd = Etcd::start().await;
    let cut = Arc::new(AtomicBool::new(false));
    let relay = relay(etcd.cluster.host(0), cut.clone()).await.unwrap();
    etcd.clients[0] = client(vec![format!("http://{relay}")], true);
    etcd.cut = Some(cut);
    conformance::lost_answers(&etcd).await;
    a_renewal_without_a_response(&etcd).await;
}

/// etcd changes the index of a key that is renewed. The next renewal finds the key nevertheless, and so does a write that
/// requires the version that the key had before.
async fn a_renewal_without_a_response(etcd: &Etcd) {
    let store = &etcd.clients[0];
    let lease = store.grant_lease(TEST_TIMEOUT, soon()).await.unwrap();
    let write = |condition| Write {
        key: "/service/demo/initialize".into(),
        change: Change::Put {
            value: Vec::new(),
            lease: Some(lease.clone()),
        },
        condition,
    };
    let claimed = store.write(write(Condition::Absent), soon()).await;
    let Ok(Outcome::Done(version)) = claimed else {
        panic!("{claimed:?}");
    };
    for _ in 0..2 {
        etcd.lose_answers(0, true).await;
        let limit = Instant::now() + Duration::from_secs(1);
        assert!(store.renew_lease(&lease, limit).await.is_err());
        etcd.lose_answers(0, false).await;
        let renewal = store.renew_lease(&lease, soon()).await;
        assert_eq!(renewal.unwrap(), Renewal::Renewed { revision: None });
    }
    let read = store.read("/service/demo/", soon()).await.unwrap();
    assert_eq!(read.entries[0].version, version);
    assert_eq!(read.entries[0].lease.as_ref(), Some(&lease));
    etcd.lose_answers(0, true).await;
    let limit = Instant::now() + Duration::from_secs(1);
    assert!(store.renew_lease(&lease, limit).await.is_err());
    etcd.lose_answers(0, false).await;
    let deletion = Write {
        change: Change::Delete,
        ..write(Condition::Version(version))
    };
    let deleted = store.write(deletion, soon()).await;
    assert_matches!(deleted, Ok(Outcome::Done(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_member() {
    conformance::frozen_member(&Etcd::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_leader_as_root() {
    let cluster = EtcdCluster::start_on_disks(3, ENABLED).await.unwrap();
    conformance::hanging_leader(&Etcd::of(cluster)).await;
}

/// Every response takes longer than a second, and the leader's budget is the shortest one that Patroni permits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_store_is_waited_for() {
    let etcd = Etcd::start().await;
    let relay = relay::slow(etcd.cluster.host(0), Duration::from_millis(500));
    let store = client(vec![format!("http://{}", relay.await.unwrap())], true);
    let store = ClusterStore::new(store, "service", "demo");
    let budget = || Instant::now() + Duration::from_secs(3);
    let lease = store.grant_lease(TEST_TIMEOUT, soon()).await.unwrap();
    let name = "pg1".into();
    let acquired = store.acquire_leader(&name, &lease, soon()).await;
    assert_matches!(acquired, Ok(Outcome::Done(_)));
    for _ in 0..5 {
        let renewal = store.renew_lease(&lease, budget()).await;
        assert_eq!(renewal.unwrap(), Renewal::Renewed { revision: None });
        store.read(budget()).await.unwrap();
        // This takes a read first. The leader keeps its key also if it is late.
        let status = Status::default();
        store.write_status(&name, &status, soon()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss() {
    conformance::leader_loss(&Etcd::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_loss() {
    conformance::quorum_loss(&Etcd::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_are_replaced() {
    let Etcd {
        cluster, clients, ..
    } = Etcd::start().await;
    crate::etcd3::outlives_its_servers(cluster, &*clients[0]).await;
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(15)
}

fn put(key: &str, value: &str, condition: Condition) -> Write {
    let change = Change::Put {
        value: value.into(),
        lease: None,
    };
    Write {
        key: key.into(),
        change,
        condition,
    }
}

/// etcd 3.4 does not offer the old API by default.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_is_switched_off() {
    let cluster = EtcdCluster::start(1).await.unwrap();
    let store = client(cluster.endpoints(), false);
    let limit = Instant::now() + Duration::from_secs(2);
    let error = store.read("/service/demo/", limit).await.unwrap_err();
    assert!(error.to_string().contains("--enable-v2"), "{error}");
}

/// A watch reports each change once, also after it has lost its member, and that it has missed some if etcd has forgotten
/// them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_was_cut_off() {
    let mut etcd = Etcd::start().await;
    let cut = Arc::new(AtomicBool::new(false));
    let relay = relay(etcd.cluster.host(0), cut.clone()).await.unwrap();
    etcd.clients[0] = client(vec![format!("http://{relay}")], true);
    let mut watch = etcd.clients[0].watch("/w/");
    let writer = &etcd.clients[1];
    let mut next = async || timeout(TEST_TIMEOUT, watch.recv()).await.unwrap().unwrap();
    assert_eq!(next().await, WatchEvent::Resync);
    // More than etcd remembers.
    for (changes, is_missed) in [(5, false), (1100, true)] {
        cut.store(true, Ordering::SeqCst);
        for number in 0..changes {
            let key = format!("/w/{number}");
            let write = put(&key, "x", Condition::Always);
            writer.write(write, soon()).await.unwrap();
        }
        cut.store(false, Ordering::SeqCst);
        if is_missed {
            // The first of them may have arrived before.
            while next().await != WatchEvent::Resync {}
            continue;
        }
        for number in 0..changes {
            let event = next().await;
            let key = format!("/w/{number}");
            assert_matches!(&event, WatchEvent::Put(entry) if entry.key == key);
        }
    }
}

/// With etcd's own authentication, the permissions that Patroni needs are enough.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users() {
    let cluster = EtcdCluster::start_with(1, ENABLED).await.unwrap();
    let port = cluster.ports()[0];
    let put_auth = async |path: &str, body: Value| {
        let path = format!("/v2/auth/{path}");
        let answer = http::request(port, "PUT", &path, Some(&body), TEST_TIMEOUT).await;
        let answer = answer.unwrap();
        assert!(answer.status < 300, "{path}: {}", answer.body);
    };
    let paths = json!(["/service/demo/*"]);
    let permissions = json!({"kv": {"read": paths, "write": paths}});
    put_auth("users/root", json!({"user": "root", "password": "r"})).await;
    put_auth(
        "roles/demo",
        json!({"role": "demo", "permissions": permissions}),
    )
    .await;
    put_auth(
        "users/demo",
        json!({"user": "demo", "password": "a b:c", "roles": ["demo"]}),
    )
    .await;
    // Without this role, etcd creates one that permits everything to everybody.
    put_auth("roles/guest", json!({"role": "guest"})).await;
    put_auth("enable", Value::Null).await;

    let user = |password: &str| {
        Some(Credentials {
            username: "demo".into(),
            password: Secret::new(password),
        })
    };
    let store = client(cluster.endpoints(), false);
    for wrong in [None, user("wrong")] {
        store.authenticate_as(wrong);
        let read = store.read("/service/demo/", soon()).await;
        assert_matches!(read, Err(StoreError::Refused { .. }));
        let text = read.unwrap_err().to_string();
        assert!(text.contains("password in the section etcd"), "{text}");
    }
    store.authenticate_as(user("a b:c"));
    let lease = store.grant_lease(TEST_TIMEOUT, soon()).await.unwrap();
    let mut write = put("/service/demo/leader", "pg1", Condition::Absent);
    write.change = Change::Put {
        value: "pg1".into(),
        lease: Some(lease.clone()),
    };
    let written = store.write(write, soon()).await;
    assert_matches!(written, Ok(Outcome::Done(_)));
    let read = store.read("/service/demo/leader", soon()).await.unwrap();
    assert_eq!(read.entries.len(), 1);
    store.renew_lease(&lease, soon()).await.unwrap();
    store.delete_prefix("/service/demo/", soon()).await.unwrap();
}
