//! Translates the upstream that the HA rules choose into PostgreSQL's recovery settings.

use primacy_config::StandbyCluster;
use primacy_ha::{Address, Upstream};
use primacy_model::slot_name;
use primacy_postgres::{Conninfo, RecoveryTarget};

/// The options with which the kernel ends a connection to another cluster after 5 s without a response, and an attempt to connect too.
/// The WAL receiver would report that it streams for `wal_receiver_timeout`, and would wait minutes for a host of a list. Within a
/// cluster, a failover changes the upstream instead.
const SILENCE_OPTIONS: [(&str, &str); 3] = [
    ("keepalives_idle", "2"),
    ("keepalives_interval", "1"),
    ("tcp_user_timeout", "5000"),
];

/// The inputs of the recovery settings, other than the upstream.
#[derive(Clone)]
pub(crate) struct RecoveryContext {
    pub(crate) member: String,
    pub(crate) use_slots: bool,
    /// The commands of this section override the local ones on every member.
    pub(crate) standby_cluster: Option<StandbyCluster>,
}

/// Returns the recovery settings for a standby of this upstream.
pub(crate) fn recovery_target(upstream: &Upstream, context: &RecoveryContext) -> RecoveryTarget {
    let mut target = match upstream {
        Upstream::Nobody => RecoveryTarget::default(),
        Upstream::Member { connection, .. } => RecoveryTarget {
            primary: Some(conninfo(&connection.clone().into())),
            slot: context.use_slots.then(|| slot_name(&context.member)),
            ..RecoveryTarget::default()
        },
        Upstream::Remote(remote) => RecoveryTarget {
            primary: remote.connection.as_ref().map(|connection| {
                let several = connection.host.contains(',') && remote.slot.is_some();
                let attributes = if several { "read-write" } else { "" };
                let section = context.standby_cluster.as_ref();
                let name = section.and_then(|it| it.application_name.as_deref());
                conninfo(connection)
                    .with("target_session_attrs", attributes)
                    .with("application_name", name.unwrap_or_default())
            }),
            slot: remote.slot.clone(),
            ..RecoveryTarget::default()
        },
    };
    let mut set = |name: &str, value: &Option<String>| {
        if let Some(value) = value {
            target.settings.insert(name.to_owned(), value.clone());
        }
    };
    if let Some(standby) = &context.standby_cluster {
        set("restore_command", &standby.restore_command);
        set("archive_cleanup_command", &standby.archive_cleanup_command);
    }
    if let Upstream::Remote(remote) = upstream {
        set("recovery_min_apply_delay", &remote.apply_delay);
        if let Some(primary) = &mut target.primary {
            for (keyword, value) in SILENCE_OPTIONS {
                primary.set(keyword, value);
            }
        }
    }
    target
}

pub(crate) fn conninfo(address: &Address) -> Conninfo {
    let database = address.database.as_deref().unwrap_or("postgres");
    Conninfo::default()
        .with("host", &address.host)
        .with("port", &address.port)
        .with("dbname", database)
}
