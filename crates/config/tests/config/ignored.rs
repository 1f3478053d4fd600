//! A setting of the cluster that has no effect is a warning and a problem. The configurations of other tools cause no problem.

use indexmap::IndexMap;
use primacy_config::parameters::Installed;
use primacy_config::problems::{of_edit, of_ignored};
use primacy_config::{Map, TimingLimits, yaml};

fn parsed(text: &str) -> Map {
    let value = yaml::parse("test", text).unwrap();
    value.as_object().unwrap().clone()
}

fn warnings(old: &str, new: &str) -> Vec<String> {
    let found = of_edit("demo", &parsed(old), &parsed(new), TimingLimits::PATRONI);
    found.unwrap().into_iter().map(|it| it.0).collect()
}

/// Returns the problems with a server of this version, whose build has the parameter `vendor_cache`.
fn problems(text: &str, version: Option<u32>) -> Vec<String> {
    let written = [
        ("vendor_cache", "1"),
        ("cluster_name", "demo"),
        ("port", "5432"),
    ];
    let parameters: IndexMap<_, _> = written.map(|(a, b)| (a.to_owned(), b.to_owned())).into();
    let pg_hba = ["local all all trust".to_owned()];
    let installed = version.map(|version| Installed {
        version,
        parameters: &parameters,
        pg_hba: &pg_hba,
    });
    let found = of_ignored("demo", &parsed(text), installed);
    found.into_iter().map(|it| it.text).collect()
}

fn parameters(text: &str) -> String {
    format!("postgresql: {{parameters: {{{text}}}}}")
}

#[test]
fn a_mistake_is_one_warning_and_one_problem() {
    let settings = [
        (
            "synchronous_mode: quorom",
            "is 'quorom': expected true, false, or quorum; on is used",
        ),
        (
            "synchronous_mode_strict: ture",
            "is 'ture': expected a boolean; on is used",
        ),
        (
            "failsafe_mode: ture",
            "is 'ture': expected a boolean; off is used",
        ),
        (
            "maximum_lag_on_failover: 1,048,576",
            "expected an integer without a unit; 1048576 is used",
        ),
        (
            "maximum_lag_on_failover: 16MB",
            "expected an integer without a unit",
        ),
        (
            "maximum_lag_on_failover: -1",
            "is -1: expected at least 0; 0 is used",
        ),
        (
            "master_start_timeout: 5min",
            "master_start_timeout in the dynamic configuration is '5min'",
        ),
        (
            "primary_silence_timeout: 1,5",
            "expected a number of seconds",
        ),
        (
            "synchronus_mode: true",
            "synchronus_mode has no effect: there is no such setting. Did you mean synchronous_mode?",
        ),
        ("Synchronous-Mode: true", "Did you mean synchronous_mode?"),
        (
            "use_pg_rewnd: true",
            "Did you mean postgresql.use_pg_rewind?",
        ),
        (
            "max_connections: 300",
            "Did you mean postgresql.parameters.max_connections?",
        ),
        ("owner: me", "owner has no effect: there is no such setting"),
        (
            "postgresql.use_slots: false",
            "A dot in a key does not nest it",
        ),
        ("use_pg_rewind: false", "it belongs under postgresql"),
        ("parameters: {work_mem: 4MB}", "it belongs under postgresql"),
        (
            "bootstrap: {dcs: {ttl: 40}}",
            "below bootstrap.dcs belong at the top level",
        ),
        (
            "watchdog: {mode: required}",
            "it is read from each member's own configuration",
        ),
        (
            "postgresql: {use_pg_rewind: flase}",
            "'flase', which counts as true",
        ),
        (
            "postgresql: {use_slots: ture}",
            "is 'ture': expected a boolean; off is used",
        ),
        (
            "postgresql: {paramters: {work_mem: 4MB}}",
            "Did you mean postgresql.parameters?",
        ),
        (
            "postgresql: {work_mem: 4MB}",
            "Did you mean postgresql.parameters.work_mem?",
        ),
        (
            "postgresql: {synchronous_mode: true}",
            "it belongs at the top level",
        ),
        (
            "postgresql: {callbacks: {on_strat: x}}",
            "Did you mean postgresql.callbacks.on_start?",
        ),
        (
            "postgresql: {parameters: [work_mem=4MB]}",
            "is a list: expected a mapping",
        ),
        (
            "postgresql: {pg_ctl_timeout: 1min}",
            "expected a number of seconds",
        ),
        (
            "postgresql: {pg_hba: local all all trust}",
            "the agents apply no change below postgresql",
        ),
        (
            "postgresql: {pg_ident: [a b c, {a: b}]}",
            "line 2 of postgresql.pg_ident has no effect",
        ),
        (
            "postgresql: {recovery_conf: {restore_comand: x}}",
            "it is not a recovery setting. Did you mean",
        ),
        (
            "postgresql: {parameters_replica: {max_connections: 200}}",
            "the same in all roles",
        ),
        (
            "postgresql: {parameters_primary: {work_mem: 4XB}}",
            "invalid value=4XB",
        ),
        (
            "standby_cluster: {restore_command: x, prot: 1}",
            "Did you mean standby_cluster.port?",
        ),
        (
            "acknowledged_problems: [config.no-efect]",
            "it is not the id of a warning",
        ),
        ("slots: [a]", "slots in the dynamic configuration is a list"),
        (
            "slots: {a: {databse: d, plugin: p}}",
            "slots.a.databse has no effect: there is no such setting. Did you mean database?",
        ),
        (
            "slots: {a: {cluster_type: replica}}",
            "expected primary or standby",
        ),
        ("ignore_slots: [{nmae: a}]", "Did you mean name?"),
    ];
    let of_server = [
        (
            "work_mem: 16mb",
            "parameter=work_mem from the config due to the invalid value=16mb",
        ),
        ("random_page_cost: '1,1'", "invalid value=1,1"),
        (
            "wrok_mem: 4MB",
            "no such parameter. Did you mean postgresql.parameters.work_mem?",
        ),
        ("synchronous_mode: true", "Did you mean synchronous_mode?"),
        (
            "max_connections: '300,'",
            "300, is not permitted, and 100 is used",
        ),
        ("wal_level: minimal", "minimal is not permitted"),
        ("recovery_min_apply_delay: soon", "invalid value=soon"),
    ];
    let settings = settings.map(|(text, expected)| (text.to_owned(), expected));
    let of_server = of_server.map(|(text, expected)| (parameters(text), expected));
    for (text, expected) in settings.into_iter().chain(of_server) {
        let warnings = warnings("{}", &text);
        assert!(
            matches!(&warnings[..], [one] if one.contains(expected)),
            "{text}: {warnings:?}"
        );
        assert_eq!(problems(&text, None), warnings, "{text}");
        assert_eq!(problems(&text, Some(150_018)), warnings, "{text}");
    }
}

#[test]
fn only_a_server_shows_whether_these_have_an_effect() {
    for (text, version, expected) in [
        (parameters("vendor_cache: 1"), 150_018, None),
        (
            parameters("nonsense: 1"),
            150_018,
            Some("has no such parameter"),
        ),
        (parameters("stats_temp_directory: /run"), 140_010, None),
        (
            parameters("stats_temp_directory: /run"),
            150_018,
            Some("PostgreSQL 15 does not have it"),
        ),
        (
            parameters("wal_compression: lz4"),
            140_010,
            Some("invalid value=lz4"),
        ),
        (parameters("log_connections: receipt"), 180_001, None),
        (parameters("cluster_name: demo, port: 5432"), 150_018, None),
        (parameters("port: 5433"), 150_018, Some("postgresql.listen")),
        ("pg_hba: [local all all trust]".into(), 150_018, None),
        (
            "pg_hba: [host all all all md5]".into(),
            150_018,
            Some("it belongs under postgresql"),
        ),
    ] {
        assert_eq!(problems(&text, None), [""; 0], "{text}");
        let found = problems(&text, Some(version));
        assert_eq!(found.len(), expected.iter().count(), "{text}: {found:?}");
        assert!(
            expected.is_none_or(|it| found[0].contains(it)),
            "{text}: {found:?}"
        );
    }
}

#[test]
fn an_adjusted_value_is_only_a_warning() {
    for text in [
        "ttl: 20".to_owned(),
        parameters("work_mem: 1"),
        "standby_cluster: {host: h}".to_owned(),
    ] {
        assert_eq!(warnings("{}", &text).len(), 1, "{text}");
        assert_eq!(problems(&text, Some(150_018)), [""; 0], "{text}");
    }
}

#[test]
fn what_tools_store_causes_no_warning() {
    for text in [
        // Spilo, and Zalando's operator.
        "{maximum_lag_on_failover: 3.3554432e+7, failsafe_mode: false, synchronous_node_count: 1,
          slots: {cdc: {type: logical, database: d, plugin: pgoutput}},
          standby_cluster: {create_replica_methods: [bootstrap_standby_with_wale, basebackup_fast_xlog], restore_command: x},
          postgresql: {use_pg_rewind: true, use_slots: true, parameters: {archive_timeout: 1800s, wal_level: hot_standby,
            wal_keep_segments: 8, max_connections: '100', log_connections: 'on', bg_mon.history_buckets: 120}}}",
        // Crunchy's operator.
        "{ttl: 30, loop_wait: 10, postgresql: {use_slots: false, use_pg_rewind: true, bin_name: {pg_rewind: /tmp/tde.sh},
          pg_hba: [hostssl replication _repl all cert], parameters: {jit: 'off', restore_command: x, wal_level: logical,
            unix_socket_directories: /tmp/postgres, pgaudit.log: none, ssl_ca_file: /ca.crt}}}",
        // Autobase and other playbooks.
        "{master_start_timeout: 300, primary_start_timeout: 300, synchronous_mode: false, synchronous_mode_strict: false,
          standby_cluster: {host: '', port: ''}, postgresql: {parameters: {wal_keep_size: 2GB, huge_pages: try, DateStyle: 'iso, mdy',
            pg_stat_statements.max: '10000', auto_explain.log_min_duration: 10s, work_mem: null}}}",
        // Primacy's commands.
        "{pause: true, primary_start_timeout: 0, site_switchover: {id: a, primary: pg1, slot: null}}",
        "{x-owner: me, maximum_lag_on_syncnode: -1, primary_stop_timeout: -1, synchronous_node_count: null,
          postgresql: {create_replica_methods: [barman], barman: {server: s}, wal_g: {command: x}, recovery_conf: {standby_mode: 'on'}}}",
    ] {
        assert_eq!(warnings("{}", text), [""; 0], "{text}");
        for version in [None, Some(120_020), Some(150_018), Some(180_001)] {
            assert_eq!(problems(text, version), [""; 0], "{text}");
        }
    }
}

#[test]
fn only_a_new_logical_slot_announces_restarts() {
    let logical = "slots: {cdc: {type: logical, database: d, plugin: pgoutput}}";
    let restarts = |old, new| warnings(old, new).concat().contains("restart in turn");
    assert!(restarts("{}", logical));
    assert!(!restarts(logical, logical));
    assert!(!restarts("{}", "slots: {cdc: {type: physical}}"));
}

#[test]
fn the_warnings_that_an_edit_causes_come_first() {
    assert_eq!(
        warnings("owner: me", "{owner: me, tlt: 40}"),
        [
            "tlt has no effect: there is no such setting. Did you mean ttl?",
            "as before this change: owner has no effect: there is no such setting"
        ]
    );
}

#[test]
fn a_silence_timeout_must_be_below_the_lease() {
    for (lease, expected) in [
        ("", Some("beyond ttl=30")),
        ("ttl: 40", Some("beyond ttl=40")),
        ("ttl: 60", None),
        ("ttl: 60\nleader_ttl: 10", Some("beyond leader_ttl=10")),
    ] {
        let text = format!("primary_silence_timeout: 40\n{lease}");
        let found = warnings("{}", &text).concat();
        assert!(
            expected.map_or(found.is_empty(), |it| found.contains(it)),
            "{lease}: {found}"
        );
        assert!(problems(&text, None).is_empty());
    }
}
