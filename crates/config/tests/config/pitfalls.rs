//! Settings without effect cause a warning, and effective settings do not.

use primacy_config::{Effective, TimingLimits, scalar};
use serde_json::{Value, json};

/// The warnings of a small configuration with these changes, each cut before its reason.
fn reported(local: Value, dynamic: Value) -> Vec<String> {
    let mut tree = json!({
        "scope": "demo",
        "name": "pg1",
        "restapi": {"listen": "127.0.0.1:8008"},
        "etcd3": {"host": "h"},
        "postgresql": {
            "listen": "127.0.0.1:5432",
            "data_dir": "/data",
            "authentication": {"superuser": {"username": "postgres"}},
        },
    });
    let (Value::Object(base), Value::Object(changes)) = (&mut tree, local) else {
        panic!("not a mapping")
    };
    scalar::patch(base, &changes);
    let effective =
        Effective::build(&tree, dynamic.as_object().unwrap(), TimingLimits::PATRONI).unwrap();
    effective.warnings.iter().map(ToString::to_string).collect()
}

#[test]
fn a_fence_leaves_time_to_renew_the_lock() {
    let rule = "Violated the rule \"fencing.safety_margin <= ttl - loop_wait - retry_timeout\"";
    for (margin, dynamic, expected) in [
        (json!(5), json!({}), None),
        (json!(10), json!({}), None),
        (json!(10.5), json!({}), Some("from 10.5 to 10")),
        (
            json!(5),
            json!({"ttl": 20, "loop_wait": 10, "retry_timeout": 5}),
            None,
        ),
        (
            json!(6),
            json!({"ttl": 20, "loop_wait": 10, "retry_timeout": 5}),
            Some("from 6 to 5"),
        ),
    ] {
        let reported = reported(json!({"fencing": {"safety_margin": margin}}), dynamic);
        match expected {
            None => assert_eq!(reported, Vec::<String>::new()),
            Some(adjusted) => {
                assert_eq!(reported.len(), 1, "{reported:?}");
                assert!(reported[0].starts_with(rule), "{reported:?}");
                assert!(reported[0].contains(adjusted), "{reported:?}");
            }
        }
    }
}

#[test]
fn invisible_characters_are_named_without_the_value() {
    let local =
        json!({"postgresql": {"pgpass\u{a0}": "/x", "callbacks": {"on_start": "/hook\u{200b}"}}});
    let warnings = reported(local, json!({"ttl\u{a0}": 30}));
    for expected in [
        "the key postgresql.pgpass begins or ends with the invisible character U+00A0 (no-break space)",
        "postgresql.callbacks.on_start begins or ends with the invisible character U+200B (zero-width space)",
        "the key ttl begins or ends with the invisible character U+00A0 (no-break space)",
    ] {
        assert!(
            warnings.iter().any(|warning| warning.starts_with(expected)),
            "{expected}: {warnings:?}"
        );
    }
    assert!(!warnings.iter().any(|warning| warning.contains("/hook")));
}

#[test]
fn an_error_names_the_invisible_character_that_caused_it() {
    let tree = json!({"scope\u{a0}": "demo", "name": "pg1"});
    let error =
        Effective::build(&tree, &serde_json::Map::new(), TimingLimits::PATRONI).unwrap_err();
    let error = error.to_string();
    assert!(error.contains("scope is not defined"), "{error}");
    assert!(error.contains("U+00A0 (no-break space)"), "{error}");
}

#[test]
fn settings_of_a_member_that_do_nothing() {
    for (local, expected) in [
        (
            json!({"thread_pool_size": 5}),
            "thread_pool_size has no effect: ",
        ),
        (
            json!({"thread_stack_size": 65_536}),
            "thread_stack_size has no effect: ",
        ),
        (
            json!({"restapi": {"thread_pool_size": 5}}),
            "restapi.thread_pool_size has no effect: ",
        ),
        (
            json!({"ttl": 20}),
            "ttl has no effect: it is a setting of the whole cluster",
        ),
        (
            json!({"synchronous_mode": true}),
            "synchronous_mode has no effect: ",
        ),
        (
            json!({"standby_cluster": {"host": "h"}}),
            "standby_cluster has no effect: ",
        ),
        (
            json!({"pg_hba": ["local all all trust"]}),
            "pg_hba has no effect: it belongs under postgresql",
        ),
        (
            json!({"etcd3": null, "raft": {"connection_retry_time": 5, "min_timeout": 0.4}}),
            "raft.connection_retry_time has no effect: a lost connection is opened again",
        ),
        (
            json!({"etcd3": null, "raft": {"leader_fallback_timeout": 30}}),
            "raft.leader_fallback_timeout has no effect: a leader of the embedded store",
        ),
        (
            json!({"postgresql": {"authentication": {"superuser": {"sslrootcert": "system", "sslmode": "require"}}}}),
            "postgresql.authentication.superuser.sslmode is require, which libpq 16 and later refuse",
        ),
        (
            json!({"zookeeper": {"hosts": "h"}}),
            "zookeeper has no effect: two stores are configured, and etcd3 is used",
        ),
        (
            json!({"restapi": {"verify_client": "require", "certfile": "c"}}),
            "Bad value in the \"restapi.verify_client\": require",
        ),
        (
            json!({"restapi": {"server_tokens": "Off"}}),
            "restapi.server_tokens is set to \"Off\". ",
        ),
        (
            json!({"restapi": {"verify_client": "Required", "server_tokens": "ProductOnly"}}),
            "restapi.verify_client has no effect: without restapi.certfile",
        ),
        (
            json!({"restapi": {"ciphers": "HIGH"}}),
            "restapi.ciphers has no effect: ",
        ),
        (
            json!({"postgresql": {"use_slots": false}}),
            "postgresql.use_slots has no effect: it is a setting of the whole",
        ),
        (
            json!({"postgresql": {"failsafe_mode": true}}),
            "postgresql.failsafe_mode has no effect: ",
        ),
        (
            json!({"postgresql": {"parameters": {"Max_Connections": 300}}}),
            "postgresql.parameters.Max_Connections has no effect: it must be the same on all members",
        ),
        (
            json!({"postgresql": {"parameters": {"port": 5433}}}),
            "postgresql.parameters.port has no effect: it is taken from postgresql.listen",
        ),
        (
            json!({"postgresql": {"parameters": {"cluster_name": "x"}}}),
            "postgresql.parameters.cluster_name has no effect: it is taken from scope",
        ),
        (
            json!({"postgresql": {"parameters": {"restore_command": "x"}, "recovery_conf": {"recovery_end_command": "y"}}}),
            "postgresql.recovery_conf has no effect: the recovery settings in postgresql.parameters, such as restore_command,",
        ),
        (
            json!({"postgresql": {"authentication": {"superuser": {"user": "x"}}}}),
            "postgresql.authentication.superuser.user has no effect: there is no such setting",
        ),
        (
            json!({"bootstrap": {"ttl": 20, "dcs": {}}}),
            "bootstrap.ttl has no effect: it belongs under bootstrap.dcs",
        ),
        (
            json!({"bootstrap": {"users": {"admin": {}}}}),
            "bootstrap.users has no effect: ",
        ),
        (
            json!({"bootstrap": {"method": "wal_g"}}),
            "bootstrap.method has no effect: bootstrap.wal_g.command is not",
        ),
        (
            json!({"bootstrap": {"pg_hba": ["a"]}, "postgresql": {"pg_hba": ["b"]}}),
            "bootstrap.pg_hba has no effect: postgresql.pg_hba replaces the whole file",
        ),
        (
            json!({"postgresql": {"use_pg_rewind": "false"}}),
            "postgresql.use_pg_rewind is the string 'false', which counts as true",
        ),
        (
            json!({"tags": {"nofailover": "no"}}),
            "tags.nofailover is the string 'no', which counts as true",
        ),
    ] {
        let warnings = reported(local.clone(), json!({}));
        assert_eq!(warnings.len(), 1, "{local}: {warnings:?}");
        assert!(warnings[0].starts_with(expected), "{local}: {warnings:?}");
    }
}

#[test]
fn a_mistyped_key_of_a_member_gets_a_suggestion() {
    for (local, key, meant) in [
        (
            json!({"tags": {"no_failover": true}}),
            "tags.no_failover",
            "tags.nofailover",
        ),
        (
            json!({"watchdgo": {"mode": "required"}}),
            "watchdgo",
            "watchdog",
        ),
        (
            json!({"restapi": {"authentification": {}}}),
            "restapi.authentification",
            "restapi.authentication",
        ),
        (
            json!({"postgresql": {"callbacks": {"on_role_changed": "/bin/true"}}}),
            "postgresql.callbacks.on_role_changed",
            "postgresql.callbacks.on_role_change",
        ),
    ] {
        let expected =
            format!("{key} has no effect: there is no such setting. Did you mean {meant}?");
        assert_eq!(reported(local, json!({})), [expected]);
    }
    let own_keys = json!({
        "defaults": {"scop": 1},
        "tags": {"zone": "a"},
        "postgresql": {
            "create_replica_methods": ["basebackup2"],
            "basebackup2": {"command": "/bin/true"},
            "parameters": {"min_wal_size": "1GB", "max_wal_size": "2GB"},
        },
    });
    assert_eq!(reported(own_keys, json!({})), [""; 0]);
}

#[test]
fn settings_of_the_cluster_that_do_nothing() {
    for (dynamic, expected) in [
        (
            json!({"tags": {"nofailover": true}}),
            "tags in the dynamic configuration has no effect: it is read from",
        ),
        (
            json!({"etcd3": {}}),
            "etcd3 in the dynamic configuration has no effect: ",
        ),
        (
            json!({"parameters": {"work_mem": "1MB"}}),
            "parameters in the dynamic configuration has no effect: it belongs under postgresql",
        ),
        (
            json!({"postgresql": {"listen": "*:1"}}),
            "postgresql.listen in the dynamic configuration has no effect: it is read from each",
        ),
        (
            json!({"postgresql": {"synchronous_mode": true}}),
            "postgresql.synchronous_mode in the dynamic configuration has no effect: it belongs at the top level",
        ),
        (
            json!({"primary_start_timeout": 5, "master_start_timeout": 6}),
            "master_start_timeout in the dynamic configuration has no effect: primary_start_timeout takes precedence",
        ),
        (
            json!({"slots": {"a": null}, "permanent_slots": {"b": null}}),
            "slots in the dynamic configuration has no effect: permanent_slots takes precedence",
        ),
        (
            json!({"standby_cluster": {"primary_slot_name": "x"}}),
            "standby_cluster has no effect: it needs a host",
        ),
        (
            json!({"standby_cluster": {"host": "h", "port": 5433}}),
            "standby_cluster has neither primary_slot_name nor restore_command: the remote primary may remove WAL that is still needed here",
        ),
        (
            json!({"standby_cluster": {"host": "a,b"}}),
            "standby_cluster has neither primary_slot_name nor restore_command: the remote primary may remove WAL that is \
             still needed here, and whichever of its hosts",
        ),
        (
            json!({
                "standby_cluster": {"restore_command": "r"},
                "postgresql": {"create_replica_methods": ["archive"], "archive": {"command": "a"}},
            }),
            "postgresql.create_replica_methods has no effect: a standby cluster uses",
        ),
        (
            json!({"slots": {"a": {"type": "physical", "cluster_type": "standby"}, "b": {"cluster_type": "primary"}}}),
            "slots.a.cluster_type has no effect: ",
        ),
        (
            json!({"standby_cluster": {"host": "h", "primary_slot_name": "s", "slot": "x"}}),
            "standby_cluster.slot has no effect: there is no such setting",
        ),
        (
            json!({"postgresql": {"remove_data_directory_on_diverged_timelines": "off"}}),
            "postgresql.remove_data_directory_on_diverged_timelines is the string 'off', which counts as true",
        ),
    ] {
        let warnings = reported(json!({}), dynamic.clone());
        assert_eq!(warnings.len(), 1, "{dynamic}: {warnings:?}");
        assert!(warnings[0].starts_with(expected), "{dynamic}: {warnings:?}");
    }
}

#[test]
fn effective_settings_cause_no_warning() {
    let local = json!({
        "bootstrap": {
            "method": "wal_g", "wal_g": {"command": "x"}, "pg_hba": ["a"],
            "dcs": {"ttl": 30, "synchronous_mode": true},
        },
        "postgresql": {
            "parameters": {"work_mem": "8MB"}, "use_pg_rewind": true, "use_unix_socket": "yes",
            "recovery_conf": {"restore_command": "x"},
            "authentication": {"replication": {"username": "r", "password": "p", "sslmode": "require"}},
        },
        "tags": {"nofailover": false, "mine": "false"},
        "x-anchors": {"ttl": 5},
    });
    let dynamic = json!({
        "ttl": 30, "permanent_slots": {}, "master_stop_timeout": 5,
        "standby_cluster": {"host": "h", "port": 5432, "create_replica_methods": ["basebackup"], "primary_slot_name": "s"},
        "slots": {"b": {"type": "physical", "cluster_type": "standby"}},
        "postgresql": {"create_replica_methods": ["x"], "use_slots": true, "parameters": {"max_connections": 200}, "pg_hba": ["a"]},
    });
    assert_eq!(reported(local, dynamic), Vec::<String>::new());
}

#[test]
fn the_weakest_tls_option_of_etcd_applies_and_is_reported() {
    let mut section =
        json!({"verify": true, "verify_hostname": true, "hostname_checks_common_name": false});
    assert_eq!(reported(json!({"etcd3": section}), json!({})), [""; 0]);
    for (key, value) in [
        ("hostname_checks_common_name", true),
        ("verify_hostname", false),
        ("verify", false),
    ] {
        section[key] = value.into();
        let warnings = reported(json!({"etcd3": section}), json!({}));
        let expected = format!("etcd3.{key} is {value}, so the agent accepts");
        assert!(
            warnings.len() == 1 && warnings[0].starts_with(&expected),
            "{warnings:?}"
        );
    }
}

#[test]
fn unknown_keys_are_reported_where_only_settings_belong() {
    let local = json!({
        "etcd3": {"newer_option": true, "x-own": 1},
        "restapi": {"auth": "a:b", "newer_option": 1},
        "template": {"newer_option": 1},
    });
    let mut warnings = reported(local, json!({}));
    warnings.sort();
    let expected = [
        "etcd3.newer_option has no effect: there is no such setting",
        "restapi.newer_option has no effect: there is no such setting",
    ];
    assert_eq!(warnings, expected);
}

#[test]
fn a_namespace_in_the_section_of_a_store_must_be_confirmed() {
    for (top, own, expected) in [
        (None, "/db/", None),
        (None, "", None),
        (None, "/service/", Some("service")),
        (Some("db"), "db", Some("db")),
        (Some("service"), "db", Some("service")),
    ] {
        let tree = json!({"namespace": top, "etcd3": {"host": "h", "namespace": own}});
        match primacy_config::ClientConfig::from_local(&tree) {
            Ok(config) => assert_eq!(Some(config.namespace.as_str()), expected, "{tree}"),
            Err(error) => assert!(
                expected.is_none() && error.to_string().contains("etcd3.namespace"),
                "{tree}: {error}"
            ),
        }
    }
}

#[test]
fn the_namespace_of_a_store_is_not_called_unknown() {
    let local = json!({"namespace": "/db/", "etcd3": {"host": "h", "namespace": "/db/"}});
    assert_eq!(reported(local, json!({})), [""; 0]);
}

#[test]
fn too_many_connections_fall_back_to_the_default() {
    let with = |number| {
        reported(
            json!({}),
            json!({"postgresql": {"parameters": {"max_connections": number}}}),
        )
    };
    assert_eq!(with(262_143), [""; 0]);
    let expected =
        "postgresql parameter max_connections=262144 failed validation, defaulting to 100";
    assert_eq!(with(262_144), [expected]);
}
