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

use crate::decision::{DemotionMode, Step};
use crate::follow;
use crate::leader::demotion::demote;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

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
    let step = follow::keep_following(s, cluster, why);
    if step == Step::Wait {
        why.summary(format!(
            "no action. I am ({}), the standby leader with the lock",
            s.me()
        ));
    }
    step
}
