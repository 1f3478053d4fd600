//! Generates an initial configuration, optionally from a running server. Values that the operator must supply are marked.

use itertools::Itertools;
use serde_json::{Value, json};

use crate::command_line::{self, ENFORCED};
use crate::local::STORES;
use crate::scalar::patch;
use crate::{Map, settings, timing, yaml};

/// The placeholder for a value that the operator must supply.
pub const FIXME: &str = "#FIXME";

/// The machine that the configuration is for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Its name, which becomes the member's.
    pub name: String,
    /// The first address of that name.
    pub address: String,
}

/// A machine whose name or address cannot be found out.
impl Default for Host {
    fn default() -> Self {
        Host {
            name: FIXME.into(),
            address: FIXME.into(),
        }
    }
}

/// The settings read from a running server.
#[derive(Clone, Debug, Default)]
pub struct RunningServer {
    /// Parameters, as `current_setting` gives them.
    pub parameters: Vec<(String, String)>,
    /// The credentials used to connect, as keys of `authentication.superuser`.
    pub superuser: Map,
    /// The port used to connect. With `None`, the server's `port` applies.
    pub port: Option<String>,
    /// Directory of its executables.
    pub bin_dir: String,
    /// Names of its replication slots, which other programs may use.
    pub replication_slots: Vec<String>,
}

/// Commands and paths that may differ between members, and so stay out of the dynamic configuration.
const LOCAL_PARAMETERS: [&str; 9] = [
    "archive_command",
    "restore_command",
    "archive_cleanup_command",
    "recovery_end_command",
    "ssl_passphrase_command",
    "hba_file",
    "ident_file",
    "hosts_file",
    "config_file",
];

/// Returns the parameters to read from the server regardless of their source.
pub fn required_parameters() -> impl Iterator<Item = &'static str> {
    let files = ["hba_file", "ident_file", "config_file", "data_directory"];
    let enforced = ENFORCED.iter().map(|enforced| enforced.name);
    files.into_iter().chain(enforced)
}

/// Returns the default value of a setting.
fn default(key: &str) -> Value {
    settings::default_of(key).cloned().unwrap_or_default()
}

/// Returns the base of every generated configuration: the defaults, overridden by the environment.
///
/// Patroni's template also has the tag `nosync`, which its own `--validate-config` refuses together with `sync_priority`.
fn template(environment: &Map, host: &Host) -> Map {
    let Host { name, address } = host;
    let template = json!({
        "scope": FIXME,
        "name": name,
        "log": {
            "type": default("log.type"),
            "level": default("log.level"),
            "traceback_level": default("log.traceback_level"),
            "format": default("log.format"),
            "max_queue_size": default("log.max_queue_size"),
        },
        "restapi": {"listen": format!("{address}:8008"), "connect_address": format!("{address}:8008")},
        "postgresql": {
            "data_dir": FIXME,
            "listen": format!("{address}:5432"),
            "connect_address": format!("{address}:5432"),
            "bin_dir": "",
            "authentication": {
                "superuser": {"username": "postgres", "password": FIXME},
                "replication": {"username": "replicator", "password": FIXME},
            },
        },
        "tags": {
            "failover_priority": default("tags.failover_priority"),
            "sync_priority": default("tags.sync_priority"),
            "noloadbalance": default("tags.noloadbalance"),
            "clonefrom": true,
            "nostream": default("tags.nostream"),
        },
    });
    let mut tree = template.as_object().cloned().unwrap_or_default();
    patch(&mut tree, environment);

    let parameters: Map = ENFORCED
        .iter()
        .filter(|enforced| !enforced.name.starts_with("wal_keep_"))
        .filter_map(|enforced| Some((enforced.name.to_owned(), enforced.default()?.clone())))
        .collect();
    let mut dcs: Map = timing::KEYS
        .map(|key| (key.to_owned(), default(key)))
        .into_iter()
        .collect();
    dcs.insert(
        "postgresql".into(),
        json!({"use_slots": true, "parameters": parameters}),
    );
    tree.insert("bootstrap".into(), json!({"dcs": dcs}));
    tree
}

/// Returns a sample configuration for a new cluster. `server_version` has the format of `server_version_num`.
pub fn sample(environment: &Map, host: &Host, server_version: u32) -> Map {
    let mut tree = template(environment, host);
    let method = if server_version >= 100_000 {
        "scram-sha-256"
    } else {
        "md5"
    };
    let postgresql = section(&mut tree, "postgresql");
    postgresql.insert("parameters".into(), json!({"password_encryption": method}));
    let authentication = section(postgresql, "authentication");
    let replication = section(authentication, "replication")
        .get("username")
        .and_then(Value::as_str)
        .unwrap_or_default()
        .to_owned();
    if server_version >= 110_000 {
        let rewind = section(authentication, "rewind");
        if rewind.is_empty() {
            rewind.insert("username".into(), "rewind_user".into());
        }
        rewind.entry("password").or_insert_with(|| FIXME.into());
    }
    postgresql.insert(
        "pg_hba".into(),
        json!([
            format!("host all all all {method}"),
            format!("host replication {replication} all {method}"),
        ]),
    );

    let dynamic = section(
        section(section(&mut tree, "bootstrap"), "dcs"),
        "postgresql",
    );
    dynamic.insert("use_pg_rewind".into(), true.into());
    let parameters = section(dynamic, "parameters");
    let (keep, level) = (
        if server_version >= 130_000 {
            "wal_keep_size"
        } else {
            "wal_keep_segments"
        },
        if server_version >= 90_600 {
            "replica"
        } else {
            "hot_standby"
        },
    );
    parameters.insert(
        keep.into(),
        default(&format!("postgresql.parameters.{keep}")),
    );
    parameters.insert("wal_level".into(), level.into());
    tree
}

/// The configuration of a member that takes this server over.
pub fn from_server(environment: &Map, host: &Host, server: &RunningServer) -> Map {
    let mut tree = template(environment, host);
    let mut dynamic = Map::new();
    let mut local = Map::new();
    let (mut listen, mut port) = (String::new(), String::new());
    for (name, value) in &server.parameters {
        match name.as_str() {
            "data_directory" => {
                section(&mut tree, "postgresql").insert("data_dir".into(), value.as_str().into());
            }
            "cluster_name" => {
                if !value.is_empty() {
                    tree.insert("scope".into(), value.as_str().into());
                }
            }
            "listen_addresses" => listen.clone_from(value),
            "port" => port.clone_from(value),
            name if LOCAL_PARAMETERS.contains(&name) => {
                local.insert(name.into(), value.as_str().into());
            }
            // The cluster's own default stays.
            name if !suits_a_cluster(name, value) => {}
            name => {
                dynamic.insert(name.into(), value.as_str().into());
            }
        }
    }
    let bootstrap = section(section(&mut tree, "bootstrap"), "dcs");
    let parameters = section(section(bootstrap, "postgresql"), "parameters");
    parameters.extend(dynamic);
    if !server.replication_slots.is_empty() {
        let matchers = server.replication_slots.iter();
        let matchers = matchers.map(|name| json!({"name": name})).collect();
        bootstrap.insert("ignore_slots".into(), matchers);
    }

    let postgresql = section(&mut tree, "postgresql");
    let address = postgresql
        .get("connect_address")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let connect = format!("{host}:{}", server.port.as_ref().unwrap_or(&port));
    postgresql.insert("connect_address".into(), connect.into());
    postgresql.insert("listen".into(), format!("{listen}:{port}").into());
    postgresql.insert("bin_dir".into(), server.bin_dir.as_str().into());
    postgresql.insert(
        "authentication".into(),
        json!({
            "superuser": server.superuser,
            "replication": {"username": FIXME, "password": FIXME},
        }),
    );
    section(postgresql, "parameters").extend(local);
    tree
}

/// Returns whether a standalone server's value is also suitable for a cluster member.
fn suits_a_cluster(name: &str, value: &str) -> bool {
    // Without it, pg_rewind needs data checksums, and a former primary must be replaced with a new copy.
    let prevents_rewind = name == "wal_log_hints" && value == "off";
    let enforced = command_line::find(name);
    !prevents_rewind && enforced.is_none_or(|it| it.check(&value.into()).is_some())
}

/// Returns the rules and include directives of `pg_hba.conf`. `server_version` has the format of `server_version_num`.
pub fn hba_lines(text: &str, server_version: u32) -> Vec<String> {
    const RECORDS: [&str; 6] = [
        "local",
        "host",
        "hostssl",
        "hostnossl",
        "hostgssenc",
        "hostnogssenc",
    ];
    const INCLUDES: [&str; 3] = ["include", "include_if_exists", "include_dir"];
    let counts = |line: &&str| {
        let first = line.split_whitespace().next().unwrap_or_default();
        RECORDS.contains(&first) || (server_version >= 160_000 && INCLUDES.contains(&first))
    };
    let lines = text.lines().map(str::trim).filter(counts);
    lines.map(str::to_owned).collect()
}

/// Returns the lines of `pg_ident.conf`, without comments and empty lines.
pub fn ident_lines(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::trim);
    lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

/// Returns the mapping at `key`, creating it if necessary.
fn section<'m>(map: &'m mut Map, key: &str) -> &'m mut Map {
    let value = map.entry(key).or_insert(Value::Null);
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    match value {
        Value::Object(section) => section,
        _ => unreachable!("it was made a mapping"),
    }
}

/// Sections in file order. The stores and `bootstrap` go between `BEFORE` and `AFTER`.
const BEFORE: [&str; 7] = [
    "scope",
    "namespace",
    "name",
    "log",
    "restapi",
    "ctl",
    "citus",
];
const AFTER: [&str; 3] = ["postgresql", "watchdog", "tags"];

const NAME_COMMENT: &str =
    "# Each member needs a name of its own. Cloned hosts often have the same host name.";

/// Inserted if the environment configures no store, because the agent cannot start without one.
const STORE_COMMENT: [&str; 9] = [
    "",
    "# The store in which the members elect their leader. Complete one of these sections:",
    "#etcd3:",
    "#  hosts: [10.0.0.1:2379, 10.0.0.2:2379, 10.0.0.3:2379]",
    "#raft:",
    "#  self_addr: 10.0.0.1:2380",
    "#  partner_addrs: [10.0.0.2:2380, 10.0.0.3:2380]",
    "#  data_dir: /var/lib/primacy",
    "#  password: the same on all members",
];

/// The text of the file, without a newline at its end.
pub fn to_text(tree: &Map) -> String {
    let mut lines = Vec::new();
    let sections = |lines: &mut Vec<String>, names: &[&str]| {
        for name in names {
            let Some(value) = tree.get(*name) else {
                continue;
            };
            if value.is_object() {
                lines.push(String::new());
            }
            if *name == "name" {
                lines.push(NAME_COMMENT.to_owned());
            }
            lines.push(block(name, value, "", ""));
        }
    };
    sections(&mut lines, &BEFORE);
    if !STORES.iter().any(|store| tree.contains_key(*store)) {
        lines.extend(STORE_COMMENT.map(str::to_owned));
    }
    sections(&mut lines, &STORES);
    let dcs = tree.get("bootstrap").and_then(|section| section.get("dcs"));
    if let Some(Value::Object(dcs)) = dcs {
        let comments = [
            "",
            "# Used only once, by the member that creates the cluster.",
            "bootstrap:",
            "  # The initial cluster-wide configuration: the key /<namespace>/<scope>/config in the store.",
            "  # To change it later, use `edit-config`.",
            "  dcs:",
        ];
        lines.extend(comments.map(str::to_owned));
        let first = ["loop_wait", "retry_timeout", "ttl"];
        let rest = dcs.keys().map(String::as_str);
        let rest = rest.filter(|key| !first.contains(key));
        for key in first.into_iter().chain(rest) {
            if let Some(value) = dcs.get(key) {
                lines.push(block(key, value, "", "    "));
            }
        }
    }
    sections(&mut lines, &AFTER);
    lines.join("\n")
}

/// One key with its value, every line indented. Settings have a comment that describes them.
fn block(key: &str, value: &Value, path: &str, indent: &str) -> String {
    let path = match path {
        "" => key.to_owned(),
        path => format!("{path}.{key}"),
    };
    let comment = match settings::summary(&path) {
        Some(text) if key != "name" => format!("{indent}# {text}\n"),
        _ => String::new(),
    };
    match value {
        Value::Object(section) if !section.is_empty() && !settings::keys_of(&path).is_empty() => {
            let mut keys: Vec<&String> = section.keys().collect();
            keys.sort();
            let below = format!("{indent}  ");
            let line = |key: &String| block(key, &section[key], &path, &below);
            let lines = keys.into_iter().map(line).join("\n");
            format!("{comment}{indent}{key}:\n{lines}")
        }
        value => {
            let text = yaml::to_file(&json!({ key: value }));
            let newline = format!("\n{indent}");
            format!(
                "{comment}{indent}{}",
                text.trim_ascii().replace('\n', &newline)
            )
        }
    }
}
