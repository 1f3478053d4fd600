//! Rules for a standby cluster. Its leader streams from a remote primary or reads its archive, and is never promoted. The other members
//! stream from the leader.
//!
//! A cluster can change its type online. If `standby_cluster` is added to the dynamic configuration, the primary shuts down cleanly and
//! restarts as the standby leader. If the section is removed, the standby leader is promoted. Neither moves the leader key.

pub(crate) mod machine;
pub(crate) mod remote;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use primacy_model::link::SWITCH_KEY;
use primacy_model::{Cluster, Member};

use crate::decision::{DemotionMode, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::leader::history;
use crate::operation::state::PendingOperation;
use crate::race::members::{everybody, failover_limitation, member_url};
use crate::race::position::WalPosition;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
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
    if matches!(step, Step::Wait | Step::WaitUntil(_))
        && let Some(step) =
            clear_sync(s, cluster, why).or_else(|| history::forget_abandoned(s, cluster, why))
    {
        return step;
    }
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

/// Deletes the `/sync` of the site's last primary, which would keep all members outside it from being promoted.
///
/// `switchover-site` needs the key in two places. In the demoted site, it shows which members have all commits. In the other site, the
/// command writes one for the standby leader just before the promotion.
fn clear_sync(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let version = cluster.sync.version.filter(|_| cluster.sync.is_active())?;
    let is_switching = cluster
        .config
        .as_ref()
        .is_some_and(|it| it.value.contains_key(SWITCH_KEY));
    let is_for_promotion = s.memory.link.was_sync_cleared && cluster.sync.has_leader(s.me());
    if is_switching || is_for_promotion {
        return None;
    }
    why.record(
        Rule::SyncOff,
        "a standby cluster has no synchronous standbys",
    );
    why.summary("clearing /sync of the former primary");
    Some(Step::Store(StoreStep::DeleteSync(version)))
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
    } else if is_overtaken(s, cluster)? {
        "I receive no WAL, and another member has more"
    } else {
        return Ok(None);
    };
    why.record(Rule::StandbyClusterGiveUp, reason);
    why.summary(format!("released leader key voluntarily: {reason}"));
    Ok(Some(Step::Store(StoreStep::ReleaseLeader { optime: None })))
}

/// Returns whether a candidate has WAL that this standby leader has stopped receiving. A new copy is such a candidate after the remote
/// primary has removed the WAL that the others need. A promotion of this member would give up that candidate's commits.
fn is_overtaken(s: &Situation<'_>, cluster: &Cluster) -> RuleResult<bool> {
    let Some((wal, (_, moved))) = s.wal().zip(s.memory.race.wal_moved) else {
        return Ok(false);
    };
    // A member that reads the archive is ahead for moments, and ahead of a delayed standby leader for ever.
    let is_delayed =
        (s.global.standby_cluster.iter()).any(|it| it.recovery_min_apply_delay.is_some());
    let is_stalled = !link::streams(s) && moved.is_none_or(|at| s.now.since(at) >= s.global.ttl);
    if !is_stalled || is_delayed || s.global.pause {
        return Ok(false);
    }
    let mine = WalPosition::of(wal);
    // Patroni does not say whether its member has the commits of a test or a split brain.
    let is_ahead = |it: &&Member| {
        let position = (it.data.xlog_location).map(|lsn| WalPosition::new(it.data.timeline, lsn));
        it.data.release.is_some()
            && !it.data.may_have_diverged
            && it.data.withdrawn.is_none()
            && !it.data.tags.nofailover()
            && position.is_some_and(|it| it.is_ahead_of(mine))
    };
    let ahead = s.others(cluster).filter(is_ahead);
    let ahead: BTreeMap<_, _> = ahead.filter_map(member_url).collect();
    if ahead.is_empty() {
        return Ok(false);
    }
    let Some(peers) = s.peers else {
        return Err(NeedsPeerReports(everybody(s, cluster, ahead)));
    };
    let mut reports = ahead.keys().filter_map(|name| peers.get(name)?.as_ref());
    Ok(reports.any(|it| {
        it.in_recovery
            && failover_limitation(it).is_none()
            && WalPosition::of_peer(it).is_ahead_of(mine)
    }))
}
