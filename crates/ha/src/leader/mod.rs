//! Rules for a member that holds the lock while PostgreSQL runs.

pub(crate) mod demotion;
pub(crate) mod history;
pub(crate) mod repair;
pub(crate) mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

use primacy_model::{Cluster, Role};

use self::demotion::demote;
use crate::decision::{BackgroundStep, DemotionMode, Job, Step, StoreStep};
use crate::lease::fence;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{link, lost_wal, promotion, replication, slots, standby_cluster, switchover, watchdog};

/// Time between observations during a promotion.
const PROMOTION_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> RuleResult<Step> {
    let primary = s.is_primary();
    let standby = s.global.standby_cluster.is_some();
    if s.global.pause && !primary && !standby && !s.may_be_promoted() {
        let chosen = cluster
            .failover
            .as_ref()
            .and_then(|request| request.candidate.as_ref());
        if chosen != Some(s.me()) {
            why.record(
                Rule::LeaderPaused,
                "paused, and the lock owner is not a primary",
            );
            why.summary("PAUSE: removed leader lock because postgres is not running as primary");
            return Ok(Step::Store(StoreStep::ReleaseLeader { optime: None }));
        }
    }
    if !s.lease.is_held(s.now) {
        why.record(Rule::LeaseUnconfirmed, "the lease is not confirmed");
        why.summary("waiting for the leader lock to be confirmed");
        return Ok(Step::Wait);
    }
    // The member keeps the lock, and starts its server read-only.
    if let Some(step) = link::stop_superseded(s, DemotionMode::DemoteCluster, why) {
        return Ok(step);
    }
    if (primary || !s.global.pause)
        && let Some(step) = switchover::leader_side(s, cluster, why)?
    {
        return Ok(step);
    }
    if standby {
        return Ok(standby_cluster::lead(s, cluster, why));
    }
    if let Some(step) = fence::before_leading(s, why) {
        return Ok(step);
    }
    if let Some(step) = watchdog::before_leading(s, why) {
        return Ok(step);
    }
    if let Some(ago) = s.memory.promotion.pre_promote_failure(s.now, s.global.ttl)
        && !primary
    {
        why.record(
            Rule::LeaderPrePromoteFailed,
            format!(
                "pre_promote failed {:.0} s ago, less than ttl {} s",
                ago.as_secs_f64(),
                s.global.ttl.as_secs()
            ),
        );
        why.summary("released leader key because pre_promote script failed");
        return Ok(Step::Store(StoreStep::ReleaseLeader { optime: None }));
    }
    if primary {
        Ok(lead(s, cluster, why))
    } else if let Some(step) = lost_wal::await_standbys(s, cluster, why)? {
        Ok(step)
    } else {
        Ok(promote(s, cluster, why))
    }
}

/// Decides the next step of a leader that is the primary.
fn lead(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    why.summary(format!(
        "no action. I am ({}), the leader with the lock",
        s.me()
    ));
    if let Some(step) = replication::maintain(s, cluster, why) {
        return step;
    }
    let Some(wal) = s.wal() else {
        let symptom = match s.server.probes.refused_logins.superuser {
            Some(reason) => format!("refuses the agent's login: {reason}"),
            None => "does not answer".into(),
        };
        why.summary(format!(
            "no action. I am ({}), the leader with the lock; PostgreSQL {symptom}",
            s.me()
        ));
        return Step::Wait;
    };
    if let Some(step) = history::decide(s, cluster, why) {
        return step;
    }
    if let Some(timeline) = wal.timeline
        && s.memory.promotion.checkpoint_done != Some(timeline)
        && !s.memory.promotion.checkpoint_running
        && wal.checkpoint_timeline != Some(timeline)
    {
        why.record(
            Rule::LeaderCheckpoint,
            format!("no checkpoint on timeline {timeline} yet"),
        );
        why.summary("making the first checkpoint after the promotion");
        return Step::Background(BackgroundStep::Checkpoint);
    }
    if let Some(step) = slots::decide(s, cluster, why) {
        return step;
    }
    why.summary(format!(
        "no action. I am ({}), the leader with the lock",
        s.me()
    ));
    replication::next_check(s, cluster)
}

/// Decides the next step of a leader that is not the primary yet.
fn promote(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    if s.memory.role == Role::Promoted {
        why.summary("waiting for the promotion to finish");
        return Step::WaitUntil(s.now + PROMOTION_INTERVAL);
    }
    if s.wal().is_none() {
        why.summary("waiting for postgres to answer before the promotion");
        return Step::WaitUntil(s.now + PROMOTION_INTERVAL);
    }
    if let Some(step) = link::before_promotion(s, why) {
        return step;
    }
    if let Some(problem) = replication::outdated_race(s, cluster) {
        why.record(Rule::LeaderSyncChanged, problem);
        if s.is_being_promoted() {
            why.summary("demoting self because /sync has changed since the leader race");
            return demote(s, DemotionMode::Immediate);
        }
        why.summary("released leader key voluntarily: /sync has changed since the leader race");
        return Step::Store(StoreStep::ReleaseLeader { optime: None });
    }
    if let Some(problem) = promotion::shrunken_wal(s, cluster) {
        why.record(Rule::LeaderWalShrunk, problem);
        why.summary(
            "released leader key voluntarily: PostgreSQL has less WAL than in the leader race",
        );
        return Step::Store(StoreStep::ReleaseLeader { optime: None });
    }
    if let Some(step) = replication::before_promotion(s, cluster, why) {
        return step;
    }
    why.record(Rule::LeaderPromote, "I hold the lock: promoting");
    why.summary("promoted self to leader by acquiring session lock");
    Step::StartJob(Job::Promote)
}
