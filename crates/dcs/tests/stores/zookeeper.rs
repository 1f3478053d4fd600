//! The ZooKeeper store keeps the contract on a real ensemble of three servers, whatever happens to it.

use std::assert_matches;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use primacy_config::{DcsSection, Effective, Map, TimingLimits};
use primacy_conformance as conformance;
use primacy_dcs::{
    Change, Condition, Outcome, Renewal, Store, StoreError, StoreMemberState, WatchEvent, Write,
    ZooKeeper,
};
use primacy_model::Session;
use primacy_testkit::relay::{self, relay_selected};
use primacy_testkit::wait_until;
use primacy_testkit::zookeeper::Ensemble;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::Instant;

use crate::replicated::{Peculiarities, Replicated};

type Fixed = Replicated<Ensemble, ZooKeeper>;

fn client(servers: &[String]) -> Arc<ZooKeeper> {
    let config = json!({"zookeeper": {"hosts": servers}});
    let Ok(DcsSection::Zookeeper(section)) = DcsSection::parse(config.as_object().unwrap()) else {
        panic!("{config} is invalid");
    };
    Arc::new(ZooKeeper::new(&section))
}

impl Fixed {
    async fn start() -> Self {
        Self::of(Ensemble::start().await.unwrap())
    }

    fn of(ensemble: Ensemble) -> Self {
        let servers = [0, 1, 2].map(|server| ensemble.host(server));
        Fixed {
            clients: [0, 1, 2].map(|_| client(&servers)),
            cluster: ensemble,
            cut: None,
        }
    }
}

#[async_trait]
impl Peculiarities for Fixed {
    /// The servers wait for a frozen leader for five seconds before they elect another one, and for lost votes.
    const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

    async fn hang_disk(&self, server: usize) {
        self.cluster.disk(server).unwrap().freeze().unwrap();
    }
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn without_faults() {
        let zookeeper = Fixed::start().await;
        conformance::writes(&zookeeper).await;
        conformance::transactions(&zookeeper).await;
        conformance::reads(&zookeeper).await;
        conformance::leases(&zookeeper).await;
        conformance::watches(&zookeeper).await;
        members(&zookeeper).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_answers() {
    let mut zookeeper = Fixed::start().await;
    let cut = Arc::new(AtomicBool::new(false));
    let server = zookeeper.cluster.host(0);
    // The operation "multi", after the length and the number of the request. A write reads first.
    let is_transaction = |request: &[u8]| request.get(8..12) == Some(&14_i32.to_be_bytes());
    let address = relay_selected(server, cut.clone(), is_transaction)
        .await
        .unwrap();
    zookeeper.clients[0] = client(&[address]);
    zookeeper.cut = Some(cut);
    conformance::lost_answers(&zookeeper).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_member() {
    conformance::frozen_member(&Fixed::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_leader_as_root() {
    let ensemble = Ensemble::start_on_disks().await.unwrap();
    conformance::hanging_leader(&Fixed::of(ensemble)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss() {
    conformance::leader_loss(&Fixed::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_loss() {
    conformance::quorum_loss(&Fixed::start().await).await;
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(15)
}

fn put(key: &str) -> Write {
    let change = Change::Put {
        value: b"x".to_vec(),
        lease: None,
    };
    Write {
        key: key.into(),
        change,
        condition: Condition::Always,
    }
}

/// Returns the store that a member's configuration names.
fn configured(name: &str, section: &Value) -> ZooKeeper {
    let tree = json!({
        "scope": "demo", "name": "pg1", "restapi": {"listen": "127.0.0.1:8008"}, name: section,
        "postgresql": {"listen": "127.0.0.1", "data_dir": "/data", "authentication": {}},
    });
    let effective = Effective::build(&tree, &Map::new(), TimingLimits::PATRONI).unwrap();
    match &effective.local.dcs {
        DcsSection::Zookeeper(section) | DcsSection::Exhibitor(section) => ZooKeeper::new(section),
        other => panic!("{other:?}"),
    }
}

/// Every response takes longer than a second, and the leader's budget is the shortest one that Patroni permits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_store_is_waited_for() {
    let ensemble = Ensemble::start().await.unwrap();
    let delay = Duration::from_millis(500);
    let address = relay::slow(ensemble.host(0), delay).await.unwrap();
    let store = client(&[address]);
    let lease = store.grant_lease(Duration::from_secs(30), soon()).await;
    let lease = lease.unwrap();
    store.read("/x", soon()).await.unwrap();
    let budget = || Instant::now() + Duration::from_secs(3);
    for _ in 0..3 {
        store.renew_lease(&lease, budget()).await.unwrap();
        store.read("/x", budget()).await.unwrap();
        store.write(put("/x"), budget()).await.unwrap();
    }
}

/// The first read after the deletion sees a newer directory, and no node from which it could learn a later transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_ends_after_the_last_key_is_deleted() {
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    let ensemble = Ensemble::start().await.unwrap();
    let count = |_: &[u8]| {
        REQUESTS.fetch_add(1, Ordering::Relaxed);
        false
    };
    let address = relay_selected(ensemble.host(0), Arc::default(), count).await;
    let (watcher, writer) = (client(&[address.unwrap()]), client(&[ensemble.host(0)]));
    let key = "/demo/leader".to_owned();
    writer.write(put(&key), soon()).await.unwrap();
    let mut watch = watcher.watch("/demo/");
    let mut next = async || {
        let event = tokio::time::timeout(Fixed::RECOVERY_TIMEOUT, watch.recv()).await;
        event.unwrap().unwrap()
    };
    assert_eq!(next().await, WatchEvent::Resync);
    let deletion = Write::new(&key, Change::Delete, Condition::Always);
    writer.write(deletion, soon()).await.unwrap();
    assert_eq!(next().await, WatchEvent::Delete { key });
    let requests = REQUESTS.load(Ordering::Relaxed);
    assert!(requests < 100, "the watch has sent {requests} requests");
}

fn put_leased(key: &str, lease: &Session) -> Write {
    Write::new(key, Change::put("x", Some(lease)), Condition::Always)
}

/// Other clients on the host use all connections that a follower permits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewal_needs_no_free_connection() {
    let ensemble = Ensemble::start_with(3, "maxClientCnxns=5").await.unwrap();
    let follower = [ensemble.host((ensemble.leader().await.unwrap() + 1) % 3)];
    let (store, others) = (client(&follower), client(&follower));
    let ttl = Duration::from_secs(6);
    store.read("/x", soon()).await.unwrap();
    let lease = store.grant_lease(ttl, soon()).await.unwrap();
    store.write(put_leased("/x", &lease), soon()).await.unwrap();
    let refusal = loop {
        let limit = Instant::now() + Duration::from_secs(1);
        if let Err(error) = others.grant_lease(10 * ttl, limit).await {
            break error.to_string();
        }
    };
    let end = Instant::now() + ttl;
    while Instant::now() < end {
        let renewal = store.renew_lease(&lease, soon()).await.unwrap();
        assert_ne!(renewal, Renewal::Expired);
        store.write(put_leased("/x", &lease), soon()).await.unwrap();
    }
    assert_eq!(store.read("/x", soon()).await.unwrap().entries.len(), 1);
    assert!(refusal.contains("maxClientCnxns"), "{refusal}");
}

/// An administrator has created the cluster's node, and keeps the nodes above it closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_node_of_the_cluster_needs_permissions() {
    let ensemble = Ensemble::start_with(1, "").await.unwrap();
    let hosts = [ensemble.host(0)];
    for (key, principal) in [
        ("/a/b/other", "auth:"),
        ("/a/b/demo/config", "world:anyone"),
    ] {
        let section = json!({
            "hosts": hosts, "auth_data": {"digest": "admin:secret"}, "set_acls": {principal: ["ALL"]},
        });
        let administrator = configured("zookeeper", &section);
        administrator.write(put(key), soon()).await.unwrap();
    }
    for (root, cluster) in [("", "/a/b/demo/"), ("/a", "/b/demo/")] {
        let store = client(&[format!("{}{root}", hosts[0])]);
        for key in ["leader", "members/pg1", "0/members/pg1"] {
            let write = put(&format!("{cluster}{key}"));
            store.write(write, soon()).await.unwrap();
        }
        store.delete_prefix(cluster, soon()).await.unwrap();
        assert_eq!(store.read(cluster, soon()).await.unwrap().entries, []);
    }
    let refusal = client(&hosts).write(put("/a/b/new/leader"), soon()).await;
    assert!(refusal.unwrap_err().to_string().contains("NoAuth"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sasl() {
    let settings = "authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider\nsessionRequireClientSASLAuth=true";
    let ensemble = Ensemble::start_with(1, settings).await.unwrap();
    let store = |auth: Value| {
        let section = json!({
            "hosts": [ensemble.host(0)], "auth_data": auth, "set_acls": {"sasl:demo": ["ALL"]},
        });
        configured("zookeeper", &section)
    };
    let owner = store(json!({"sasl": "demo:sécret"}));
    let lease = owner.grant_lease(Duration::from_secs(30), soon()).await;
    let lease = lease.unwrap();
    owner.renew_lease(&lease, soon()).await.unwrap();
    owner.write(put_leased("/x", &lease), soon()).await.unwrap();
    assert_eq!(owner.read("/x", soon()).await.unwrap().entries.len(), 1);
    for auth in [
        json!({}),
        json!({"sasl": "demo:guessed"}),
        json!({"sasl": "guessed"}),
    ] {
        let error = store(auth).read("/x", soon()).await.unwrap_err();
        let text = error.to_string();
        assert!(matches!(error, StoreError::Refused { .. }), "{text}");
        assert!(
            text.contains("auth_data") && text.contains("sasl"),
            "{text}"
        );
        assert!(!text.contains("guessed"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_credentials() {
    let ensemble = Ensemble::start_with_tls().await.unwrap();
    let files = ensemble.certificates().unwrap();
    let encrypted = files.file("client-key-encrypted.pem");
    let made = Command::new("openssl")
        .args(["pkcs8", "-topk8", "-passout", "pass:sesame"])
        .args(["-in", &files.file("client-key.pem"), "-out", &encrypted])
        .status();
    assert!(made.unwrap().success());
    let tls_host = format!("127.0.0.1:{}", ensemble.tls_port(0));
    let by_certificate = json!({
        "hosts": [tls_host], "use_ssl": true, "cacert": files.file("ca.pem"), "cert": files.file("client.pem"),
        "key": encrypted, "key_password": "sesame", "set_acls": {"CN=client": ["ALL"]},
    });
    let by_password = json!({
        "hosts": ensemble.host(1), "auth_data": {"digest": "demo:secret"},
        "set_acls": {"digest:demo:pqOdLl+GVxR4WUQCko9KpTzP1Go=": ["all"]},
    });
    let anonymous = json!({"hosts": [ensemble.host(2)]});
    let wrong_password = json!({
        "hosts": [ensemble.host(2)], "auth_data": {"digest": "demo:guessed"},
    });

    for (section, key) in [
        (by_certificate.clone(), "/certificate/a"),
        (by_password, "/password/a"),
    ] {
        let owner = configured("zookeeper", &section);
        let lease = owner.grant_lease(Duration::from_secs(30), soon()).await;
        let lease = lease.unwrap();
        owner.write(put(key), soon()).await.unwrap();
        let leased = Write {
            change: Change::Put {
                value: Vec::new(),
                lease: Some(lease.clone()),
            },
            ..put(&format!("{key}-leased"))
        };
        owner.write(leased, soon()).await.unwrap();
        owner.renew_lease(&lease, soon()).await.unwrap();
        assert_eq!(owner.read(key, soon()).await.unwrap().entries.len(), 2);

        for other in [&anonymous, &wrong_password] {
            let store = configured("zookeeper", other);
            let read = store.read(key, soon()).await.unwrap_err();
            let written = store.write(put(key), soon()).await.unwrap_err();
            for error in [read, written] {
                let text = error.to_string();
                assert!(matches!(error, StoreError::Refused { .. }), "{text}");
                assert!(text.contains(&ensemble.host(2)), "{text}");
                assert!(text.contains("check auth_data"), "{text}");
                assert!(!text.contains("guessed"), "{text}");
            }
        }
        owner.revoke_lease(&lease, soon()).await.unwrap();
        assert_eq!(owner.read(key, soon()).await.unwrap().entries.len(), 1);
    }

    let changed = |key: &str, value: Value| {
        let mut section = by_certificate.clone();
        section[key] = value;
        section
    };
    for (section, expected) in [
        (changed("use_ssl", json!(false)), "use_ssl"),
        (
            changed("cacert", json!(files.file("client.pem"))),
            "certificate",
        ),
        (changed("cacert", json!("/nowhere")), "/nowhere"),
        (
            changed("key_password", json!("wrong")),
            "client-key-encrypted.pem",
        ),
    ] {
        let store = configured("zookeeper", &section);
        let limit = Instant::now() + Duration::from_secs(5);
        let error = store.read("/", limit).await.unwrap_err().to_string();
        assert!(error.contains(&tls_host), "{error}");
        assert!(error.contains(expected), "{expected}: {error}");
    }
    let unverified = changed("cacert", json!(files.file("client.pem")));
    let mut unverified = unverified;
    unverified["verify"] = json!(false);
    let store = configured("zookeeper", &unverified);
    assert!(store.read("/certificate/", soon()).await.is_ok());
}

/// An HTTP server that answers each request with `answer`.
async fn exhibitor(answer: Arc<Mutex<String>>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).await.unwrap_or(0);
            let is_list = request[..length].starts_with(b"GET /exhibitor/v1/cluster/list HTTP/1.1");
            let status = if is_list { "200 OK" } else { "404 Not Found" };
            let body = answer.lock().unwrap().clone();
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
            );
            let _ = stream.write_all(response.as_bytes()).await;
        }
    });
    port
}

/// The list of servers changes, and the server that was used is gone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_are_found_through_exhibitor() {
    let ensemble = Ensemble::start().await.unwrap();
    let list = |server: usize| {
        let port: u16 = ensemble
            .host(server)
            .rsplit_once(':')
            .unwrap()
            .1
            .parse()
            .unwrap();
        json!({"servers": ["127.0.0.1"], "port": port}).to_string()
    };
    let answer = Arc::new(Mutex::new("<html>".to_owned()));
    let port = exhibitor(answer.clone()).await;
    let section = json!({"hosts": ["127.0.0.1"], "port": port, "poll_interval": 1});
    let store = configured("exhibitor", &section);
    let limit = Instant::now() + Duration::from_secs(1);
    let error = store.read("/x", limit).await.unwrap_err().to_string();
    let address = format!("127.0.0.1:{port}");
    assert!(
        error.contains("exhibitor") && error.contains(&address),
        "{error}"
    );

    *answer.lock().unwrap() = list(0);
    store.write(put("/x"), soon()).await.unwrap();
    let members = store.members(soon()).await.unwrap();
    assert_eq!(members.len(), 1);
    assert_eq!(members[0].address, ensemble.host(0));

    // A path at the end of the hosts holds everything.
    let hosts = |path| json!({"hosts": [ensemble.host(1), format!("{}{path}", ensemble.host(2))]});
    let (inside, outside) = (hosts("/x"), hosts("/absent"));
    let inside = configured("zookeeper", &inside);
    inside.write(put("/y"), soon()).await.unwrap();
    assert_eq!(inside.read("/", soon()).await.unwrap().entries.len(), 1);
    assert_eq!(store.read("/x/y", soon()).await.unwrap().entries.len(), 1);
    let outside = configured("zookeeper", &outside);
    for error in [
        outside.read("/y", soon()).await.unwrap_err(),
        outside.write(put("/y"), soon()).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("create the node"), "{error}");
    }

    *answer.lock().unwrap() = list(1);
    ensemble.kill_server(0).unwrap();
    wait_until("the other server", Duration::from_secs(60), async || {
        store.write(put("/x"), soon()).await?;
        Ok(())
    })
    .await
    .unwrap();
    *answer.lock().unwrap() = String::new();
    let known = store.write(put("/x"), soon()).await;
    assert_matches!(known, Ok(Outcome::Done(_)));
}

/// `primacy store status` shows the leader and the unreachable members.
async fn members(zookeeper: &Fixed) {
    use StoreMemberState::{Follower, Leader, Silent};
    let states = async || {
        let members = zookeeper.clients[0].members(soon()).await.unwrap();
        let mut states: Vec<_> = members.into_iter().map(|it| it.state).collect();
        states.sort_by_key(|state| format!("{state:?}"));
        states
    };
    assert_eq!(states().await, [Follower, Follower, Leader]);
    let leader = zookeeper.cluster.leader().await.unwrap();
    zookeeper.cluster.kill_server((leader + 1) % 3).unwrap();
    assert_eq!(states().await, [Follower, Leader, Silent]);
}

/// Another program listens at the address, or none.
#[tokio::test]
async fn no_zookeeper_there() {
    let port = exhibitor(Arc::default()).await;
    for address in [format!("127.0.0.1:{port}"), "127.0.0.1:1".into()] {
        let store = client(std::slice::from_ref(&address));
        let limit = || Instant::now() + Duration::from_secs(1);
        let error = store.read("/", limit()).await.unwrap_err().to_string();
        assert!(error.contains(&address), "{error}");
        assert!(store.write(put("/x"), limit()).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shortened_lease_is_reported() {
    let mut ensemble = Ensemble::start_with(1, "").await.unwrap();
    let store = client(&[ensemble.host(0)]);
    let limit = || store.lease_limit().borrow().map(|it| it.as_secs());
    let grant = async |ttl| {
        let lease = store.grant_lease(Duration::from_secs(ttl), soon()).await;
        lease.unwrap()
    };
    let lease = grant(60).await;
    store.renew_lease(&lease, soon()).await.unwrap();
    assert_eq!(limit(), None);
    grant(90).await;
    assert_eq!(limit(), Some(60));
    ensemble
        .restart_with("maxSessionTimeout=14000")
        .await
        .unwrap();
    let renewal = store.renew_lease(&lease, soon()).await.unwrap();
    assert_ne!(renewal, Renewal::Expired);
    assert_eq!(limit(), Some(14));
}
