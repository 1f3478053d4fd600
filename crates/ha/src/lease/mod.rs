//! What a member does if it cannot renew the lease of the leader key, or cannot reach the store.

pub(crate) mod deadlines;
pub(crate) mod fence;
mod machine;
pub(crate) mod short;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

use primacy_config::renewal_interval;
use primacy_model::{Cluster, DataDirectory};

use self::deadlines::Deadlines;
use self::state::Lease;
use crate::decision::{DemotionMode, Job, Step};
use crate::leader::demotion::demote;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{failsafe, slots, upgrade};

/// Decides while the store is unreachable. Failed reads change nothing while renewals succeed: only the lease determines leadership.
pub(crate) fn unreachable_store(s: &Situation<'_>, why: &mut Reasons) -> Step {
    if s.global.pause {
        why.record(
            Rule::PauseStoreUnreachable,
            "paused: an unreachable store causes no demotion",
        );
        why.summary("PAUSE: DCS is not accessible");
        return Step::Wait;
    }
    if s.job.is_some() || s.memory.demotion.is_some_and(|demotion| !demotion.stopped) {
        why.summary("DCS is not accessible, waiting for the running job");
        return Step::Wait;
    }
    if !s.server.process.is_alive() {
        let offline = s
            .memory
            .demotion
            .is_some_and(|demotion| demotion.mode == DemotionMode::Offline);
        if offline
            && !matches!(s.server.data_directory, DataDirectory::HalfRewound(_))
            && !upgrade::is_between_versions(s)
        {
            why.record(
                Rule::DemotionOffline,
                "offline demotion: starting read-only, without an upstream",
            );
            why.summary("demoted self because DCS is not accessible and I was a leader");
            return Step::StartJob(Job::Start {
                upstream: Default::default(),
            });
        }
        why.summary("DCS is not accessible");
        return Step::Wait;
    }
    let promotion_without_lock = s.is_being_promoted() && s.lease == Lease::None;
    if !s.is_primary() && !promotion_without_lock {
        why.summary("DCS is not accessible");
        return slots_without_store(s, why).unwrap_or(Step::Wait);
    }
    let lost = match s.lease {
        Lease::Held { .. } => is_out_of_time(s),
        // A leader key left by the previous agent expires within `ttl`. Stop waiting for the store `retry_timeout` before that
        // point, so that PostgreSQL has time for a clean shutdown.
        Lease::None => {
            let short = s.global.leader_ttl.map_or(Duration::MAX, renewal_interval);
            let margin = s.global.retry_timeout.min(short);
            let time_limit = s.global.shortest_lease().saturating_sub(margin);
            s.memory.store_seen || s.now.since(s.memory.began) >= time_limit
        }
    };
    if !lost {
        why.record(
            Rule::LeaseHolds,
            "the store cannot be read, the lease still holds",
        );
        why.summary("DCS cannot be read, the leader lock still holds");
        return Step::Wait;
    }
    if failsafe::stays(s, why) {
        return slots_without_store(s, why).unwrap_or(Step::Wait);
    }
    why.record(
        Rule::LeaseStoreUnreachable,
        "this primary cannot reach the store and holds no failsafe promises, so it must stop accepting writes",
    );
    why.summary("demoting self because DCS is not accessible and I was a leader");
    demote(s, DemotionMode::Offline)
}

/// Returns whether the leader can wait no longer for a renewal. In failsafe mode, the responses of the members decide after
/// `retry_timeout`.
pub(crate) fn is_out_of_time(s: &Situation<'_>) -> bool {
    let Lease::Held {
        until,
        failing_since,
    } = s.lease
    else {
        return false;
    };
    let is_due = |since| {
        s.now >= Deadlines::new(s.global, until, since, s.memory.watchdog.countdown).demote
            || s.global.failsafe_mode && s.now.since(since) >= s.global.retry_timeout
    };
    s.now >= until || failing_since.is_some_and(is_due)
}

/// Keeps advancing slots in failsafe mode.
pub(crate) fn slots_without_store(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let view = failsafe::view_without_store(s)?;
    slots::decide(s, &view, why)
}

/// Demotes a primary that can read the store but could not renew its lease in time. The leader key may have expired during a bridge.
pub(crate) fn lost_lease(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    if s.global.pause
        || s.job.is_some()
        || s.memory.demotion.is_some()
        || !s.is_primary()
        || !s.server.process.is_alive()
        || !is_out_of_time(s)
        || failsafe::stays(s, why)
    {
        return None;
    }
    why.record(
        Rule::LeaseNotRenewed,
        "the leader lock could not be renewed within retry_timeout",
    );
    why.summary("demoting self because DCS is not accessible and I was a leader");
    Some(demote(s, DemotionMode::Offline))
}

/// Demotes a primary that was deposed, also if a pause has begun since. It would stay suspended, and the next agent would resume it.
pub(crate) fn deposed(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if !s.is_deposed(cluster) {
        return None;
    }
    why.record(
        Rule::FollowDemote,
        "another member has taken over while this primary did not respond",
    );
    why.summary("demoting self because i do not have the lock and i was a leader");
    Some(demote(s, DemotionMode::ImmediateNoLock))
}

/// Aborts a promotion that continues without the lock, also in pause. The previous agent or this one may have requested it. Other members
/// may lead before it completes, and the server would accept writes before the next observation.
pub(crate) fn promotion_without_lock(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    if s.lease != Lease::None || !s.is_being_promoted() {
        return None;
    }
    let leader = match cluster.leader_name() {
        Some(leader) => format!("{leader} holds the lock"),
        None => "no member holds the lock".into(),
    };
    why.record(
        Rule::LeaderPromotionWithoutLock,
        format!("{leader}, and the server here was asked to promote"),
    );
    why.summary("demoting self because i do not have the lock and i am being promoted");
    Some(demote(s, DemotionMode::ImmediateNoLock))
}
