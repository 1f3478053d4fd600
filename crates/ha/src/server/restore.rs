//! Rules for the data of a point-in-time restore, which must not be replayed beyond its target.
//!
//! While no other member leads, PostgreSQL recovers up to the target and pauses there. The member then races like a stopped primary, and
//! the promotion ends the recovery. If another member leads, the data becomes a standby as with Patroni: tools restore replicas that way.

use primacy_model::Cluster;

use crate::decision::{Job, LogLevel, Step, Upstream};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Returns whether an operator has restored the data. A replica method may leave a recovery target too.
pub(crate) fn is_restore(s: &Situation<'_>) -> bool {
    s.server.restore && !s.memory.start.copied && s.global.standby_cluster.is_none()
}

/// Returns whether the data stays a restore.
pub(crate) fn is_kept(s: &Situation<'_>, cluster: &Cluster) -> bool {
    is_restore(s) && (cluster.is_unlocked() || cluster.is_led_by(s.me()) || s.global.pause)
}

/// Starts a restore, or returns `None` if the data is to become a standby.
pub(crate) fn start(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if !is_kept(s, cluster) {
        warn_of_replay(s, cluster, why);
        return None;
    }
    why.record(
        Rule::RestoreKept,
        "the data has recovery.signal and a recovery target",
    );
    why.summary("starting the restore, which pauses at its recovery target");
    Some(Step::StartJob(Job::Start {
        upstream: Upstream::Nobody,
    }))
}

/// Keeps the rules of a standby away from a running restore.
pub(crate) fn while_running(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    if !is_kept(s, cluster) {
        warn_of_replay(s, cluster, why);
        return None;
    }
    why.record(
        Rule::RestoreKept,
        "the restore stays at its recovery target",
    );
    why.summary("no action. PostgreSQL is a restore, and follows no leader");
    Some(Step::Wait)
}

fn warn_of_replay(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) {
    if let Some(leader) = cluster.leader_name().filter(|_| is_restore(s)) {
        why.record_and_log(
            Rule::RestoreFollows,
            LogLevel::Warning,
            format!(
                "the data is a restore with a recovery target, but {leader} leads the cluster: it becomes a replica, without the target"
            ),
        );
    }
}
