//! Restarts standbys one after the other if their primary has higher values of parameters that a standby needs as high.
//!
//! PostgreSQL 14 and later pause the replay of such a standby, and end it when the replay continues. All standbys pause at the same
//! record. If they all restarted at once, every reader would be disconnected.

use std::time::Duration;

use primacy_model::{Cluster, Member, PendingRestart, Role, State};

use crate::decision::Step;
use crate::operation;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Parameters that a standby needs at least as high as its primary.
const PARAMETERS: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];

/// Maximum time to wait for each member that restarts before this one.
const TURN: Duration = Duration::from_secs(30);

/// Returns the restart of a standby whose replay is paused for this reason, or the wait for its turn.
pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let parameter = needed(s.memory.pending_restart.as_ref())?;
    let since = s.memory.follow.replay_paused_since?;
    let restarts_first = |member: &&Member| {
        let data = &member.data;
        member.name < *s.me()
            && data.role == Some(Role::Replica)
            && data.state == Some(State::Running)
            && needed(data.pending_restart.as_ref()).is_some()
    };
    let earlier: Vec<_> = s.others(cluster).filter(restarts_first).collect();
    let until = since + TURN * earlier.len() as u32;
    why.record(
        Rule::FollowParameters,
        format!("replay is paused because {parameter} is lower than on the primary"),
    );
    if let Some(member) = earlier.first()
        && s.now < until
    {
        why.summary(format!(
            "waiting for {} to restart first, so that readers keep a server",
            member.name
        ));
        return Some(Step::WaitUntil(until));
    }
    why.summary(format!("restarting to raise {parameter}"));
    Some(operation::restart(s, cluster, None, why))
}

fn needed(pending: Option<&PendingRestart>) -> Option<&'static str> {
    let reasons = &pending?.reasons;
    PARAMETERS
        .into_iter()
        .find(|name| reasons.contains_key(*name))
}
