//! The Kubernetes store on a real control plane.

mod conformance;
#[path = "../../memory/cluster/upgrade.rs"]
mod upgrade;

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_config::DcsSection;
use primacy_config::local::KubernetesSection;
use primacy_dcs::{
    Access, ClusterStore, Expected, Kubernetes, MemoryStore, Migration, Outcome, Progress, Renewal,
    StoreError, Subject, WatchEvent,
};
use primacy_model::{
    Lsn, MemberData, MemberName, Role, State, Status, SyncState, SystemIdentifier, Version,
};
use primacy_testkit::kubernetes::KubernetesCluster;
use primacy_testkit::relay::{self, relay_selected};
use primacy_testkit::wait_until;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

const TTL: Duration = Duration::from_secs(6);

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

const MEMBERS: [&str; 3] = ["pg1", "pg2", "pg3"];

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(15)
}

struct KubernetesConfig {
    section: KubernetesSection,
    access: Access,
    member: Option<String>,
}

impl KubernetesConfig {
    fn open(self, root: &str) -> Kubernetes {
        Kubernetes::new(&self.section, &self.access, root, self.member).unwrap()
    }
}

fn config(kubeconfig: String, member: &str, use_endpoints: bool) -> KubernetesConfig {
    let config = json!({"kubernetes": {
        "labels": {"application": "patroni"},
        "use_endpoints": use_endpoints,
        "ports": [{"name": "postgresql"}],
    }});
    let Ok(DcsSection::Kubernetes(section)) = DcsSection::parse(config.as_object().unwrap()) else {
        panic!("{config} is invalid");
    };
    KubernetesConfig {
        section,
        access: Access::Kubeconfig {
            path: kubeconfig.into(),
            context: None,
        },
        member: Some(member.into()),
    }
}

fn store(config: KubernetesConfig, scope: &str) -> ClusterStore {
    ClusterStore::new(Arc::new(config.open("service")), "service", scope)
}

/// A control plane with three pods, and a client for each.
struct Pods {
    cluster: KubernetesCluster,
    scope: &'static str,
    stores: Vec<ClusterStore>,
}

impl Pods {
    async fn start() -> Result<Self> {
        let cluster = KubernetesCluster::start().await?;
        for (index, member) in MEMBERS.into_iter().enumerate() {
            let ip = format!("192.0.2.{}", index + 1);
            cluster.create_pod(member, "demo", &ip).await?;
        }
        let mut pods = Pods {
            cluster,
            scope: "demo",
            stores: Vec::new(),
        };
        pods.open_stores(true).await?;
        Ok(pods)
    }

    async fn open_stores(&mut self, use_endpoints: bool) -> Result<()> {
        self.stores.clear();
        for member in MEMBERS {
            let token = self.cluster.token(None).await?;
            let kubeconfig = self.cluster.kubeconfig(member, &token)?;
            let config = config(kubeconfig, member, use_endpoints);
            self.stores.push(store(config, self.scope));
        }
        Ok(())
    }

    async fn annotations(&self, path: &str) -> Result<Value> {
        let object = self.cluster.get(path).await?;
        Ok(object["metadata"]["annotations"].clone())
    }

    async fn role(&self, pod: &str) -> Result<Value> {
        let pod = self.cluster.get(&format!("pods/{pod}")).await?;
        Ok(pod["metadata"]["labels"]["role"].clone())
    }

    async fn wait_for_role(&self, pod: &str, role: Value) {
        wait_until(pod, TEST_TIMEOUT, async || {
            let found = self.role(pod).await?;
            ensure!(found == role, "it is {found}, not {role}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

fn done(outcome: Result<Outcome, StoreError>) -> Version {
    match outcome {
        Ok(Outcome::Done(version)) => version,
        other => panic!("{other:?}"),
    }
}

fn member(role: Role) -> MemberData {
    MemberData {
        role: Some(role),
        state: Some(State::Running),
        ..MemberData::default()
    }
}

/// Every key is where Patroni looks for it, and of the type that it expects.
async fn check_objects(pods: &Pods, use_endpoints: bool) -> Result<()> {
    let [first, second, _] = &pods.stores[..] else {
        unreachable!()
    };
    let (pg1, pg2) = (MEMBERS[0].into(), MEMBERS[1].into());
    let kind = if use_endpoints {
        "endpoints"
    } else {
        "configmaps"
    };
    let leader = if use_endpoints { "demo" } else { "demo-leader" };
    let leader = format!("{kind}/{leader}");

    let config = json!({"ttl": 20});
    let config = config.as_object().unwrap();
    let claim = first.grant_lease(TTL, soon()).await?;
    let claimed = done(first.claim_initialize(&claim, soon()).await);
    let other = second.grant_lease(TTL, soon()).await?;
    let refused = second.claim_initialize(&other, soon()).await?;
    assert_eq!(refused, Outcome::ConditionFailed);
    let renewal = first.renew_lease(&claim, soon()).await?;
    assert_eq!(renewal, Renewal::Renewed { revision: None });
    let identifier = SystemIdentifier::parse("7000000000000000001").unwrap();
    let version = Expected::Version(claimed);
    done(first.write_initialize(&identifier, version, soon()).await);
    done(first.write_config(config, Expected::Absent, soon()).await);
    let annotations = pods.annotations(&format!("{kind}/demo-config")).await?;
    let expected = json!({"initialize": "7000000000000000001", "config": r#"{"ttl":20}"#});
    assert_eq!(annotations, expected);

    let lease = first.grant_lease(TTL, soon()).await?;
    done(first.acquire_leader(&pg1, &lease, soon()).await);
    let lost = second.acquire_leader(&pg2, &other, soon()).await?;
    assert_eq!(lost, Outcome::ConditionFailed);
    let status = Status {
        optime: Lsn(500),
        slots: [("a".to_owned(), Lsn(7))].into(),
        ..Status::default()
    };
    let data = member(Role::Primary);
    done(
        first
            .write_status_and_member(&pg1, &status, &data, &lease, soon())
            .await,
    );
    let failsafe = [(pg1.clone(), "http://a".to_owned())].into();
    done(first.write_failsafe(&pg1, &failsafe, soon()).await);
    let renewal = first
        .renew_leader(&pg1, &lease, None, |_| false, soon())
        .await?;
    assert!(matches!(renewal, Renewal::Renewed { .. }));
    let annotations = pods.annotations(&leader).await?;
    for (name, value) in [
        ("leader", "pg1"),
        ("ttl", "6"),
        ("transitions", "0"),
        ("optime", "500"),
        ("slots", r#"{"a":7}"#),
        ("failsafe", r#"{"pg1":"http://a"}"#),
    ] {
        assert_eq!(annotations[name], value, "{name}");
    }
    let deposed = second.write_status(&pg2, &status, soon()).await?;
    assert_eq!(deposed, Outcome::ConditionFailed);
    assert_eq!(pods.role("pg1").await?, "primary");
    done(
        second
            .put_member(&pg2, &member(Role::Replica), &other, soon())
            .await,
    );
    assert_eq!(pods.role("pg2").await?, "replica");
    if use_endpoints {
        let subsets = pods.cluster.get(&leader).await?["subsets"].clone();
        assert_eq!(subsets[0]["addresses"][0]["ip"], "192.0.2.1");
        assert_eq!(subsets[0]["addresses"][0]["targetRef"]["name"], "pg1");
        assert_eq!(subsets[0]["ports"][0]["port"], 5432);
    }

    let sync = SyncState::from_json(
        r#"{"leader":"pg1","quorum":1,"sync_standby":"pg2"}"#,
        Version(0),
    );
    let version = done(first.write_sync(&sync, None, soon()).await);
    let annotations = pods.annotations(&format!("{kind}/demo-sync")).await?;
    let expected = json!({"leader": "pg1", "quorum": "1", "sync_standby": "pg2"});
    assert_eq!(annotations, expected);
    assert_eq!(
        first.write_sync(&sync, None, soon()).await?,
        Outcome::ConditionFailed
    );
    done(
        first
            .write_failover(r#"{"member":"pg2"}"#, Expected::Absent, soon())
            .await,
    );

    let view = second.read(soon()).await?;
    assert_eq!(view.leader_name(), Some(&pg1));
    assert_eq!(view.status, status);
    assert_eq!(view.members.len(), 2);
    assert_eq!(view.sync.version, Some(version));
    assert!(view.failover.is_some() && view.has_failsafe);
    assert_eq!(view.config.unwrap().value, *config);
    done(first.delete_sync(version, soon()).await);

    first.release_leader(&pg1, soon()).await?;
    if use_endpoints {
        assert_eq!(pods.cluster.get(&leader).await?["subsets"], Value::Null);
    }
    let view = second.read(soon()).await?;
    assert!(view.leader.is_none() && view.sync.version.is_none());
    done(second.acquire_leader(&pg2, &other, soon()).await);
    let annotations = pods.annotations(&leader).await?;
    assert_eq!(
        (&annotations["leader"], &annotations["transitions"]),
        (&json!("pg2"), &json!("1"))
    );
    // The labels follow the leader key at the next read, without a new member key.
    first.read(soon()).await?;
    second.read(soon()).await?;
    pods.wait_for_role("pg1", Value::Null).await;
    pods.wait_for_role("pg2", json!("primary")).await;

    first.delete_cluster(soon()).await?;
    let view = first.read(soon()).await?;
    assert!(view.leader.is_none() && view.config.is_none());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_and_labels() {
    let mut pods = Pods::start().await.unwrap();
    check_objects(&pods, true).await.unwrap();
    pods.open_stores(false).await.unwrap();
    check_objects(&pods, false).await.unwrap();
    upgrade::commit_and_revert(&pods.stores[0], &pods.stores[1])
        .await
        .unwrap();
}

/// A leader that falls silent loses its key after `ttl`, not before, and exactly one other member takes it. So does a member that
/// has claimed the bootstrap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_expire() {
    let pods = Pods::start().await.unwrap();
    let [old, followers @ ..] = &pods.stores[..] else {
        unreachable!()
    };
    let pg1 = MEMBERS[0].into();
    let claim = old.grant_lease(TTL, soon()).await.unwrap();
    done(old.claim_initialize(&claim, soon()).await);
    let lease = old.grant_lease(TTL, soon()).await.unwrap();
    done(old.acquire_leader(&pg1, &lease, soon()).await);
    let mut watch = followers[0].watch();
    let leader = followers[0].read(soon()).await.unwrap().leader.unwrap();
    assert!(
        leader.session.is_some_and(|seen| seen != lease),
        "others do not know the lease"
    );
    let mut sent = Instant::now();
    for _ in 0..3 {
        sleep(TTL / 3).await;
        sent = Instant::now();
        let renewal = old
            .renew_leader(&pg1, &lease, None, |_| false, soon())
            .await;
        assert_matches!(renewal, Ok(Renewal::Renewed { .. }));
    }
    let race = async |store: &ClusterStore, name: &str| {
        let lease = store.grant_lease(TTL * 20, soon()).await.unwrap();
        while store.read(soon()).await.unwrap().leader_name() == Some(&pg1) {
            sleep(Duration::from_millis(20)).await;
        }
        let outcome = store.acquire_leader(&name.into(), &lease, soon()).await;
        assert!(sent.elapsed() >= TTL, "too early: {:?}", sent.elapsed());
        outcome.unwrap() != Outcome::ConditionFailed
    };
    let won = tokio::join!(
        race(&followers[0], MEMBERS[1]),
        race(&followers[1], MEMBERS[2])
    );
    assert_ne!(won.0, won.1, "one of them wins");
    let seen = async {
        loop {
            let event = watch.recv().await.unwrap();
            let is_leader = old.subject(&event) == Subject::Leader;
            if is_leader && matches!(event, WatchEvent::Delete { .. }) {
                return;
            }
        }
    };
    let seen = tokio::time::timeout(TEST_TIMEOUT, seen).await;
    seen.expect("the watch reports the expiry");
    let renewal = old
        .renew_leader(&pg1, &lease, None, |_| false, soon())
        .await;
    assert_eq!(renewal.unwrap(), Renewal::Expired);

    let next = followers[0].grant_lease(TTL, soon()).await.unwrap();
    done(followers[0].claim_initialize(&next, soon()).await);
    assert_eq!(
        old.renew_lease(&claim, soon()).await.unwrap(),
        Renewal::Expired
    );
}

/// Every response takes longer than a second, and the leader's budget is the shortest one that Patroni permits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_store_is_waited_for() {
    let pods = Pods::start().await.unwrap();
    let delay = Duration::from_millis(500);
    let address = relay::slow(pods.cluster.address(), delay).await.unwrap();
    let token = pods.cluster.token(None).await.unwrap();
    let kubeconfig = pods.cluster.kubeconfig_for("slow", &token, &address);
    let slow = store(config(kubeconfig.unwrap(), "pg1", true), pods.scope);
    let name = MEMBERS[0].into();
    // A renewal takes two round trips, and each may need a TLS handshake.
    let budget = || Instant::now() + Duration::from_secs(6);
    // The first connection takes three round trips more.
    slow.read(soon()).await.unwrap();
    let lease = slow.grant_lease(TTL * 5, soon()).await.unwrap();
    done(slow.acquire_leader(&name, &lease, soon()).await);
    for _ in 0..5 {
        let renewal = slow
            .renew_leader(&name, &lease, None, |_| false, budget())
            .await;
        assert_matches!(renewal, Ok(Renewal::Renewed { .. }));
        slow.read(budget()).await.unwrap();
        let status = Status::default();
        done(slow.write_status(&name, &status, budget()).await);
    }
    // A response also counts if it takes more than half of the time.
    let renewal = slow.renew_lease(&lease, Instant::now() + 4 * delay).await;
    assert_eq!(renewal.unwrap(), Renewal::Renewed { revision: None });
}

/// A request arrives and its response does not: the agent finds out what became of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_answers() {
    let pods = Pods::start().await.unwrap();
    let cut = Arc::new(AtomicBool::new(false));
    // A client without an open connection could otherwise not complete a handshake, and would know that it has sent nothing.
    let follows_client_hello = |bytes: &[u8]| bytes[0] != 0x16;
    let address = relay_selected(pods.cluster.address(), cut.clone(), follows_client_hello)
        .await
        .unwrap();
    let token = pods.cluster.token(None).await.unwrap();
    let kubeconfig = pods
        .cluster
        .kubeconfig_for("deaf", &token, &address)
        .unwrap();
    let deaf = store(config(kubeconfig, "pg1", true), pods.scope);
    let pg1 = MEMBERS[0].into();
    deaf.read(soon()).await.unwrap();

    let lease = deaf.grant_lease(TTL * 5, soon()).await.unwrap();
    let brief = || Instant::now() + Duration::from_secs(3);
    let restore = async |after: Duration| {
        sleep(after).await;
        cut.store(false, Ordering::SeqCst);
    };
    // The first attempt is applied, and the second one conflicts with it.
    cut.store(true, Ordering::SeqCst);
    let acquired = deaf.acquire_leader(&pg1, &lease, soon());
    let (outcome, ()) = tokio::join!(acquired, restore(Duration::from_secs(1)));
    done(outcome);
    cut.store(true, Ordering::SeqCst);
    let renewed = deaf.renew_leader(&pg1, &lease, None, |_| false, soon());
    let (renewal, ()) = tokio::join!(renewed, restore(Duration::from_secs(1)));
    assert_matches!(renewal, Ok(Renewal::Renewed { .. }));

    // Without any response the outcome is unknown, and the next renewal continues from the stored record.
    cut.store(true, Ordering::SeqCst);
    let renewal = deaf
        .renew_leader(&pg1, &lease, None, |_| false, brief())
        .await;
    assert!(
        renewal.as_ref().is_err_and(|error| error.is_unknown()),
        "{renewal:?}"
    );
    let written = deaf.write_failover("{}", Expected::Anything, brief()).await;
    assert!(written.is_err());
    cut.store(false, Ordering::SeqCst);
    let renewal = deaf
        .renew_leader(&pg1, &lease, None, |_| false, soon())
        .await;
    assert_matches!(renewal, Ok(Renewal::Renewed { .. }));
}

/// The API server loses etcd, hangs, and restarts. Calls end in time, no read is answered from memory, and the leader stays.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn api_server_fails() {
    let pods = Pods::start().await.unwrap();
    let (store, pg1) = (&pods.stores[0], MEMBERS[0].into());
    let lease = store.grant_lease(TTL * 20, soon()).await.unwrap();
    done(store.acquire_leader(&pg1, &lease, soon()).await);
    for fault in 0..3 {
        match fault {
            0 => pods.cluster.freeze_etcd(),
            1 => pods.cluster.freeze_api_server(),
            _ => pods.cluster.kill_api_server().unwrap(),
        }
        let begin = Instant::now();
        let limit = || Instant::now() + Duration::from_secs(2);
        assert!(store.read(limit()).await.is_err());
        let renewal = store
            .renew_leader(&pg1, &lease, None, |_| false, limit())
            .await;
        assert!(renewal.is_err(), "{renewal:?}");
        assert!(
            begin.elapsed() < Duration::from_secs(8),
            "{:?}",
            begin.elapsed()
        );
        pods.cluster.thaw_etcd();
        pods.cluster.thaw_api_server();
        pods.cluster.start_api_server().unwrap();
        pods.cluster.wait_healthy().await.unwrap();
        let renewal = store
            .renew_leader(&pg1, &lease, None, |_| false, soon())
            .await;
        assert_matches!(renewal, Ok(Renewal::Renewed { .. }));
        assert_eq!(store.read(soon()).await.unwrap().leader_name(), Some(&pg1));
    }
}

/// A token that is renewed in its file is used as soon as the old one is refused. A missing permission is named.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens_and_permissions() {
    let pods = Pods::start().await.unwrap();
    let cluster = &pods.cluster;
    let directory = tempfile::tempdir().unwrap();
    std::fs::copy(cluster.authority(), directory.path().join("ca.crt")).unwrap();
    let write_token = |token: &str| std::fs::write(directory.path().join("token"), token).unwrap();
    cluster
        .create_pod("old", "demo", "192.0.2.9")
        .await
        .unwrap();
    write_token(&cluster.token(Some("old")).await.unwrap());
    let access = Access::ServiceAccount {
        server: format!("https://{}", cluster.address()),
        directory: directory.path().to_owned(),
    };
    let config = KubernetesConfig {
        access,
        ..config(String::new(), "pg1", true)
    };
    let store = store(config, pods.scope);
    store.read(soon()).await.unwrap();
    cluster.delete("pods/old").await.unwrap();
    // The API server remembers for a while that a token was valid.
    wait_until("the end of the token", TEST_TIMEOUT, async || {
        let read = store.read(soon()).await;
        ensure!(matches!(read, Err(StoreError::Refused { .. })), "{read:?}");
        Ok(())
    })
    .await
    .unwrap();
    write_token(&cluster.token(None).await.unwrap());
    store.read(soon()).await.unwrap();

    let role = json!({"rules": [{"apiGroups": [""], "resources": ["endpoints"], "verbs": ["get", "list"]}]});
    cluster.patch("roles/primacy", &role).await.unwrap();
    wait_until("the change of the role", TEST_TIMEOUT, async || {
        let Err(error) = store.read(soon()).await else {
            anyhow::bail!("it may still read");
        };
        let text = error.to_string();
        ensure!(
            text.contains("add the verb list for pods in the namespace default"),
            "{text}"
        );
        Ok(())
    })
    .await
    .unwrap();
}

/// A cluster moves to another store and back. The leader keys of closed stores have no lease, and the pods keep what agents have left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_there_and_back() {
    let pods = Pods::start().await.unwrap();
    let kubernetes = &pods.stores[0];
    let memory = ClusterStore::new(MemoryStore::new(), "service", "demo");
    let name: MemberName = MEMBERS[0].into();
    // What the agent of the primary does when it starts.
    let publish = async |store: &ClusterStore| {
        let lease = store.grant_lease(TTL * 20, soon()).await.unwrap();
        let data = member(Role::Primary);
        done(store.put_member(&name, &data, &lease, soon()).await);
        lease
    };
    let config = json!({"pause": true}).as_object().unwrap().clone();
    let config = kubernetes.write_config(&config, Expected::Absent, soon());
    done(config.await);
    let identifier = SystemIdentifier::parse("7000000000000000001").unwrap();
    let written = kubernetes.write_initialize(&identifier, Expected::Absent, soon());
    done(written.await);
    let lease = publish(kubernetes).await;
    done(kubernetes.acquire_leader(&name, &lease, soon()).await);
    // Kubernetes serializes both values differently from other stores.
    let status = Status {
        optime: Lsn(500),
        ..Status::default()
    };
    done(kubernetes.write_status(&name, &status, soon()).await);
    let sync = r#"{"leader":"pg1","quorum":1,"sync_standby":"pg2"}"#;
    let sync = SyncState::from_json(sync, Version(0));
    done(kubernetes.write_sync(&sync, None, soon()).await);

    for (old, new) in [(kubernetes, &memory), (&memory, kubernetes)] {
        let mut migration = Migration::new(old.clone(), new.clone());
        for _ in 0..2 {
            let progress = migration.advance(soon()).await.unwrap();
            assert_eq!(progress, Progress::Copied(name.clone()));
        }
        let copies = new.read(soon()).await.unwrap();
        assert_eq!(copies.member(&name).unwrap().session, None);
        let lease = publish(new).await;
        let progress = migration.advance(soon()).await.unwrap();
        assert_eq!(progress, Progress::Moved);
        let adopted = new.adopt_leader(&name, &lease, soon()).await;
        assert_matches!(adopted, Ok(Renewal::Renewed { .. }));
        let closed = old.read(soon()).await.unwrap();
        let leader = closed.leader.as_ref().unwrap();
        assert!(leader.session.is_none() && leader.name != name);
        assert!(closed.member(&leader.name).is_some(), "standbys follow it");
        new.remove_copies(soon()).await.unwrap();
        old.retire(soon()).await.unwrap();
        let closed = old.read(soon()).await.unwrap();
        assert!(closed.member(closed.leader_name().unwrap()).is_none());
    }
}

/// The control plane removes Endpoints without a Service when it starts. Those of the store have one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_survives_controllers() {
    let pods = Pods::start().await.unwrap();
    let store = &pods.stores[0];
    let config = json!({"ttl": 20}).as_object().unwrap().clone();
    done(store.write_config(&config, Expected::Absent, soon()).await);
    let request = r#"{"leader":"pg1","scheduled_at":"2100-01-01T00:00:00+00:00"}"#;
    done(
        store
            .write_failover(request, Expected::Absent, soon())
            .await,
    );
    // Patroni creates this object without a Service, and the leader adds one.
    let sync = json!({"metadata": {
        "name": "demo-sync",
        "labels": {"application": "patroni", "cluster-name": "demo"},
        "annotations": {"leader": "pg1", "sync_standby": "pg2"},
    }});
    pods.cluster.create("endpoints", &sync).await.unwrap();
    let lease = store.grant_lease(TTL * 20, soon()).await.unwrap();
    done(store.acquire_leader(&"pg1".into(), &lease, soon()).await);
    store.read(soon()).await.unwrap();
    let service = async || pods.cluster.get("services/demo-sync").await;
    wait_until("the service", TEST_TIMEOUT, service)
        .await
        .unwrap();
    let orphan = json!({"metadata": {"name": "orphan"}});
    pods.cluster.create("endpoints", &orphan).await.unwrap();
    pods.cluster.start_controllers().unwrap();
    wait_until("the controllers", TEST_TIMEOUT, async || {
        let found = pods.cluster.get("endpoints/orphan").await;
        ensure!(found.is_err(), "it is still there");
        Ok(())
    })
    .await
    .unwrap();
    let view = store.read(soon()).await.unwrap();
    assert!(view.config.is_some() && view.sync.version.is_some() && view.failover.is_some());
}
