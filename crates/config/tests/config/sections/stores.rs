use std::fmt::Debug;
use std::time::Duration;

use primacy_config::local::{
    LocalConfig, RaftSection, RaftTimings, ServiceSettings, ZookeeperSection, ZookeeperServers,
};
use primacy_config::{DcsSection, Effective, Map, TimingLimits, WitnessConfig};
use serde_json::{Value, json};

use super::{show, walk};

#[test]
fn etcd_settings() {
    let read = |section: Value| {
        let mut tree = json!({
            "scope": "demo", "name": "pg1", "restapi": {"listen": "127.0.0.1:8008"},
            "postgresql": {"listen": "127.0.0.1", "data_dir": "/data", "authentication": {}},
        });
        tree["etcd3"] = section.clone();
        let effective = Effective::build(&tree, &Map::new(), TimingLimits::PATRONI);
        let DcsSection::Etcd3(etcd) = effective
            .unwrap_or_else(|e| panic!("{section}: {e}"))
            .local
            .dcs
        else {
            panic!("{section}")
        };
        etcd
    };
    for (section, endpoints, tls, fixed) in [
        (json!({"host": "a"}), "a:2379", false, false),
        (json!({"host": "a:1", "port": 5}), "a:1", false, false),
        (
            json!({"hosts": "a, b:2", "port": 5}),
            "a:5 b:2",
            false,
            false,
        ),
        (
            json!({"hosts": ["a:1", "[::1]:2"]}),
            "a:1 [::1]:2",
            false,
            false,
        ),
        (json!({"hosts": ["a:1"], "host": "b"}), "a:1", false, false),
        (
            json!({"host": "a", "protocol": "HTTPS"}),
            "a:2379",
            true,
            false,
        ),
        (
            json!({"url": "https://a:3/x", "hosts": "b"}),
            "a:3",
            true,
            false,
        ),
        (
            json!({"proxy": "http://a", "url": "https://b", "hosts": "c"}),
            "a:2379",
            false,
            true,
        ),
        (
            json!({"host": "a", "use_proxies": "on"}),
            "a:2379",
            false,
            true,
        ),
        (json!({"srv": "example.com"}), "", false, false),
    ] {
        let etcd = read(section.clone());
        let given: Vec<_> = etcd.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(
            (given.join(" ").as_str(), etcd.tls, etcd.use_proxies),
            (endpoints, tls, fixed),
            "{section}"
        );
    }
    let whole = read(json!({
        "host": "a", "username": "u", "password": "p", "cacert": "1", "cert": "2", "key": "3", "srv_suffix": "s",
    }));
    let texts = [
        whole.username,
        whole.cacert,
        whole.cert,
        whole.key,
        whole.srv_suffix,
    ];
    assert_eq!(texts.map(Option::unwrap_or_default).join(" "), "u 1 2 3 s");
    assert_eq!(whole.password.unwrap().expose(), "p");
    for alias in ["srv", "discovery_srv", "srv_domain"] {
        assert_eq!(
            read(json!({ alias: "d" })).srv.as_deref(),
            Some("d"),
            "{alias}"
        );
    }
}

#[test]
fn consul_settings() {
    let read = |section: Value| {
        let tree = json!({
            "scope": "demo", "name": "pg1", "restapi": {"listen": "127.0.0.1:8008"}, "consul": section,
            "postgresql": {"listen": "127.0.0.1", "data_dir": "/data", "authentication": {}},
        });
        let effective = Effective::build(&tree, &Map::new(), TimingLimits::PATRONI);
        let DcsSection::Consul(consul) = effective
            .unwrap_or_else(|e| panic!("{section}: {e}"))
            .local
            .dcs
        else {
            panic!("{section}")
        };
        consul
    };
    for (section, address, tls, verify) in [
        (json!({}), "127.0.0.1:8500", false, true),
        (json!({"host": "a"}), "a:8500", false, true),
        (json!({"host": "a:1"}), "a:1", false, true),
        (json!({"host": "a:1", "port": "2"}), "a:2", false, true),
        (
            json!({"host": "[::1]:8501", "scheme": "HTTPS", "verify": "off"}),
            "[::1]:8501",
            true,
            false,
        ),
        (
            json!({"url": "https://a/", "host": "b", "verify": false, "cacert": "c"}),
            "a:8500",
            true,
            true,
        ),
        (json!({"url": "http://a:5"}), "a:5", false, true),
    ] {
        let consul = read(section.clone());
        assert_eq!(
            (
                consul.address.to_string().as_str(),
                consul.tls,
                consul.verify
            ),
            (address, tls, verify),
            "{section}"
        );
    }
    let whole = read(json!({
        "token": "t", "dc": "d", "checks": ["serfHealth"], "register_service": "on", "service_tags": "b, a",
        "service_check_interval": "10s", "service_check_tls_server_name": "n",
    }));
    assert_eq!(whole.token.unwrap().expose(), "t");
    assert_eq!(
        (whole.dc.as_deref(), &whole.checks[..]),
        (Some("d"), &["serfHealth".to_owned()][..])
    );
    let service = ServiceSettings {
        enabled: true,
        tags: vec!["a".into(), "b".into()],
        check_interval: "10s".into(),
        check_server_name: Some("n".into()),
    };
    assert_eq!(whole.service, service);
    assert!(!read(json!({"host": "a"})).service.enabled);
}

fn zookeeper(name: &str, section: &Value) -> Result<ZookeeperSection, String> {
    let tree = json!({
        "scope": "demo", "name": "pg1", "restapi": {"listen": "127.0.0.1:8008"}, name: section,
        "postgresql": {"listen": "127.0.0.1", "data_dir": "/data", "authentication": {}},
    });
    let effective = Effective::build(&tree, &Map::new(), TimingLimits::PATRONI);
    match effective.map_err(|error| error.to_string())?.local.dcs {
        DcsSection::Zookeeper(section) | DcsSection::Exhibitor(section) => Ok(section),
        other => panic!("{section}: {}", other.name()),
    }
}

#[test]
fn zookeeper_settings() {
    let read = |section: Value| zookeeper("zookeeper", &section);
    for (hosts, expected) in [
        (json!("a"), "a:2181"),
        (json!("a:1, b"), "a:1 b:2181"),
        (json!(["a:1", "[::1]:2"]), "a:1 [::1]:2"),
        (json!(["a:1", "b/postgres/"]), "a:1 b:2181/postgres"),
    ] {
        let section = read(json!({"hosts": hosts})).unwrap();
        let ZookeeperServers::Fixed(servers) = section.servers else {
            panic!("{hosts}");
        };
        let servers: Vec<_> = servers.iter().map(ToString::to_string).collect();
        assert_eq!(servers.join(" ") + &section.root, expected);
        assert!(section.verify && !section.tls && section.acls.is_empty());
    }
    let whole = read(json!({
        "hosts": "a", "use_ssl": "on", "cacert": "1", "cert": "2", "key": "3", "key_password": "4", "verify": false,
        "set_acls": {"CN=a:b,O=c": ["read", "WRITE"], "digest:u:hash=": ["ALL"]}, "auth_data": {"digest": "u:p"},
    }));
    let whole = whole.unwrap();
    assert!(whole.tls && !whole.verify);
    let texts = [whole.cacert, whole.cert, whole.key].map(Option::unwrap_or_default);
    assert_eq!(texts.join(" "), "1 2 3");
    assert_eq!(whole.key_password.unwrap().expose(), "4");
    let acls = whole.acls.iter();
    let acls: Vec<_> = acls
        .map(|acl| (acl.permissions, acl.scheme.as_str(), acl.id.as_str()))
        .collect();
    assert_eq!(acls, [(3, "x509", "CN=a:b,O=c"), (31, "digest", "u:hash=")]);
    let (scheme, credential) = &whole.auth[0];
    assert_eq!((scheme.as_str(), credential.expose()), ("digest", "u:p"));

    for (section, expected) in [
        (json!({}), "zookeeper.hosts is not defined"),
        (
            json!({"hosts": "a", "set_acls": {"CN=a": ["EXECUTE"]}}),
            "zookeeper.set_acls.CN=a is",
        ),
    ] {
        let error = read(section).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn exhibitor_settings() {
    let read = |section: Value| zookeeper("exhibitor", &section).map(|section| section.servers);
    let servers = |poll_interval| ZookeeperServers::Exhibitor {
        hosts: vec!["a".into(), "b".into()],
        port: 8181,
        poll_interval: Duration::from_secs(poll_interval),
    };
    let section = json!({"hosts": "a, b", "port": "8181"});
    assert_eq!(read(section), Ok(servers(300)));
    let section = json!({"hosts": ["a", "b"], "port": 8181, "poll_interval": 5});
    assert_eq!(read(section), Ok(servers(5)));
    for (section, expected) in [
        (json!({"port": 1}), "exhibitor.hosts is not defined"),
        (json!({"hosts": "a"}), "exhibitor.port is not defined"),
    ] {
        let error = read(section).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn raft_settings() {
    fn read<T: Debug>(c: &LocalConfig, part: fn(&RaftSection) -> T) -> String {
        match &c.dcs {
            DcsSection::Raft(raft) => show(part(raft)),
            other => other.name().to_owned(),
        }
    }
    let text = |c: &LocalConfig| read(c, |r| r.bind_addr.as_ref().map(ToString::to_string));
    walk(&[
        (
            "raft.self_addr",
            |c| read(c, |r| r.self_addr.as_ref().map(ToString::to_string)),
            r#"Some("127.0.0.1:2222")"#,
            json!("a:1"),
            r#"Some("a:1")"#,
        ),
        (
            "raft.bind_addr",
            text,
            r#"Some("127.0.0.1:2222")"#,
            json!("0.0.0.0:1"),
            r#"Some("0.0.0.0:1")"#,
        ),
        (
            "raft.partner_addrs",
            |c| read(c, |r| r.partner_addrs.len()),
            "0",
            json!(["a:1", "b:2"]),
            "2",
        ),
        (
            "raft.data_dir",
            |c| read(c, |r| r.data_dir.clone()),
            r#"".""#,
            json!("/r"),
            r#""/r""#,
        ),
        (
            "raft.password",
            |c| read(c, |r| r.password.is_some()),
            "false",
            json!("x"),
            "true",
        ),
    ]);
}

/// Agents, witnesses, and commands use the configured timings, or else Primacy's defaults.
#[test]
fn raft_timing_settings() {
    let read = |raft: Value| {
        let raft = WitnessConfig::from_local(json!({ "raft": raft }))
            .map_err(|error| error.to_string())?
            .raft;
        let RaftTimings {
            append_entries_period,
            min_timeout,
            max_timeout,
            connection_timeout,
        } = raft.timings;
        let all = [
            append_entries_period,
            min_timeout,
            max_timeout,
            connection_timeout,
        ];
        Ok::<_, String>(all.map(|timing| timing.as_millis()))
    };
    for (given, expected) in [
        (json!({}), [100, 500, 1000, 3500]),
        (
            json!({"append_entries_period": 0.05}),
            [50, 500, 1000, 3500],
        ),
        (json!({"connection_timeout": "5"}), [100, 500, 1000, 5000]),
        // Patroni's own defaults, written out.
        (
            json!({"append_entries_period": 0.1, "min_timeout": 0.4, "max_timeout": 1.4,
                "connection_timeout": 3.5, "connection_retry_time": 5, "leader_fallback_timeout": 30}),
            [100, 400, 1400, 3500],
        ),
        // If only one bound is set, the other's default is adjusted to fit.
        (json!({"min_timeout": 0.4}), [100, 400, 1000, 3500]),
        (json!({"min_timeout": 1.2}), [100, 1200, 2400, 3500]),
        (json!({"max_timeout": 2}), [100, 500, 2000, 3500]),
        (json!({"max_timeout": 0.5}), [100, 400, 500, 3500]),
        // Without effect.
        (json!({"connection_retry_time": 0}), [100, 500, 1000, 3500]),
        (
            json!({"leader_fallback_timeout": 9}),
            [100, 500, 1000, 3500],
        ),
    ] {
        let mut section = json!({"self_addr": "a:1"});
        let object = section.as_object_mut().unwrap();
        object.extend(given.as_object().cloned().unwrap());
        assert_eq!(read(section), Ok(expected), "{given}");
    }
    for (given, expected) in [
        (
            json!({"append_entries_period": 0}),
            "raft.append_entries_period is 0ns: expected at least 1ms",
        ),
        (
            json!({"min_timeout": 0.3}),
            "raft.min_timeout is 300ms: expected more than three times append_entries_period, which is 100ms",
        ),
        (
            json!({"min_timeout": 2, "max_timeout": 2}),
            "raft.max_timeout is 2s: expected more than min_timeout, which is 2s",
        ),
        (
            json!({"max_timeout": 4}),
            "raft.connection_timeout is 3.5s: expected at least max_timeout, which is 4s",
        ),
        (
            json!({"leader_fallback_timeout": 0.1}),
            "raft.leader_fallback_timeout is 100ms: expected more than append_entries_period, which is 100ms",
        ),
        (
            json!({"max_timeout": -1}),
            "raft.max_timeout is -1: expected seconds, not below 0",
        ),
        (
            json!({"connection_retry_time": "soon"}),
            "raft.connection_retry_time is \"soon\": expected a number",
        ),
        // Nothing overflows.
        (
            json!({"append_entries_period": 1e19}),
            "raft.min_timeout is 500ms: expected more than three times append_entries_period, \
             which is 10000000000000000000s",
        ),
    ] {
        let mut section = json!({"self_addr": "a:1"});
        let object = section.as_object_mut().unwrap();
        object.extend(given.as_object().cloned().unwrap());
        assert_eq!(read(section), Err(expected.to_owned()), "{given}");
    }
}

#[test]
fn kubernetes_settings() {
    let read = |root: Value, section: Value| {
        let mut tree = json!({
            "scope": "demo", "name": "pg1", "restapi": {"listen": "127.0.0.1:8008"}, "kubernetes": section,
            "postgresql": {"listen": "127.0.0.1", "data_dir": "/data", "authentication": {}},
        });
        let more = root.as_object().cloned().unwrap_or_default();
        tree.as_object_mut().unwrap().extend(more);
        let effective = Effective::build(&tree, &Map::new(), TimingLimits::PATRONI);
        effective.map(|effective| match effective.local.dcs {
            DcsSection::Kubernetes(kubernetes) => kubernetes,
            other => panic!("{other:?}"),
        })
    };
    let labels = json!({"application": "patroni"});
    let defaults = read(json!({}), json!({"labels": labels})).unwrap();
    assert_eq!(defaults.namespace, "default");
    assert_eq!(defaults.scope_label, "cluster-name");
    assert_eq!(defaults.context.as_deref(), Some("kind-kind"));
    assert_eq!(defaults.ports.len(), 1);
    assert_eq!(
        (defaults.ports[0].port, &defaults.ports[0].name),
        (5432, &None)
    );
    assert!(!defaults.use_endpoints && defaults.retriable_http_codes.is_empty());

    let section = json!({
        "labels": labels, "namespace": "a", "use_endpoints": true, "context": null,
        "ports": [{"name": "postgresql", "port": "5433"}],
    });
    let full = read(json!({"namespace": "b"}), section).unwrap();
    assert_eq!(full.namespace, "b", "that of the top wins");
    assert_eq!((full.ports[0].port, full.use_endpoints), (5433, true));
    assert_eq!(full.context, None);

    for (codes, expected) in [
        (json!(429), vec![429]),
        (json!([401, "403"]), vec![401, 403]),
        (json!("401, 403"), vec![401, 403]),
    ] {
        let section = json!({"labels": labels, "retriable_http_codes": codes});
        let section = read(json!({}), section).unwrap();
        assert_eq!(section.retriable_http_codes, expected, "{codes}");
    }
    for (section, key) in [
        (json!({}), "kubernetes.labels"),
        (
            json!({"labels": labels, "ports": "5432"}),
            "kubernetes.ports",
        ),
        (
            json!({"labels": labels, "retriable_http_codes": "all"}),
            "kubernetes.retriable_http_codes",
        ),
    ] {
        let error = read(json!({}), section).unwrap_err().to_string();
        assert!(error.contains(key), "{error}");
    }
}
