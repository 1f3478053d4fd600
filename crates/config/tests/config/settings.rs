//! The page of all settings, and `primacy explain`.

use std::path::Path;

use primacy_config::settings::{explain, reference};

#[test]
fn settings_page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/settings.md");
    if std::env::var_os("PRIMACY_WRITE_DOCS").is_some() {
        std::fs::write(&path, reference()).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == reference(),
        "docs/reference/settings.md is out of date: run `make docs`"
    );
}

#[test]
fn settings_are_found_by_key_variable_and_ending() {
    for (name, expected) in [
        ("ttl", "ttl\n\nLifetime of the leader key"),
        ("bootstrap.dcs.ttl", "ttl\n\nLifetime of the leader key"),
        ("restapi.listen", "restapi.listen\n\n"),
        ("PATRONI_RESTAPI_LISTEN", "restapi.listen\n\n"),
        (
            "max_connections",
            "postgresql.parameters.max_connections\n\n",
        ),
        (
            "postgresql.parameters.work_mem",
            "postgresql.parameters\n\n",
        ),
        ("postgresql.wal_g.command", "postgresql.wal_g.command\n\n"),
        (
            "master_start_timeout",
            "`master_start_timeout` is an old name of `primary_start_timeout`.\n\nprimary_start_timeout\n\n",
        ),
        (
            "listen",
            "Several settings are called `listen`:\n\n  postgresql.listen  ",
        ),
        ("etcd3", "Settings of `etcd3`:\n\n  etcd3.host  "),
    ] {
        let explanation = explain(name).unwrap_or_default();
        assert!(explanation.starts_with(expected), "{name}: {explanation}");
    }
    for unknown in ["", "tttl", "restapi.ttl", "postgresql.listen.x"] {
        assert_eq!(explain(unknown), None, "{unknown}");
    }
}

#[test]
fn an_explanation_has_the_whole_row() {
    assert_eq!(
        explain("journal.size").unwrap(),
        "journal.size\n\nMaximum size of the decision journal.\n\n\
         Type          size, at least `64kB`\n\
         Default       `8MB`\n\
         Takes effect  agent restart\n\
         Set it in     the local configuration file\n\
         Origin        Primacy; Patroni ignores it\n"
    );
}
