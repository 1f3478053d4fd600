//! The Consul store keeps the contract on a real cluster of three servers, whatever happens to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use primacy_config::{DcsSection, Secret};
use primacy_conformance as conformance;
use primacy_dcs::{
    Change, ClusterStore, Condition, Consul, Credentials, Service, Store, StoreError, Write,
};
use primacy_net::{Bytes, ClientOptions, HeaderMap, HeaderName, HttpClient, Method};
use primacy_testkit::consul::{CATALOG_TIMEOUT, ConsulCluster};
use primacy_testkit::relay::{self, relay};
use primacy_testkit::{http, wait_until};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::replicated::{Peculiarities, Replicated};

type Fixed = Replicated<ConsulCluster, Consul>;

fn open(section: Value) -> Consul {
    let config = json!({"consul": section});
    let Ok(DcsSection::Consul(section)) = DcsSection::parse(config.as_object().unwrap()) else {
        panic!("{config} is invalid");
    };
    Consul::new(&section, "test".into())
}

fn client(address: &str, token: Option<&str>) -> Arc<Consul> {
    Arc::new(open(json!({"host": address, "token": token})))
}

impl Fixed {
    async fn start() -> Self {
        let settings = json!({"session_ttl_min": "1s"});
        let cluster = ConsulCluster::start(settings).await.unwrap();
        let clients = [0, 1, 2].map(|number| client(&cluster.host(number), None));
        Fixed {
            cluster,
            clients,
            cut: None,
        }
    }
}

impl Peculiarities for Fixed {}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn without_faults() {
        let consul = Fixed::start().await;
        conformance::writes(&consul).await;
        conformance::transactions(&consul).await;
        conformance::reads(&consul).await;
        conformance::leases(&consul).await;
        conformance::watches(&consul).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_answers() {
    let mut consul = Fixed::start().await;
    let cut = Arc::new(AtomicBool::new(false));
    let address = relay(consul.cluster.host(0), cut.clone()).await.unwrap();
    consul.clients[0] = client(&address, None);
    consul.cut = Some(cut);
    conformance::lost_answers(&consul).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_member() {
    conformance::frozen_member(&Fixed::start().await).await;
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

/// Consul's own minimum is longer than half the requested time, keys contain what URLs reserve, and the agent's datacenter
/// is named.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_settings() {
    let cluster = ConsulCluster::start(json!({})).await.unwrap();
    let store = open(json!({"host": cluster.host(0), "dc": "dc1"}));
    let lease = store.grant_lease(Duration::from_secs(8), soon()).await;
    let lease = lease.unwrap();
    assert!(store.renew_lease(&lease, soon()).await.is_ok());
    assert!(store.problems()[0].to_string().contains("at least 20 s"));
    let long = store.grant_lease(Duration::from_secs(30), soon()).await;
    assert!(long.is_ok() && store.problems().is_empty());

    let key = "/service/my cluster?/members/ä 100%41#1";
    store.write(put(key), soon()).await.unwrap();
    let read = async |prefix: &str| {
        let snapshot = store.read(prefix, soon()).await.unwrap();
        let keys = snapshot.entries.into_iter().map(|entry| entry.key);
        keys.collect::<Vec<_>>()
    };
    assert_eq!(read("/service/my cluster?/").await, [key]);
    assert_eq!(read(key).await, [key]);
    store
        .delete_prefix("/service/my cluster?/", soon())
        .await
        .unwrap();
    assert!(read("/service/").await.is_empty());

    let elsewhere = open(json!({"host": cluster.host(0), "dc": "nowhere"}));
    let limit = Instant::now() + Duration::from_secs(1);
    let error = elsewhere.read("/", limit).await.unwrap_err().to_string();
    assert!(error.contains("No path to datacenter"), "{error}");
}

/// Every response takes longer than a second, and the leader's budget is the shortest one that Patroni permits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_store_is_waited_for() {
    let cluster = ConsulCluster::start(json!({})).await.unwrap();
    let delay = Duration::from_millis(500);
    let address = relay::slow(cluster.host(0), delay).await.unwrap();
    let store = client(&address, None);
    let lease = store.grant_lease(Duration::from_secs(30), soon()).await;
    let lease = lease.unwrap();
    let budget = || Instant::now() + Duration::from_secs(3);
    for _ in 0..5 {
        store.renew_lease(&lease, budget()).await.unwrap();
        store.read("/x", budget()).await.unwrap();
        store.write(put("/x"), budget()).await.unwrap();
    }
}

const MASTER: &str = "11111111-1111-1111-1111-111111111111";

/// Without permission, a store looks empty to Consul's clients. A new token is used without a new store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tokens() {
    let acl = json!({"acl": {"enabled": true, "default_policy": "deny", "tokens": {"master": MASTER, "agent": MASTER}}});
    let cluster = ConsulCluster::start(acl).await.unwrap();
    let address = cluster.host(0);
    let store = client(&address, Some(MASTER));
    // Consul creates this token after it has elected a leader.
    wait_until("the token", Duration::from_secs(30), async || {
        store.write(put("/service/demo/a"), soon()).await?;
        Ok(())
    })
    .await
    .unwrap();
    let unknown = "22222222-2222-2222-2222-222222222222";
    for token in [None, Some(unknown)] {
        let user = token.map(|token| Credentials {
            username: String::new(),
            password: Secret::new(token),
        });
        store.authenticate_as(user);
        let read = store.read("/service/demo/", soon()).await;
        let written = store.write(put("/service/demo/a"), soon()).await;
        let granted = store.grant_lease(Duration::from_secs(30), soon()).await;
        for error in [
            read.unwrap_err(),
            written.unwrap_err(),
            granted.unwrap_err(),
        ] {
            let text = error.to_string();
            assert!(matches!(error, StoreError::Refused { .. }), "{text}");
            assert!(text.contains(&address) && !text.contains(unknown), "{text}");
            assert!(text.contains("token in the section consul"), "{text}");
        }
    }

    // The permissions that docs/reference/stores.md names are enough.
    let port: u16 = address.rsplit_once(':').unwrap().1.parse().unwrap();
    let create = async |path: &str, body: Value| {
        let http = HttpClient::new(ClientOptions {
            headers: [(
                HeaderName::from_static("x-consul-token"),
                MASTER.parse().unwrap(),
            )]
            .into_iter()
            .collect(),
            ..ClientOptions::default()
        });
        let url = format!("http://127.0.0.1:{port}/v1/acl/{path}");
        let body = Bytes::from(body.to_string());
        let answer = http.request(Method::PUT, &url, HeaderMap::new(), body, soon());
        let text = String::from_utf8(answer.await.unwrap().body.to_vec()).unwrap();
        serde_json::from_str::<Value>(&text).map_err(|_| anyhow::anyhow!("{path}: {text}"))
    };
    let rules = r#"key_prefix "service/demo/" { policy = "write" } session_prefix "" { policy = "write" }
        service "demo" { policy = "write" }"#;
    // Servers that start first agree which kind of rules they all know.
    wait_until("the policy", Duration::from_secs(30), async || {
        create("policy", json!({"Name": "demo", "Rules": rules})).await?;
        Ok(())
    })
    .await
    .unwrap();
    let token = create("token", json!({"Policies": [{"Name": "demo"}]})).await;
    let token = token.unwrap();
    store.authenticate_as(Some(Credentials {
        username: String::new(),
        password: Secret::new(token["SecretID"].as_str().unwrap()),
    }));
    let lease = store.grant_lease(Duration::from_secs(30), soon()).await;
    let lease = lease.unwrap();
    store.renew_lease(&lease, soon()).await.unwrap();
    store.revoke_lease(&lease, soon()).await.unwrap();
    let snapshot = store.read("/service/demo/", soon()).await.unwrap();
    assert_eq!(snapshot.entries.len(), 1);
    store.delete_prefix("/service/demo/", soon()).await.unwrap();
    let service = Service {
        id: "demo/pg1".into(),
        name: "demo".into(),
        address: "127.0.0.1".into(),
        port: 5432,
        tags: Vec::new(),
        check_url: "http://127.0.0.1:1/".into(),
        check_interval: "5s".into(),
        check_server_name: None,
        remove_after: 300,
    };
    let services = store.services();
    services.register(&service, soon()).await.unwrap();
    assert!(services.has(&service.id, soon()).await.unwrap());
    services.deregister(&service.id, soon()).await.unwrap();
    assert!(!services.has(&service.id, soon()).await.unwrap());
}

/// After an early end of its session, a leader shows for the rest of its lease. After a release or an expiry, it does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_outlasts_its_session() {
    let consul = Fixed::start().await;
    let [leader, other, _] = consul
        .clients
        .map(|it| ClusterStore::new(it, "service", "demo"));
    let mut watch = other.watch();
    watch.recv().await.unwrap();
    let (name, ttl) = ("pg1".into(), Duration::from_secs(4));
    for end in ["release", "expiry", "destruction"] {
        let lease = leader.grant_lease(ttl, soon()).await.unwrap();
        leader.acquire_leader(&name, &lease, soon()).await.unwrap();
        tokio::time::sleep(ttl / 4).await;
        let renewed = Instant::now();
        leader.renew_lease(&lease, soon()).await.unwrap();
        match end {
            "release" => _ = leader.release_leader(&name, soon()).await.unwrap(),
            "destruction" => other.revoke_lease(&lease, soon()).await.unwrap(),
            _ => {}
        }
        let was_shown = AtomicBool::new(false);
        wait_until(end, Duration::from_secs(30), async || {
            let view = other.read(soon()).await?;
            was_shown.fetch_or(view.lease_holder.as_ref() == Some(&name), Ordering::SeqCst);
            anyhow::ensure!(view.leader.is_none() && view.lease_holder.is_none());
            Ok(())
        })
        .await
        .unwrap();
        assert_eq!(was_shown.into_inner(), end == "destruction", "{end}");
        assert!(end == "release" || renewed.elapsed() >= ttl, "{end}");
    }
}

/// Another program listens at the address, or none.
#[tokio::test]
async fn no_consul_there() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read(&mut [0; 4096]).await;
            let page = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 6\r\n\r\n<html>";
            let _ = stream.write_all(page.as_bytes()).await;
        }
    });
    for address in [address.as_str(), "127.0.0.1:1"] {
        let store = client(address, None);
        let limit = || Instant::now() + Duration::from_secs(1);
        let error = store.read("/", limit()).await.unwrap_err();
        assert!(error.to_string().contains(address), "{error}");
        assert!(store.write(put("/x"), limit()).await.is_err());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_are_found() {
    let cluster = ConsulCluster::start(json!({})).await.unwrap();
    let store = client(&cluster.host(0), None);
    let services = store.services();
    let mut service = Service {
        id: "my demo/pg 1".into(),
        name: "my-demo".into(),
        address: "127.0.0.1".into(),
        port: 5433,
        tags: vec!["replica".into()],
        check_url: format!("http://{}/v1/status/leader", cluster.host(0)),
        check_interval: "1s".into(),
        check_server_name: None,
        remove_after: 300,
    };
    let host = cluster.host(0);
    let port: u16 = host.rsplit_once(':').unwrap().1.parse().unwrap();
    let tags = async || {
        let path = "/v1/health/service/my-demo?passing";
        let answer = http::request(port, "GET", path, None, Duration::from_secs(2)).await?;
        let instances = answer.json()?;
        // Clients find the primary by the tags, so nobody else may change them.
        assert_ne!(instances[0]["Service"]["EnableTagOverride"], true);
        let tags = |it: &Value| it["Service"]["Tags"][0].as_str().map(str::to_owned);
        anyhow::Ok(
            instances
                .as_array()
                .into_iter()
                .flatten()
                .map(tags)
                .collect::<Vec<_>>(),
        )
    };
    for role in ["replica", "primary"] {
        service.tags = vec![role.into()];
        services.register(&service, soon()).await.unwrap();
        wait_until(role, CATALOG_TIMEOUT, async || {
            anyhow::ensure!(tags().await? == [Some(role.to_owned())]);
            Ok(())
        })
        .await
        .unwrap();
    }
    for _ in 0..2 {
        services.deregister(&service.id, soon()).await.unwrap();
    }
    wait_until("the service to go", CATALOG_TIMEOUT, async || {
        anyhow::ensure!(tags().await?.is_empty());
        Ok(())
    })
    .await
    .unwrap();
}
