//! The primary outside the cluster that a standby cluster follows.

use primacy_config::GlobalConfig;
use primacy_model::{Cluster, slot_name};

use crate::decision::{Address, Remote, Source, Upstream};
use crate::situation::Situation;

/// libpq's default host.
const DEFAULT_HOST: &str = "localhost";

const DEFAULT_PORT: &str = "5432";

/// Returns whether this member follows the remote primary directly. The leader does, and so do all members while none leads.
pub(crate) fn follows_remote(s: &Situation<'_>, cluster: &Cluster) -> bool {
    s.global.standby_cluster.is_some()
        && (cluster.is_led_by(s.me()) || cluster.is_unlocked() && !s.global.pause)
}

/// Returns the remote primary as an upstream. A slot serves one consumer, so only the leader uses it.
pub(crate) fn upstream(global: &GlobalConfig, leads: bool) -> Upstream {
    let Some(section) = &global.standby_cluster else {
        return Upstream::Nobody;
    };
    let slot = section.primary_slot_name.as_deref();
    Upstream::Remote(Remote {
        connection: connection(global),
        slot: slot.filter(|_| leads && global.use_slots).map(slot_name),
        apply_delay: section.recovery_min_apply_delay.clone(),
    })
}

/// The remote primary, to copy or to compare with; `None` when only its archive is known.
pub(crate) fn source(global: &GlobalConfig) -> Option<Source> {
    let connection = connection(global)?;
    Some(Source {
        name: format!("remote {}:{}", connection.host, connection.port),
        connection,
    })
}

fn connection(global: &GlobalConfig) -> Option<Address> {
    let section = global.standby_cluster.as_ref()?;
    if section.host.is_none() && section.port.is_none() {
        return None;
    }
    Some(Address {
        host: section.host.clone().unwrap_or_else(|| DEFAULT_HOST.into()),
        port: section.port.clone().unwrap_or_else(|| DEFAULT_PORT.into()),
        database: None,
    })
}

/// Returns whether a configured replica method needs no source. A standby cluster has its own list of methods.
pub(crate) fn has_method_without_source(s: &Situation<'_>) -> bool {
    let methods = match &s.global.standby_cluster {
        Some(section) => &section.create_replica_methods,
        None => &s.local.replica_methods,
    };
    methods
        .iter()
        .any(|name| s.local.methods_without_source.contains(name))
}
