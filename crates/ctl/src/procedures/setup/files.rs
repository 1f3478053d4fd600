//! The content of the generated files. This module does no I/O.

use std::path::Path;

use ipnet::IpNet;
use itertools::Itertools;
use primacy_config::{Map, own_roles};
use serde_json::{Value, json};

use super::invitation::{Invitation, Role, endpoint};
use super::layout::Layout;
use super::record::Record;
use super::requirements::CLIENT_NAMES;
use super::side_effects;

/// Returns the directory to which `pg_wal` links, if that is outside the data.
pub(super) fn outside_wal(data: &Path) -> Option<String> {
    let (data, wal) = (
        data.canonicalize().ok()?,
        data.join("pg_wal").canonicalize().ok()?,
    );
    wal.to_str()
        .filter(|_| !wal.starts_with(data))
        .map(str::to_owned)
}

pub(super) fn tree(layout: &Layout, record: &Record) -> Map {
    let Invitation {
        cluster,
        address,
        role,
        ..
    } = &record.invitation;
    let [host, members, routers] =
        ["host.pem", "members.pem", "routers.pem"].map(|it| layout.tls.join(it));
    let has_lasting_keys = record.invitation.keys.server.is_some();
    let [server, servers, clients, replication] = match has_lasting_keys {
        true => [
            "server.pem",
            "servers.pem",
            "clients.pem",
            "replication.pem",
        ],
        false => ["host.pem", "members.pem", "all.pem", "host.pem"],
    }
    .map(|it| layout.tls.join(it));
    let own = |port| endpoint(address, port);
    let bracketed = |host: &String| {
        if host.contains(':') {
            format!("[{host}]")
        } else {
            host.clone()
        }
    };
    let [superuser, replicator, router] = cluster.roles();
    // Until its restart, an adopted server admits only the roles that it had.
    let superuser = if record
        .adopted
        .as_ref()
        .is_some_and(|it| it.before.is_some())
    {
        "postgres"
    } else {
        superuser
    };
    let sslmode = match cluster.adoption.as_ref().is_some_and(|it| it.lacks_address) {
        true => "verify-ca",
        false => "verify-full",
    };
    let login = |name, key| json!({"username": name, "sslmode": sslmode, "sslrootcert": servers, "sslcert": key, "sslkey": key});
    let mut tree = json!({"scope": cluster.scope, "name": record.name, "ctl": {"cacert": members, "certfile": host}});
    if let Some(site) = &record.site {
        tree["site"] = json!(site);
    }
    if cluster.strict_exit_codes {
        tree["ctl"]["strict_exit_codes"] = json!(true);
    }
    if *role == Role::Router {
        let listen = |port| endpoint(if layout.root.is_some() { address } else { "*" }, port);
        tree["router"] = json!({
            "members": contacts(&record.invitation).1,
            "members_file": layout.state(cluster).join("members.json"),
            "listen": listen(cluster.router_port),
            "read_listen": listen(cluster.router_port.saturating_add(1)),
            "http_listen": listen(cluster.api_port.saturating_add(1)),
            "certfile": server,
            "lost_transaction": "error",
        });
        tree["postgresql"] = json!({"authentication": {"router": login(router, &host)}});
    } else {
        tree["raft"] = json!({
            "self_addr": own(cluster.store_port),
            "partner_addrs": contacts(&record.invitation).1,
            "create": false,
            "data_dir": layout.store(cluster),
            "cacert": members,
            "cert": host,
        });
    }
    if *role == Role::Member {
        tree["restapi"] = json!({
            "listen": own(cluster.api_port),
            "connect_address": own(cluster.api_port),
            "certfile": host,
            "cafile": members,
            "router_cafile": routers,
            "verify_client": "optional",
        });
        tree["postgresql"] = json!({
            "listen": format!("{}:{}", listen_addresses(layout, record).iter().map(bracketed).join(","), cluster.port),
            "connect_address": own(cluster.port),
            "data_dir": layout.data(cluster),
            "pgpass": layout.state(cluster).join("pgpass"),
            "use_unix_socket": true,
            "use_unix_socket_repl": true,
            "basebackup": [{"checkpoint": "fast"}],
            "parameters": {
                "unix_socket_directories": layout.sockets(),
                "ssl": "on",
                "ssl_cert_file": server,
                "ssl_key_file": server,
                "ssl_ca_file": clients,
            },
            "authentication": {"superuser": login(superuser, &host), "replication": login(replicator, &replication), "router": {"username": router}},
        });
        if has_lasting_keys {
            // Another site admits this certificate, and no superuser of this one.
            tree["postgresql"]["authentication"]["rewind"] = login(replicator, &replication);
        }
        for (name, value) in super::tuning::parameters(&record.own_sizes) {
            tree["postgresql"]["parameters"][name] = json!(value);
        }
        if let Some(path) = &record.pid_file {
            tree["postgresql"]["parameters"]["external_pid_file"] = json!(path);
        }
        // Other hosts can verify the former certificate only while they have its root.
        let has_root = cluster
            .adoption
            .as_ref()
            .is_some_and(|it| !it.server_root.is_empty());
        let own = record.adopted.iter().flat_map(|it| &it.parameters);
        for (name, value) in own.filter(|(name, _)| has_root || !name.starts_with("ssl_")) {
            tree["postgresql"]["parameters"][name] = json!(value);
        }
        if let Some(directory) = &record.wal_dir {
            tree["postgresql"]["basebackup"] =
                json!([{"checkpoint": "fast"}, {"waldir": directory}]);
        }
        if let Some(directory) = &record.bin_dir {
            tree["postgresql"]["bin_dir"] = json!(directory);
        }
    }
    tree.as_object().cloned().unwrap_or_default()
}

pub(super) fn listen_addresses(layout: &Layout, record: &Record) -> Vec<String> {
    let Invitation {
        cluster, address, ..
    } = &record.invitation;
    // Below --directory, several members may share the host.
    let local = (cluster.listens_locally && layout.root.is_none()).then(|| "127.0.0.1".into());
    let others = record
        .adopted
        .as_ref()
        .map_or(Vec::from_iter(local), |it| it.listen.clone());
    let wildcard = if address.contains(':') {
        "::"
    } else {
        "0.0.0.0"
    };
    let is_covered = others.iter().any(|it| it == "*" || it == wildcard);
    (!is_covered)
        .then(|| address.clone())
        .into_iter()
        .chain(others)
        .collect()
}

/// Returns the key and the value of the setting that lists other hosts.
pub(super) fn contacts(
    Invitation {
        cluster,
        role,
        contacts,
        ..
    }: &Invitation,
) -> (&'static str, Value) {
    let (key, port) = if *role == Role::Router {
        ("members", cluster.api_port)
    } else {
        ("partner_addrs", cluster.store_port)
    };
    (key, contacts.iter().map(|it| endpoint(it, port)).collect())
}

pub(super) fn stanza(layout: &Layout, Invitation { cluster, .. }: &Invitation) -> String {
    let (data, sockets) = (layout.data(cluster), layout.sockets());
    format!(
        "[{}]\npg1-path={}\npg1-port={}\npg1-socket-path={}\npg1-user=postgres\n",
        cluster.scope,
        data.display(),
        cluster.port,
        sockets.display()
    )
}

/// Returns the settings with which a new cluster begins. An agent without priority would lose a short lease on a saturated host.
pub(super) fn initial_settings(layout: &Layout) -> Value {
    let (ttl, loop_wait, retry_timeout) = match layout.has_priority {
        true => (10, 2, 3),
        false => (30, 10, 10),
    };
    json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout, "synchronous_mode": true, "postgresql": {"use_pg_rewind": true}})
}

/// Returns the settings of a new cluster. `former` has those of a backup or of another site, or none.
pub(super) fn cluster_settings(
    former: Map,
    record: &Record,
    clients: &[IpNet],
    layout: &Layout,
) -> Map {
    let (mut settings, user) = (former.into(), layout.account.name());
    if settings == json!({}) {
        settings = initial_settings(layout);
        settings["postgresql"]["parameters"] =
            json!({"password_encryption": "scram-sha-256", "archive_timeout": "1min"});
    }
    let mut rules = client_rules(clients, "scram-sha-256");
    if record.invitation.cluster.adoption.is_none() {
        rules.extend(
            ["local all all", "host all all 127.0.0.1/32"].map(|it| format!("{it} scram-sha-256")),
        );
    }
    let mut settings = with_access(settings, record, rules, user);
    side_effects::detach(&mut settings);
    settings
}

pub(super) fn client_rules(clients: &[IpNet], method: &str) -> Vec<String> {
    clients
        .iter()
        .map(|it| format!("hostssl all all {it} {method}"))
        .collect()
}

/// Puts the rules of the cluster's own roles before the present ones, and `last` after them.
pub(super) fn with_access(
    mut settings: Value,
    record: &Record,
    last: Vec<String>,
    user: &str,
) -> Map {
    let [superuser, replicator, router] = record.invitation.cluster.roles();
    let rules = own_roles::rules([superuser, replicator, router]);
    // A backup or another site may have the rules of an earlier release.
    if let Some(former) = settings.as_object_mut() {
        own_roles::restrict(former);
    }
    let mappings = vec![
        format!("primacy primacy-member {superuser}"),
        format!("primacy primacy-member {replicator}"),
        replication_mapping(replicator),
        format!("primacy primacy-router {router}"),
        format!("primacy-local root {superuser}"),
    ];
    let local = [superuser, replicator].map(|it| format!("primacy-local \"{user}\" {it}"));
    for (key, first, last) in [
        ("pg_hba", rules, last),
        ("pg_ident", mappings, local.into()),
    ] {
        let list = &mut settings["postgresql"][key];
        let kept = list
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .map(String::from);
        *list = first.into_iter().chain(kept).chain(last).unique().collect();
    }
    let mut settings = settings.as_object().cloned().unwrap_or_default();
    if !record.invitation.client_names.is_empty() {
        settings.insert(CLIENT_NAMES.into(), json!(record.invitation.client_names));
    }
    if record.site.is_some() {
        settings.insert("synchronous_cross_site".into(), "prefer_remote".into());
    } else {
        settings.shift_remove("synchronous_cross_site");
    }
    settings
}

/// Returns the line of `pg_ident.conf` for the lasting certificate of replication.
pub(super) fn replication_mapping(role: &str) -> String {
    format!("primacy primacy-replicator {role}")
}
