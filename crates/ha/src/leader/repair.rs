//! Lets the leader repair keys in the store.

use primacy_model::{Cluster, Initialize, SyncState};

use crate::decision::{InitializePrecondition, Step, StoreStep};
use crate::race::new_store;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Replaces only the observed version of `/config`, never a later one.
pub(crate) fn write_config(cluster: &Cluster) -> Step {
    let empty = cluster.config.as_ref().map(|config| config.version);
    Step::Store(StoreStep::WriteConfig(empty.or(cluster.unreadable_config)))
}

pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if s.memory.bootstrapping.is_some() || s.memory.demotion.is_some() {
        return None;
    }
    let known = matches!(cluster.initialize, Initialize::Done(_));
    if !known && let Some(mine) = &s.server.system_identifier {
        why.record(
            Rule::DataRepairKeys,
            "/initialize holds no system identifier",
        );
        why.summary("writing the system ID of the cluster");
        return Some(Step::Store(StoreStep::WriteInitialize {
            identifier: mine.clone(),
            over: initialize_precondition(&cluster.initialize),
        }));
    }
    let usable = cluster
        .config
        .as_ref()
        .is_some_and(|config| !config.value.is_empty());
    if !usable {
        why.record(
            Rule::DataRepairKeys,
            "/config is missing, empty or unreadable",
        );
        why.summary("writing the dynamic configuration");
        return Some(write_config(cluster));
    }
    if new_store::has_inherited_lock(s, cluster) {
        return new_store::release(s, why);
    }
    if s.memory.sync.write_outcome_unknown && s.wants_sync() && cluster.sync.has_leader(s.me()) {
        why.record(
            Rule::SyncUnknownWrite,
            "an earlier write of /sync may still be applied: a new version makes it fail",
        );
        why.summary("writing /sync once more");
        return Some(Step::Store(StoreStep::WriteSync(cluster.sync.clone())));
    }
    // A synchronous leader writes `/sync` before its promotion, and that write must not keep the outdated names.
    let leads = s.wal().is_some_and(|wal| wal.is_primary()) || s.wants_sync();
    if cluster.sync.is_recovered && (leads || s.global.standby_cluster.is_some()) {
        why.record(
            Rule::DataRepairKeys,
            "/sync is marked as possibly outdated, and this member leads",
        );
        why.summary("writing /sync once more");
        // Without the mark, the members in the key are eligible for promotion, although they may be missing later commits.
        let sync = match s.wants_sync() {
            true => SyncState {
                leader: Some(s.me().clone()),
                version: cluster.sync.version,
                ..SyncState::default()
            },
            false => SyncState {
                is_recovered: false,
                ..cluster.sync.clone()
            },
        };
        return Some(Step::Store(StoreStep::WriteSync(sync)));
    }
    None
}

/// An absent key may only be created, because other members may have seen it absent too.
pub(crate) fn initialize_precondition(initialize: &Initialize) -> InitializePrecondition {
    match initialize {
        Initialize::Absent => InitializePrecondition::Absent,
        _ => InitializePrecondition::Any,
    }
}
