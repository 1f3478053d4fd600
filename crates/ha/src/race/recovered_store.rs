//! Who may lead after `store recover`, until a leader has written `/sync` again.
//!
//! The recovered copy may be older than a failover. Its leader key and `/sync` then name members that lack the later commits, and only the
//! timelines of the surviving members show that.

use primacy_model::{Cluster, Member, Role};

use super::state::RACE_INTERVAL;
use crate::decision::{Step, StoreStep};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

fn applies(s: &Situation<'_>, cluster: &Cluster) -> bool {
    cluster.sync.is_recovered
        && s.sync_is_active(cluster)
        && !s.is_primary()
        && !s.global.pause
        && s.global.standby_cluster.is_none()
}

/// Returns whether this lock holder has its lock only from the recovered copy, and has not begun to use it.
pub(crate) fn has_inherited_lock(s: &Situation<'_>, cluster: &Cluster) -> bool {
    applies(s, cluster) && s.memory.race.sync_version.is_none() && !s.is_being_promoted()
}

/// Releases such a lock, so that the member must race for it. A job must end first, and a running server must show its role.
pub(crate) fn release(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let may_write = s.server.process.is_alive() && s.may_be_promoted();
    (s.job.is_none() && !may_write).then(|| {
        why.record(
            Rule::RaceRecoveredStore,
            "the leader key is from a recovered copy of the store",
        );
        why.summary("released leader key voluntarily: another member may have led since");
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    })
}

/// Returns what this member does instead of racing for the lock, or `None` if it may race.
pub(super) fn defer(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if !applies(s, cluster) || s.memory.race.is_operator_candidate {
        return None;
    }
    // The copy's member keys are replaced or gone after `ttl`.
    let are_keys_current = s
        .memory
        .race
        .unlocked_since
        .is_some_and(|it| s.now.since(it) >= s.global.ttl);
    let own = s.wal()?.timeline_in_use();
    let objection = |member: &Member| {
        let name = &member.name;
        match member.data.timeline {
            Some(theirs) if Some(theirs) > own => {
                Some(format!("{name} is on the later timeline {theirs}"))
            }
            None if member.data.role != Some(Role::Uninitialized) => {
                Some(format!("{name} reports no timeline"))
            }
            _ => (!are_keys_current).then(|| format!("the member key of {name} may be outdated")),
        }
    };
    let text = s.others(cluster).find_map(objection)?;
    why.record(
        Rule::RaceRecoveredStore,
        format!("the store was recovered, and {text}"),
    );
    why.summary("not racing for the lock: another member may have later commits");
    Some(Step::WaitUntil(s.now + RACE_INTERVAL))
}
