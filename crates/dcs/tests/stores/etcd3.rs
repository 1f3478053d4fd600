//! The etcd store keeps the contract on a real cluster of three, whatever happens to it.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use primacy_conformance::{self as conformance, Fixture};
use primacy_dcs::{
    Change, ClusterStore, Condition, Discovery, Etcd3, EtcdConfig, Outcome, Store, StoreError,
    WatchEvent, Write,
};
use primacy_model::{Lsn, MemberData, MemberName, Version};
use primacy_net::{ClientOptions, HeaderMap, HttpClient, Method};
use primacy_testkit::etcd::EtcdCluster;
use primacy_testkit::relay::{self, relay};
use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, RCODE, ResourceRecord};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, sleep, timeout};

use crate::replicated::{Peculiarities, Replicated};

type Etcd = Replicated<EtcdCluster, Etcd3>;

fn client(endpoints: Vec<String>, use_proxies: bool) -> Arc<Etcd3> {
    let config = EtcdConfig {
        endpoints,
        use_proxies,
        ..EtcdConfig::default()
    };
    Arc::new(Etcd3::new(config).unwrap())
}

impl Etcd {
    async fn start() -> Self {
        let cluster = EtcdCluster::start(3).await.unwrap();
        let clients = [0, 1, 2].map(|_| client(cluster.endpoints(), false));
        Etcd {
            cluster,
            clients,
            cut: None,
        }
    }

    /// The members have disks that can hang, and each is asked first by one client.
    async fn start_on_disks() -> Self {
        let cluster = EtcdCluster::start_on_disks(3, &[]).await.unwrap();
        let clients =
            [0, 1, 2].map(|member| client(vec![cluster.endpoints()[member].clone()], false));
        for store in &clients {
            knows_all_members(store).await;
        }
        Etcd {
            cluster,
            clients,
            cut: None,
        }
    }

    /// The first client gets at etcd only through a relay that can cut its answers off.
    async fn start_with_relay() -> Self {
        let mut etcd = Etcd::start().await;
        let cut = Arc::new(AtomicBool::new(false));
        let relay = relay(etcd.cluster.host(0), cut.clone()).await.unwrap();
        etcd.clients[0] = client(vec![format!("http://{relay}")], true);
        etcd.cut = Some(cut);
        etcd
    }
}

#[async_trait]
impl Peculiarities for Etcd {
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
        conformance::transactions(&etcd).await;
        conformance::reads(&etcd).await;
        conformance::leases(&etcd).await;
        conformance::watches(&etcd).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_answers() {
    conformance::lost_answers(&Etcd::start_with_relay().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_member() {
    conformance::frozen_member(&Etcd::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_leader_as_root() {
    conformance::hanging_leader(&Etcd::start_on_disks().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_loss() {
    conformance::leader_loss(&Etcd::start().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_loss() {
    conformance::quorum_loss(&Etcd::start().await).await;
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

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(10)
}

/// A refused connection is a definite failure, reported by the deadline.
#[tokio::test]
async fn no_endpoint_responds() {
    let store = client(vec!["http://127.0.0.1:1".into()], false);
    let begin = Instant::now();
    let deadline = begin + Duration::from_secs(2);
    let error = store.write(put("/x"), deadline).await.unwrap_err();
    assert!(matches!(error, StoreError::Unavailable { .. }), "{error}");
    assert!(error.to_string().contains("http://127.0.0.1:1"), "{error}");
    assert!(begin.elapsed() < Duration::from_secs(10));
    for bad in ["", "127.0.0.1:2379", "ftp://h:1", "http://user:secret@h:1"] {
        let config = EtcdConfig {
            endpoints: vec![bad.into()],
            ..EtcdConfig::default()
        };
        let error = Etcd3::new(config).err().unwrap().to_string();
        assert!(!error.contains("secret"), "{error}");
    }
    assert!(Etcd3::new(EtcdConfig::default()).is_err());
}

/// Returns when a client with one configured endpoint has learned of the others: it does so in the background, from its
/// first call on.
async fn knows_all_members(store: &Etcd3) {
    for _ in 0..100 {
        store.write(put("/before"), soon()).await.unwrap();
    }
}

/// One configured endpoint is enough to learn of the others, and to go on when that one dies.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_are_discovered() {
    let etcd = Etcd::start().await;
    let store = client(vec![etcd.cluster.endpoints()[1].clone()], false);
    knows_all_members(&store).await;
    etcd.cluster.kill_member(1).unwrap();
    let mut outcome = store.write(put("/after"), soon()).await;
    while outcome.as_ref().is_err_and(StoreError::is_unknown) {
        outcome = store.write(put("/after"), soon()).await;
    }
    outcome.unwrap();
}

/// Replaces all three servers, while a client reads and watches as an agent does. The leader goes last, because an election would make all
/// servers fail at once.
pub(crate) async fn outlives_its_servers(mut cluster: EtcdCluster, store: &dyn Store) {
    let _watch = store.watch("/w/");
    let leader = cluster.leader().await.unwrap();
    let reading = async {
        loop {
            let _ = store.read("/w/", soon()).await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    let replacing = async {
        for old in 1..=3 {
            cluster.replace_member((leader + old) % 3).await.unwrap();
        }
    };
    tokio::select! {
        () = replacing => {}
        () = reading => {}
    }
    let deadline = Instant::now() + TEST_TIMEOUT;
    store.read("/w/", deadline).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_servers_are_replaced() {
    let Etcd {
        cluster, clients, ..
    } = Etcd::start().await;
    outlives_its_servers(cluster, &*clients[0]).await;
}

/// The only server moves while the client is idle, so only the configuration can name the new one. It also names another cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_names_a_server_that_has_moved() {
    let mut cluster = EtcdCluster::start(1).await.unwrap();
    let other = EtcdCluster::start(1).await.unwrap();
    let store = client(cluster.endpoints(), false);
    knows_all_members(&store).await;
    cluster.replace_member(0).await.unwrap();
    let config = serde_json::json!({"etcd3": {"hosts": [other.host(0), cluster.host(1)]}});
    let section = primacy_config::DcsSection::parse(config.as_object().unwrap());
    store.suggest_servers(&section.unwrap());
    let read = store.read("/before", Instant::now() + TEST_TIMEOUT).await;
    assert_eq!(read.unwrap().entries.len(), 1);
}

/// Every response takes longer than a second, and the leader's budget is the shortest one that Patroni permits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_store_is_waited_for() {
    let etcd = Etcd::start().await;
    let delay = Duration::from_millis(500);
    let mut relays = Vec::new();
    for member in 0..3 {
        relays.push(relay::slow(etcd.cluster.host(member), delay).await.unwrap());
    }
    let store = client(
        relays.iter().map(|it| format!("http://{it}")).collect(),
        true,
    );
    let lease = store.grant_lease(Duration::from_secs(30), soon()).await;
    let lease = lease.unwrap();
    let budget = || Instant::now() + Duration::from_secs(3);
    for _ in 0..5 {
        store.renew_lease(&lease, budget()).await.unwrap();
        store.read("/", budget()).await.unwrap();
        store.write(put("/x"), budget()).await.unwrap();
    }
}

/// A member that knows of no leader says so before it proposes anything: that is definite.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_leader_nothing_is_written() {
    let etcd = Etcd::start().await;
    let store = &etcd.clients[0];
    store.write(put("/x"), soon()).await.unwrap();
    let leader = etcd.cluster.leader().await.unwrap();
    etcd.cluster.kill_member(leader).unwrap();
    etcd.cluster.kill_member((leader + 1) % 3).unwrap();
    // For an election timeout the survivor believes in the leader that is gone.
    let limit = Instant::now() + Duration::from_secs(20);
    loop {
        let deadline = Instant::now() + Duration::from_secs(2);
        match store.write(put("/x"), deadline).await.unwrap_err() {
            StoreError::Unavailable { reason, .. } if reason.contains("no leader") => return,
            error => assert!(Instant::now() < limit, "{error}"),
        }
    }
}

/// One member after the other dies while a client writes. The watch reports each change, or that it may have missed
/// some.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlives_every_member() {
    let etcd = Etcd::start().await;
    let (writer, watcher) = (&etcd.clients[0], &etcd.clients[1]);
    let mut watch = watcher.watch("/w/");
    let event = timeout(TEST_TIMEOUT, watch.recv()).await.unwrap();
    assert_eq!(event, Some(WatchEvent::Resync), "the watch is live");
    let mut written = HashSet::new();
    let mut seen = HashSet::new();
    for member in 0..3 {
        etcd.cluster.kill_member(member).unwrap();
        for number in 0..10 {
            let key = format!("/w/{member}-{number}");
            // Retry writes with an unknown outcome. The watch may report both attempts.
            while writer.write(put(&key), soon()).await.is_err() {}
            written.insert(key);
        }
        while !seen.is_superset(&written) {
            let event = timeout(TEST_TIMEOUT, watch.recv()).await;
            match event.expect("the watch goes on").unwrap() {
                WatchEvent::Put(entry) => drop(seen.insert(entry.key)),
                WatchEvent::Resync => {
                    let now = watcher.read("/w/", soon()).await.unwrap();
                    seen.extend(now.entries.into_iter().map(|entry| entry.key));
                }
                WatchEvent::Reached(_) => {}
                other => panic!("{other:?}: nothing was deleted"),
            }
        }
        etcd.cluster.start_member(member).unwrap();
        etcd.cluster.wait_healthy().await.unwrap();
    }
}

/// etcd was created again with the same URLs, and then with another cluster id: clients use what is there now.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_was_created_again() {
    let mut etcd = Etcd::start().await;
    let store = etcd.clients[0].clone();
    let mut watch = store.watch("/w/");
    // Each election raises the term.
    for _ in 0..2 {
        let leader = etcd.cluster.leader().await.unwrap();
        etcd.cluster.kill_member(leader).unwrap();
        while store.write(put("/w/before"), soon()).await.is_err() {}
        etcd.cluster.start_member(leader).unwrap();
        etcd.cluster.wait_healthy().await.unwrap();
    }
    for token in ["etcd-cluster", "another"] {
        etcd.cluster.create_again(token).await.unwrap();
        let limit = Instant::now() + TEST_TIMEOUT;
        let now = loop {
            match store.read("/w/", soon()).await {
                Ok(now) => break now,
                Err(error) => assert!(Instant::now() < limit, "{token}: {error}"),
            }
        };
        assert_eq!(now.entries, [], "{token}");
        let lease = store.grant_lease(TEST_TIMEOUT, soon()).await.unwrap();
        store.renew_lease(&lease, soon()).await.unwrap();
        // The watch reports the change, or that there may have been some. The latter may come first.
        while watch.try_recv().is_ok() {}
        let key = format!("/w/{token}");
        store.write(put(&key), soon()).await.unwrap();
        loop {
            match timeout(TEST_TIMEOUT, watch.recv()).await.unwrap().unwrap() {
                WatchEvent::Put(entry) if entry.key == key => break,
                WatchEvent::Resync => {
                    let now = store.read(&key, soon()).await.unwrap();
                    if !now.entries.is_empty() {
                        break;
                    }
                }
                _ => {}
            }
        }
    }
}

/// The URLs that etcd advertises work only elsewhere: the configured ones stay in use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_advertised_urls() {
    // Accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = silent.local_addr().unwrap();
    let urls = format!("http://{silent},https://{silent},http://127.0.0.1:1");
    let advertised = format!("--advertise-client-urls={urls}");
    let cluster = EtcdCluster::start_with(3, &[&advertised]).await.unwrap();
    let store = client(cluster.endpoints(), false);
    let begin = Instant::now();
    // Longer than the check of the advertised URLs takes.
    while begin.elapsed() < Duration::from_secs(8) {
        let deadline = Instant::now() + Duration::from_secs(2);
        store.read("/x/", deadline).await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
    for member in 0..2 {
        cluster.kill_member(member).unwrap();
        let limit = Instant::now() + TEST_TIMEOUT;
        while let Err(error) = store.read("/x/", soon()).await {
            assert!(Instant::now() < limit, "{error}");
        }
        cluster.start_member(member).unwrap();
        cluster.wait_healthy().await.unwrap();
    }
}

/// The mirror equals a read, including leases and the keys deleted with them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_is_what_a_read_shows() {
    let etcd = Etcd::start().await;
    let cluster = |client: usize| ClusterStore::new(etcd.clients[client].clone(), "m", "demo");
    let (writer, watcher) = (cluster(0), cluster(1));
    let mirror = parking_lot::Mutex::new(watcher.mirror());
    let mut watch = watcher.watch();
    assert_eq!(watch.recv().await, Some(WatchEvent::Resync));
    watcher.read_mirrored(&mirror, soon()).await.unwrap();

    let ttl = Duration::from_secs(60);
    let mut lease = writer.grant_lease(ttl, soon()).await.unwrap();
    for number in 0..40_u64 {
        let member = |letter| MemberName::from(letter);
        let data = MemberData {
            xlog_location: Some(Lsn(number)),
            ..MemberData::default()
        };
        match number % 5 {
            0 | 1 => {
                let name = member(if number % 2 == 0 { "a" } else { "b" });
                let put = writer.put_member(&name, &data, &lease, soon()).await;
                assert!(matches!(put, Ok(Outcome::Done(_))));
            }
            2 => {
                let key = format!("{}/members/b", writer.base_path());
                let deletion = Write::new(key, Change::Delete, Condition::Always);
                writer.store().write(deletion, soon()).await.unwrap();
            }
            3 => {
                let put = writer.put_member(&member("c"), &data, &lease, soon()).await;
                assert!(matches!(put, Ok(Outcome::Done(_))));
            }
            _ => {
                writer.revoke_lease(&lease, soon()).await.unwrap();
                lease = writer.grant_lease(ttl, soon()).await.unwrap();
            }
        }
        let other = parking_lot::Mutex::new(writer.mirror());
        let (now, revision) = writer.read_mirrored(&other, soon()).await.unwrap();
        while mirror.lock().revision() < revision {
            let event = timeout(TEST_TIMEOUT, watch.recv()).await.unwrap().unwrap();
            mirror.lock().take(event);
        }
        let mirror = mirror.lock();
        assert_eq!((mirror.cluster(), mirror.revision()), (Some(now), revision));
    }
}

/// The watch must report `Resync` if changes were compacted while it was disconnected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_reports_missed_changes() {
    let etcd = Etcd::start_with_relay().await;
    let (cut_off, writer) = (&etcd.clients[0], &etcd.clients[1]);
    let mut watch = cut_off.watch("/w/");
    let next = async |watch: &mut Receiver<WatchEvent>| {
        loop {
            let event = timeout(TEST_TIMEOUT, watch.recv()).await;
            match event.expect("the watch goes on").unwrap() {
                WatchEvent::Reached(_) => {}
                event => return event,
            }
        }
    };
    assert_eq!(
        next(&mut watch).await,
        WatchEvent::Resync,
        "the watch is live"
    );
    etcd.lose_answers(0, true).await;
    let http = HttpClient::new(ClientOptions::default());
    let compact = async |last: Outcome| {
        let Outcome::Done(Version(revision)) = last else {
            panic!("{last:?}");
        };
        let url = format!("http://{}/v3beta/kv/compaction", etcd.cluster.host(0));
        let body = format!(r#"{{"revision":"{revision}","physical":true}}"#);
        let answer = http
            .request(Method::POST, &url, HeaderMap::new(), body.into(), soon())
            .await;
        assert!(answer.unwrap().status.is_success());
    };
    let mut last = Outcome::ConditionFailed;
    for number in 0..5 {
        let write = put(&format!("/w/{number}"));
        last = writer.write(write, soon()).await.unwrap();
    }
    compact(last).await;
    etcd.lose_answers(0, false).await;
    assert_eq!(next(&mut watch).await, WatchEvent::Resync);
    writer.write(put("/w/after"), soon()).await.unwrap();
    assert!(matches!(next(&mut watch).await, WatchEvent::Put(entry) if entry.key == "/w/after"));

    // Older releases omit a deletion if the watch resumes at its revision, and that was compacted.
    etcd.lose_answers(0, true).await;
    let change = Change::Delete;
    let delete = Write {
        change,
        ..put("/w/after")
    };
    compact(writer.write(delete, soon()).await.unwrap()).await;
    etcd.lose_answers(0, false).await;
    assert_eq!(next(&mut watch).await, WatchEvent::Resync);
}

/// Starts a name server with these SRV records (name, local port). It refuses queries for records with port 0.
async fn name_server(records: Vec<(String, u16)>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut question = [0; 512];
        loop {
            let (length, from) = socket.recv_from(&mut question).await.unwrap();
            let mut packet = Packet::parse(&question[..length]).unwrap().into_reply();
            let asked = packet.questions[0].qname.clone();
            for (name, port) in &records {
                if *name == asked.to_string() && *port == 0 {
                    *packet.rcode_mut() = RCODE::Refused;
                } else if *name == asked.to_string() {
                    let (target, port) = (Name::new("127.0.0.1").unwrap(), *port);
                    let (priority, weight) = (0, 0);
                    let srv = RData::SRV(SRV {
                        priority,
                        weight,
                        port,
                        target,
                    });
                    let record = ResourceRecord::new(asked.clone(), CLASS::IN, 60, srv);
                    packet.answers.push(record);
                }
            }
            let answer = packet.build_bytes_vec().unwrap();
            socket.send_to(&answer, from).await.unwrap();
        }
    });
    address
}

#[tokio::test]
async fn a_cluster_is_found_by_srv_records() {
    let cluster = EtcdCluster::start(1).await.unwrap();
    let ports = cluster.ports();
    let (serving, peer) = (ports[0], ports[1]);
    let record = |service: &str, port: u16| (format!("_etcd{service}._tcp.test"), port);
    let reads = async |records: Vec<(String, u16)>,
                       suffix: Option<&str>,
                       hosts: Vec<String>,
                       deadline: Instant| {
        let store = Etcd3::new(EtcdConfig {
            endpoints: hosts,
            discovery: Some(Discovery {
                domain: "test".into(),
                suffix: suffix.map(str::to_owned),
                name_servers: vec![name_server(records).await],
            }),
            ..EtcdConfig::default()
        });
        store.unwrap().read("/x/", deadline).await
    };
    let briefly = || Instant::now() + Duration::from_secs(2);
    for (records, suffix, hosts) in [
        (vec![record("-client", serving)], None, vec![]),
        // The configured endpoints are the fallback.
        (
            vec![record("", serving)],
            None,
            vec!["http://127.0.0.1:1".to_owned()],
        ),
        (vec![], None, cluster.endpoints()),
        (
            vec![record("-client-b", serving), record("-client", 1)],
            Some("b"),
            vec![],
        ),
        // The first name with records wins. A refused query counts as no records.
        (
            vec![
                record("-client-ssl", 0),
                record("-client", serving),
                record("", 1),
            ],
            None,
            vec![],
        ),
        // Peers are asked for the addresses that serve clients.
        (
            vec![record("-server", 1), record("-server", peer)],
            None,
            vec![],
        ),
    ] {
        let read = reads(records.clone(), suffix, hosts, soon()).await;
        assert!(read.is_ok(), "{records:?}: {read:?}");
    }
    for records in [
        // By TLS, which this cluster does not speak.
        vec![record("-client-ssl", serving)],
        vec![record("-client-ssl", 1), record("-client", serving)],
        vec![record("", 1), record("-server", peer)],
    ] {
        let read = reads(records.clone(), None, vec![], briefly()).await;
        assert!(read.is_err(), "{records:?}: {read:?}");
    }
    let error = reads(
        vec![record("-client", serving)],
        Some("c"),
        vec![],
        briefly(),
    )
    .await
    .unwrap_err();
    assert!(
        error
            .to_string()
            .contains("the domain test has no SRV records of etcd"),
        "{error}"
    );
}

/// etcd grants no lease that is shorter than one and a half election timeouts.
#[tokio::test]
async fn a_longer_lease_than_requested_is_reported() {
    let slow = ["--heartbeat-interval=1000", "--election-timeout=10000"];
    let cluster = EtcdCluster::start_with(1, &slow).await.unwrap();
    let store = client(cluster.endpoints(), false);
    for (ttl, is_longer) in [(20, false), (4, true)] {
        let ttl = Duration::from_secs(ttl);
        store.grant_lease(ttl, soon()).await.unwrap();
        let text = format!("{:?}", store.problems());
        assert_eq!(
            text.contains("at least 15 s, so leader_ttl (4 s)"),
            is_longer,
            "{text}"
        );
    }
}
