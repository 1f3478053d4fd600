//! Rules for a standby cluster. Its leader streams from a remote primary or reads its archive, and is never promoted. The other members
//! stream from the leader.
//!
//! A cluster can change its type online. If `standby_cluster` is added to the dynamic configuration, the primary shuts down cleanly and
//! restarts as the standby leader. If the section is removed, the standby leader is promoted. Neither moves the leader key.

pub(crate) mod machine;

use primacy_config::GlobalConfig;
use primacy_model::{Cluster, slot_name};

use crate::decision::{Address, DemotionMode, Remote, Source, Step, Upstream};
use crate::follow;
use crate::leader::demotion::demote;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// libpq's default host.
const DEFAULT_HOST: &str = "localhost";
const DEFAULT_PORT: &str = "5432";

/// Decides the next step of a standby cluster's leader while PostgreSQL runs.
pub(crate) fn lead(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    if s.is_primary() {
        if s.global.pause {
            why.record(Rule::FollowPaused, "paused: a primary stays what it is");
            why.outcome("PAUSE: continue to run as primary without lock");
            return Step::Wait;
        }
        why.record(
            Rule::StandbyClusterDemote,
            "standby_cluster is configured, and I am a primary",
        );
        why.outcome("demoting self because this became a standby cluster");
        return demote(s, DemotionMode::DemoteCluster);
    }
    let step = follow::keep_following(s, cluster, why);
    if step == Step::Wait {
        why.outcome(format!(
            "no action. I am ({}), the standby leader with the lock",
            s.me()
        ));
    }
    step
}

/// Returns whether this member follows the remote primary directly. The leader does, and so do all members while none leads.
pub(crate) fn follows_remote(s: &Situation<'_>, cluster: &Cluster) -> bool {
    s.global.standby_cluster.is_some()
        && (cluster.is_led_by(s.me()) || cluster.is_unlocked() && !s.global.pause)
}

/// Returns the remote primary as an upstream. A slot serves one consumer, so only the leader uses it.
pub(crate) fn remote(global: &GlobalConfig, leads: bool) -> Upstream {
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
