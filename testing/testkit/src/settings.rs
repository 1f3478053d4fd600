//! Generates the configuration files of test agents.

use std::net::Ipv4Addr;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::sql::{SUPERUSER, SUPERUSER_PASSWORD};

/// The scope of every test cluster.
pub const SCOPE: &str = "e2e";

/// The inputs of one member's configuration file.
#[derive(Debug)]
pub struct MemberSettings<'a> {
    pub name: &'a str,
    /// The member's address.
    pub host: Ipv4Addr,
    /// Where PostgreSQL listens: an address, or `*`.
    pub listen: &'a str,
    /// Where clients come from: a network in `pg_hba.conf`'s notation.
    pub clients: &'a str,
    pub postgres_port: u16,
    pub rest_port: u16,
    /// The member's own directory, with its data, logs, and password file.
    pub dir: &'a Path,
    /// The directory of PostgreSQL's socket. The path of a socket has at most 107 bytes.
    pub socket_dir: &'a Path,
    pub bin_dir: &'a Path,
    /// The store's section: its name, and its value in YAML's flow style.
    pub store: (&'a str, &'a Value),
    /// `bootstrap.dcs`.
    pub dynamic: &'a Value,
    /// More keys of `restapi`.
    pub restapi: &'a Map<String, Value>,
    /// The keys of `ctl`.
    pub ctl: &'a Map<String, Value>,
    /// More keys of `bootstrap`.
    pub bootstrap: &'a Map<String, Value>,
    /// More keys of `postgresql`.
    pub postgresql: &'a Map<String, Value>,
    pub tags: &'a Value,
    /// Whether the disk can lose what was not synced. Otherwise, initdb saves the time for that.
    pub needs_sync: bool,
}

pub fn agent_yaml(settings: &MemberSettings<'_>) -> String {
    let MemberSettings {
        name,
        host,
        listen,
        clients,
        postgres_port,
        rest_port,
        dir,
        socket_dir,
        bin_dir,
        store: (store, section),
        dynamic,
        restapi,
        ctl,
        bootstrap,
        postgresql,
        tags,
        needs_sync,
    } = settings;
    let no_sync = if *needs_sync { "" } else { "  - no-sync\n" };
    let (restapi, ctl) = (lines(restapi), Value::Object((*ctl).clone()));
    let (directory, bin_dir) = (dir.display().to_string(), bin_dir.display().to_string());
    let own_lines = |section| {
        let text = lines(section).replace("{bin}", &bin_dir);
        text.replace("{dir}", &directory)
    };
    let (bootstrap, postgresql) = (own_lines(bootstrap), own_lines(postgresql));
    let socket_dir = socket_dir.display();
    // On Kubernetes, the namespace of the keys is also that of the objects.
    let namespace = match *store {
        "kubernetes" => "default",
        _ => "/service/",
    };
    let name = scalar(name);
    let below = |file: &str| scalar(&format!("{directory}/{file}"));
    let (data_dir, pgpass, log_directory) = (below("data"), below("pgpass"), below("log"));
    format!(
        "scope: {SCOPE}
namespace: {namespace}
name: {name}

restapi:
  listen: {host}:{rest_port}
  connect_address: {host}:{rest_port}
{restapi}
ctl: {ctl}

{store}: {section}

bootstrap:
  dcs: {dynamic}
{bootstrap}  initdb:
  - encoding: UTF8
  - locale: C.UTF-8
  - auth-host: scram-sha-256
{no_sync}
postgresql:
  listen: '{listen}:{postgres_port}'
  connect_address: {host}:{postgres_port}
  data_dir: {data_dir}
  bin_dir: {bin_dir}
  pgpass: {pgpass}
  authentication:
    superuser: {{username: {SUPERUSER}, password: '{SUPERUSER_PASSWORD}'}}
    replication: {{username: replicator, password: 'replication secret'}}
    rewind: {{username: rewinder, password: 'rewind secret'}}
  pg_hba:
  - local all all scram-sha-256
  - host all all samehost scram-sha-256
  - host all all {clients} scram-sha-256
  - host replication replicator {clients} scram-sha-256
  parameters:
    unix_socket_directories: {socket_dir}
    logging_collector: 'on'
    log_directory: {log_directory}
    log_filename: postgresql.log
    log_line_prefix: '%m [%p] %q%a '
    shared_buffers: 16MB
{postgresql}
tags: {tags}
"
    )
}

/// Formats a YAML string, quoted only if necessary. A JSON string is valid YAML.
fn scalar(text: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "/._-".contains(letter);
    let begins_plainly =
        text.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '/');
    match begins_plainly && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => Value::from(text).to_string(),
    }
}

/// Keys of a section, each with its value in YAML's flow style.
fn lines(section: &Map<String, Value>) -> String {
    let line = |(key, value): (&String, &Value)| format!("  {key}: {value}\n");
    section.iter().map(line).collect()
}

/// Returns `bootstrap.dcs` for a synchronous cluster. The arguments are in seconds.
pub fn dynamic_configuration(ttl: u64, loop_wait: u64, retry_timeout: u64) -> Value {
    json!({
        "ttl": ttl,
        "loop_wait": loop_wait,
        "retry_timeout": retry_timeout,
        "maximum_lag_on_failover": 1_048_576,
        "synchronous_mode": true,
        "postgresql": {
            "use_pg_rewind": true,
            "parameters": {
                "max_connections": 40,
                "max_wal_senders": 8,
                "max_replication_slots": 8,
                "wal_log_hints": "on",
                "hot_standby": "on",
            },
        },
    })
}
