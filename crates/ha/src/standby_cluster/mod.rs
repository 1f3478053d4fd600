//! Rules for a standby cluster. Its leader streams from a remote primary or reads its archive, and is never promoted. The other members
//! stream from the leader.
//!
//! A cluster can change its type online. If `standby_cluster` is added to the dynamic configuration, the primary shuts down cleanly and
//! restarts as the standby leader. If the section is removed, the standby leader is promoted. Neither moves the leader key.

pub(crate) mod machine;
pub(crate) mod remote;
#[cfg(test)]
mod tests;

use primacy_model::Cluster;

use crate::decision::{DemotionMode, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::operation::state::PendingOperation;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{follow, link, switchover};

/// Decides the next step of a standby cluster's leader while PostgreSQL runs.
pub(crate) fn lead(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    if s.is_primary() {
        if s.global.pause {
            why.record(Rule::FollowPaused, "paused: a primary is not demoted");
            why.summary("PAUSE: continue to run as primary without lock");
            return Step::Wait;
        }
        why.record(
            Rule::StandbyClusterDemote,
            "standby_cluster is configured, and I am a primary",
        );
        why.summary("demoting self because this became a standby cluster");
        return demote(s, DemotionMode::DemoteCluster);
    }
    let awaits_site = s.global.upstream_site().is_some() && !link::streams(s) && !s.has_diverged();
    // A comparison waits seconds for a lost host, and the other site may have a new primary by now.
    if awaits_site && let Some(step) = follow::reconnect(s, cluster, why) {
        return step;
    }
    let step = follow::keep_following(s, cluster, why);
    if step == Step::Wait {
        why.summary(format!(
            "no action. I am ({}), the standby leader with the lock",
            s.me()
        ));
        let next_attempt = s
            .memory
            .follow
            .reconnected_at
            .map(|at| at + follow::RECONNECT_INTERVAL);
        if let Some(at) = next_attempt.filter(|at| awaits_site && s.now < *at) {
            return Step::WaitUntil(at);
        }
    }
    step
}

/// Releases the lock of a standby leader that cannot pass on WAL. Its server accepts no writes, so it need not stop first.
pub(crate) fn give_up(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    if s.global.standby_cluster.is_none() || s.is_primary() || s.is_being_promoted() {
        return Ok(None);
    }
    let is_stuck = s.has_diverged() && (s.memory.divergence.was_rewind_tried() || !s.can_rewind());
    let reason = if matches!(
        s.memory.operation,
        Some(PendingOperation::Reinitialize { .. })
    ) {
        "an operator asked for a new copy"
    } else if is_stuck && !s.global.pause && switchover::anybody_can_take_over(s, cluster, why)? {
        "my WAL has diverged, and cannot be rewound now"
    } else {
        return Ok(None);
    };
    why.record(Rule::StandbyClusterGiveUp, reason);
    why.summary(format!("released leader key voluntarily: {reason}"));
    Ok(Some(Step::Store(StoreStep::ReleaseLeader { optime: None })))
}
