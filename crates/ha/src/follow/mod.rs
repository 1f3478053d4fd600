//! Chooses and changes the upstream of a standby.

mod archive;
mod raise_parameters;
pub(crate) mod state;
#[cfg(test)]
mod tests;
pub(crate) mod upstream;

use std::time::Duration;

use primacy_model::{Cluster, Process, Role, State, Timeline};

use self::upstream::reachable;
use crate::decision::{DemotionMode, Job, LocalStep, LogLevel, Step, Upstream};
use crate::leader::demotion::demote;
use crate::lease::state::Lease;
use crate::reasons::{Reasons, RuleResult};
use crate::rewind::state::RewindState;
use crate::rules::Rule;
use crate::server::restore;
use crate::situation::Situation;
use crate::{operation, rewind, slots};

pub(crate) use upstream::upstream;

/// Time between checks whether the WAL receiver has exited.
const RECEIVER_INTERVAL: Duration = Duration::from_millis(200);

/// Time between two attempts to connect to the upstream at once. PostgreSQL tries by itself as well.
pub(crate) const RECONNECT_INTERVAL: Duration = Duration::from_secs(2);

/// Time between observations of a standby that accepts no connections yet.
const OPENING_INTERVAL: Duration = Duration::from_secs(1);

/// Time between observations of a standby from which the archive is withheld.
const ARCHIVE_HOLD_INTERVAL: Duration = Duration::from_secs(1);

/// Decides the next step while another member holds the lock.
pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> RuleResult<Step> {
    let leader = cluster
        .leader_name()
        .map_or("no member", |name| name.as_str());
    if s.is_primary() && !may_follow_in_pause(s) {
        if s.global.pause {
            why.record(Rule::FollowPaused, "paused: a second primary is tolerated");
            why.summary("PAUSE: continue to run as primary without lock");
            return Ok(Step::Wait);
        }
        why.record(
            Rule::FollowDemote,
            format!("{leader} holds the lock, and I am a primary"),
        );
        why.summary(format!(
            "demoting self because i do not have the lock and i was a leader; lock owner: {leader}"
        ));
        debug_assert!(s.lease == Lease::None || cluster.leader_name() != Some(s.me()));
        return Ok(demote(s, DemotionMode::ImmediateNoLock));
    }
    Ok(keep_following(s, cluster, why))
}

fn may_follow_in_pause(s: &Situation<'_>) -> bool {
    s.global.pause
        && s.can_repair_divergence()
        && s.memory.divergence.state() == RewindState::Needed
}

/// Decides the next step of a standby, with or without a leader.
pub(crate) fn keep_following(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    if let Some(step) = restore::while_running(s, cluster, why) {
        return step;
    }
    if let Some(step) = set_apart(s, cluster, why) {
        return step;
    }
    let is_requested =
        s.memory.divergence.state() != RewindState::Initial || rewind::awaits_remote(s);
    if (is_requested || !s.global.pause)
        && let Some(step) = rewind::decide(s, cluster, why)
    {
        return step;
    }
    if let Some(wal) = s.wal()
        && wal.replay_paused
        // Resuming would end the recovery of a restore, and make it a primary.
        && !s.server.restore
        && !s.global.pause
        && s.server.major_version.is_some_and(|major| major >= 14)
    {
        if let Some(step) = raise_parameters::decide(s, cluster, why) {
            return step;
        }
        why.record_and_log(
            Rule::FollowResumeReplay,
            LogLevel::Warning,
            "resuming replay, which was paused by hand. To keep it paused, use `primacy pause`",
        );
        why.summary("resuming replay");
        return Step::Local(LocalStep::ResumeReplay);
    }
    if rewind::is_to_be_compared(s) {
        why.record(Rule::DivergenceCompare, "not compared with the leader yet");
    } else if rewind::is_to_be_promoted(s, cluster) {
        // The promotion may create a twin of the local timeline, whose WAL PostgreSQL would accept from its current upstream.
        let theirs = cluster.leader_member().and_then(|it| it.data.timeline);
        if theirs.is_some_and(|it| Some(it) < s.wal().and_then(|wal| wal.timeline_in_use()))
            && let Some(step) = point_at(s, cluster, &Upstream::Nobody, why)
        {
            return step;
        }
        why.record(
            Rule::DivergenceWaitPromotion,
            "the leader is not promoted yet: keeping the current upstream",
        );
    } else if let Some(step) = point_at(s, cluster, &upstream(s, cluster), why) {
        return step;
    }
    if let Some(step) = reconnect(s, cluster, why) {
        return step;
    }
    if let Some(step) = slots::decide(s, cluster, why) {
        return step;
    }
    if rewind::keeps_data(s, cluster) {
        why.summary("the local WAL has diverged, and this member keeps its data: it may be the only copy of commits");
        return Step::Wait;
    }
    if s.has_diverged() && cluster.leader_name().is_some() {
        why.record(
            Rule::DivergenceUnrepairable,
            "neither pg_rewind nor the configuration repairs the local WAL",
        );
        why.summary(
            "the local WAL has diverged and cannot be repaired automatically; run `reinit` for this member",
        );
        return Step::Wait;
    }
    if s.is_closed_standby() && !cluster.is_unlocked() {
        why.record(
            Rule::FollowOpening,
            "PostgreSQL has not replayed enough WAL to accept connections",
        );
        why.summary("PostgreSQL is still starting up, waiting");
        return Step::WaitUntil(s.now + OPENING_INTERVAL);
    }
    why.summary(match cluster.leader_name() {
        Some(leader) => {
            format!(
                "no action. I am ({}), a secondary, and following a leader ({leader})",
                s.me()
            )
        }
        None => format!(
            "no action. I am ({}), a secondary, there is no leader",
            s.me()
        ),
    });
    match s.memory.follow.archive_hold {
        Some(_) => Step::WaitUntil(s.now + ARCHIVE_HOLD_INTERVAL),
        None => Step::Wait,
    }
}

/// Disconnects a diverged standby from all upstreams, and a possibly diverged standby from all but the leader. PostgreSQL would stream
/// incompatible WAL, and WAL that arrives during the comparison would never be compared.
fn set_apart(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if s.is_primary() {
        return None;
    }
    let apart = if s.has_diverged() || may_get_more_than_is_compared(s, cluster) {
        Upstream::Nobody
    } else if rewind::awaits_remote(s) {
        upstream(s, cluster)
    } else {
        return None;
    };
    if let Some(step) = point_at(s, cluster, &apart, why) {
        return Some(step);
    }
    if !s.has_diverged() && rewind::receives(s) {
        // PostgreSQL stops the receiver after it has replayed the received WAL.
        why.record(
            Rule::DivergenceWaitReceiver,
            "WAL still arrives from the former upstream",
        );
        why.summary("waiting for the WAL receiver to end before the comparison");
        return Some(Step::WaitUntil(s.now + RECEIVER_INTERVAL));
    }
    None
}

/// Returns whether the WAL must be compared with the leader's but may still arrive from another server.
fn may_get_more_than_is_compared(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let Some(leader) = cluster.leader_member() else {
        return false;
    };
    let following = s
        .memory
        .follow
        .configured
        .as_ref()
        .map(|(upstream, _)| upstream);
    // Before PostgreSQL 13, disconnecting needs a restart. Do that only if the upstream set by the previous agent is unknown.
    let reload = s.server.major_version.is_some_and(|major| major >= 13);
    rewind::is_to_be_compared(s)
        && !rewind::is_to_be_promoted(s, cluster)
        && following != reachable(leader).as_ref()
        && (reload || following.is_none())
}

/// Makes the running standby follow `upstream`, unless it already does.
fn point_at(
    s: &Situation<'_>,
    cluster: &Cluster,
    upstream: &Upstream,
    why: &mut Reasons,
) -> Option<Step> {
    let Process::Running(identity) = s.server.process else {
        return None;
    };
    if s.wal().is_none() && !s.is_closed_standby() {
        return None;
    }
    // When a leader retakes the lock, the leader key may appear before its member key.
    let unpublished =
        cluster.leader_member().is_none() && !s.local.tags.nostream() && !s.has_diverged();
    let apart = s.has_diverged()
        || rewind::is_to_be_compared(s)
        || rewind::awaits_remote(s)
        || rewind::awaits_leader(s, cluster);
    if *upstream == Upstream::Nobody
        && (s.global.pause && !apart || cluster.is_unlocked() || unpublished)
    {
        // Keeping the upstream while no member leads is harmless, and the standby still gets WAL from a primary that lost the store.
        return None;
    }
    if s.memory.follow.needs_restart.as_ref() == Some(upstream)
        || is_on_ended_timeline(s, cluster, upstream)
    {
        why.record(
            Rule::FollowRestart,
            "the change of upstream needs a restart",
        );
        why.summary("changing primary_conninfo and restarting");
        return Some(Step::StartJob(Job::Restart {
            upstream: Some(upstream.clone()),
            timeout: operation::time_limit(s),
        }));
    }
    if s.memory.follow.configured.as_ref() == Some(&(upstream.clone(), identity)) {
        return None;
    }
    let reason = match upstream {
        Upstream::Nobody if s.has_diverged() => {
            "not streaming: the WAL has diverged from the leader's".into()
        }
        Upstream::Nobody if apart => {
            "not streaming: the WAL must first be compared with the leader's".into()
        }
        _ => format!("following {upstream}"),
    };
    why.record(Rule::FollowUpstream, reason);
    why.summary(format!("following {upstream}"));
    Some(Step::Local(LocalStep::Follow(upstream.clone())))
}

/// Returns whether the standby was started on a fixed timeline, and the primary has a later one.
fn is_on_ended_timeline(s: &Situation<'_>, cluster: &Cluster, upstream: &Upstream) -> bool {
    let fixed = s.wal().and_then(|wal| wal.fixed_timeline);
    matches!(upstream, Upstream::Member { .. })
        && fixed.is_some()
        && fixed < primary_timeline(cluster)
}

/// Returns the timeline that the leader publishes, if the leader is a primary.
pub(crate) fn primary_timeline(cluster: &Cluster) -> Option<Timeline> {
    let leader = &cluster.leader_member()?.data;
    leader
        .timeline
        .filter(|_| leader.role == Some(Role::Primary))
}

/// After a lost connection, PostgreSQL waits for `wal_retrieve_retry_interval`, 5 s by default, before it connects again. The
/// upstream may be back earlier.
pub(crate) fn reconnect(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let (upstream, server) = s.memory.follow.configured.as_ref()?;
    let (name, reason) = match upstream {
        Upstream::Member { name, .. }
            if cluster.member(name)?.data.state == Some(State::Running) =>
        {
            (
                name.to_string(),
                format!("no WAL arrives, and {name} is running"),
            )
        }
        Upstream::Remote(remote) if remote.connection.is_some() => {
            (upstream.to_string(), "no WAL arrives".into())
        }
        _ => return None,
    };
    let tried_at = s.memory.follow.reconnected_at;
    if rewind::receives(s)
        || s.wal()?.receiver.is_some()
        || s.server.process != Process::Running(*server)
        || tried_at.is_some_and(|at| s.now.since(at) < RECONNECT_INTERVAL)
    {
        return None;
    }
    why.record(Rule::FollowReconnect, reason);
    why.summary(format!("connecting to {name} again"));
    Some(Step::Local(LocalStep::Reconnect))
}
