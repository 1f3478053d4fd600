use serde_json::Value;

use super::files::{self, Binaries};
use super::{Place, Report, address};
use crate::Map;
use crate::local::{ConsulSection, STORES};
use crate::scalar::python_str;
use crate::section::Section;
use crate::settings::{Kind, Layer, Setting, of_section};
use crate::timing::{self, TimingLimits};
use crate::tree::object;

/// Checks the whole local configuration. The order of the checks determines the order of the messages.
pub(super) fn root(report: &mut Report, map: &Map) {
    let root = Place {
        path: String::new(),
        map,
    };
    report.settings(&root, &of_section("", Layer::Member));
    section(report, &root, "log", false);
    section(report, &root, "ctl", false);
    section(report, &root, "restapi", true);
    bootstrap(report, &root);
    stores(report, &root);
    section(report, &root, "citus", false);
    postgresql(report, &root);
    section(report, &root, "watchdog", false);
    section(report, &root, "tags", false);
}

/// Checks a section whose settings are all in the table.
fn section(report: &mut Report, root: &Place<'_>, name: &str, required: bool) {
    if let Some(section) = report.enter(root, name, required) {
        report.settings(&section, &of_section(name, Layer::Member));
    }
}

fn bootstrap(report: &mut Report, root: &Place<'_>) {
    let Some(bootstrap) = report.enter(root, "bootstrap", false) else {
        return;
    };
    if let Some(dcs) = report.enter(&bootstrap, "dcs", true) {
        let limits = match STORES
            .into_iter()
            .find(|store| root.map.contains_key(*store))
        {
            Some("raft") => TimingLimits::EMBEDDED,
            _ => TimingLimits::PATRONI,
        };
        dynamic(report, &dcs, limits);
    }
    report.settings(&bootstrap, &of_section("bootstrap", Layer::Member));
}

/// Checks the cluster-wide settings: the timings, and then the others by their names, as Patroni does.
fn dynamic(report: &mut Report, dcs: &Place<'_>, limits: TimingLimits) {
    let minimums = [limits.ttl, limits.loop_wait, limits.retry_timeout];
    for (key, min) in timing::KEYS.into_iter().zip(minimums) {
        if let Some(value) = dcs.map.get(key) {
            report.value(&dcs.key(key), value, &Kind::Seconds(min));
        }
    }
    let mut others = of_section("", Layer::Cluster);
    others.retain(|(key, _)| !timing::KEYS.contains(key));
    others.sort_by_key(|(key, _)| *key);
    let before = |section: &str| others.partition_point(|(key, _)| *key < section);
    let (postgresql, standby_cluster) = (before("postgresql"), before("standby_cluster"));
    report.settings(dcs, &others[..postgresql]);
    dynamic_postgresql(report, dcs);
    report.settings(dcs, &others[postgresql..standby_cluster]);
    if let Some(section) = report.enter(dcs, "standby_cluster", false) {
        report.settings(&section, &of_section("standby_cluster", Layer::Cluster));
    }
    report.settings(dcs, &others[standby_cluster..]);
}

/// The ranges that Patroni's validation accepts. A running agent is stricter.
const PARAMETERS: [(&str, i64, i64); 6] = [
    ("max_connections", 1, 262_143),
    ("max_locks_per_transaction", 10, 2_147_483_647),
    ("max_prepared_transactions", 0, 262_143),
    ("max_replication_slots", 0, 262_143),
    ("max_wal_senders", 0, 262_143),
    ("max_worker_processes", 0, 262_143),
];

fn dynamic_postgresql(report: &mut Report, dcs: &Place<'_>) {
    let Some(postgresql) = report.enter(dcs, "postgresql", false) else {
        return;
    };
    if let Some(parameters) = report.enter(&postgresql, "parameters", false) {
        for (name, min, max) in PARAMETERS {
            if let Some(value) = parameters.map.get(name) {
                report.value(&parameters.key(name), value, &Kind::NumberIn(min, max));
            }
        }
    }
    let mut settings = of_section("postgresql", Layer::Both);
    settings.sort_by_key(|(key, _)| *key != "use_pg_rewind");
    settings.extend(of_section("postgresql", Layer::Cluster));
    report.settings(&postgresql, &settings);
}

fn stores(report: &mut Report, root: &Place<'_>) {
    if !STORES.iter().any(|store| root.map.contains_key(*store)) {
        for store in STORES {
            report.missing(store);
        }
    }
    consul_host(report, object(root.map, "consul"));
    for store in STORES {
        section(report, root, store, false);
    }
}

/// Checks that Consul accepts connections at the address that an agent would use. With `url`, an agent ignores `host`.
fn consul_host(report: &mut Report, consul: &Map) {
    let Some(Value::String(host)) = consul.get("host").filter(|_| !consul.contains_key("url"))
    else {
        return;
    };
    // An invalid port has its own message.
    let mut section = Map::from_iter([("host".to_owned(), host.as_str().into())]);
    let port = consul
        .get("port")
        .filter(|it| matches!(it.as_i64(), Some(1..=65_535)));
    section.extend(port.map(|it| ("port".to_owned(), it.clone())));
    let result = match ConsulSection::parse(Section::new("consul", &section)) {
        Ok(consul) => address::reachable(&consul.address.to_string(), report.options),
        Err(_) => Err(address::MALFORMED.into()),
    };
    if let Err(detail) = result {
        report.line(
            "consul.host",
            host,
            &format!("didn't pass validation: {detail}"),
        );
    }
}

fn postgresql(report: &mut Report, root: &Place<'_>) {
    let Some(postgresql) = report.enter(root, "postgresql", true) else {
        return;
    };
    let is_direct = |(key, _): &(&str, &Setting)| !key.contains('.');
    let mut own = of_section("postgresql", Layer::Member);
    own.retain(is_direct);
    report.settings(&postgresql, &own);
    if let Some(authentication) = report.enter(&postgresql, "authentication", true) {
        for (name, required) in [
            ("replication", true),
            ("superuser", true),
            ("rewind", false),
            ("router", false),
        ] {
            if let Some(role) = report.enter(&authentication, name, required) {
                report.settings(&role, &of_section(&role.path, Layer::Member));
            }
        }
    }
    let binaries = Binaries::of(postgresql.map);
    let path = postgresql.key("data_dir");
    match postgresql.map.get("data_dir") {
        None => report.missing(&path),
        Some(Value::String(dir)) => {
            if let Err(detail) = files::data_dir(dir, &binaries) {
                report.line(&path, dir, &format!("didn't pass validation: {detail}"));
            }
        }
        Some(other) => report.line(&path, &python_str(other), "is not a string"),
    }
    if let Some(names) = report.enter(&postgresql, "bin_name", false) {
        for binary in files::renameable() {
            let path = names.key(binary);
            match names.map.get(binary) {
                None => {}
                Some(Value::String(name)) => {
                    if let Err(detail) = binaries.find(name) {
                        report.line(&path, name, &format!("didn't pass validation: {detail}"));
                    }
                }
                Some(other) => report.line(&path, &python_str(other), "is not a string"),
            }
        }
    }
    let path = postgresql.key("bin_dir");
    match postgresql.map.get("bin_dir") {
        // Patroni accepts a null `bin_dir` without looking for the executables.
        Some(Value::Null) => {}
        Some(Value::String(_)) | None => {
            for fault in binaries.faults() {
                report.line(&path, "", &fault);
            }
        }
        Some(other) => report.line(&path, &python_str(other), "is not a string"),
    }
    if let Some(parameters) = report.enter(&postgresql, "parameters", false)
        && let Some(value) = parameters.map.get("unix_socket_directories")
    {
        report.value(
            &parameters.key("unix_socket_directories"),
            value,
            &Kind::Text,
        );
    }
    report.settings(&postgresql, &of_section("postgresql", Layer::Both));
}
