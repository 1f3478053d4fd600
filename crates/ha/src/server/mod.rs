//! The local PostgreSQL server: its data, its start, and its failures.

pub(crate) mod changed_files;
mod crash;
pub(crate) mod data;
pub(crate) mod final_wal;
pub(crate) mod foreign_start;
pub(crate) mod foreign_stop;
pub(crate) mod hang;
pub(crate) mod in_flight;
pub(crate) mod read_only;
pub(crate) mod recover;
pub(crate) mod restore;
pub(crate) mod starting;
pub(crate) mod state;
pub(crate) mod successors;
#[cfg(test)]
mod tests;

use primacy_model::{Cluster, Lsn, Role, Timeline};

use self::state::StartOptions;
use crate::decision::{Step, StoreStep};
use crate::reasons::{Reasons, RuleResult};
use crate::rewind::state::RewindState;
use crate::rules::Rule;
use crate::situation::{Situation, StoreView};
use crate::{follow, lost_wal, promotion};

pub(crate) fn start_options(s: &Situation<'_>) -> StartOptions {
    let is_unverified = s.memory.divergence.withholds_archive();
    let StoreView::Seen(cluster) = s.store else {
        return StartOptions {
            is_unverified,
            keeps_restore: restore::is_restore(s),
            skips_archive: s.memory.upgrade.withholds_archive,
            ..StartOptions::default()
        };
    };
    let leader_timeline = follow::primary_timeline(cluster).filter(|_| !cluster.is_led_by(s.me()));
    StartOptions {
        is_unverified,
        leader_timeline,
        last_position: last_position(s, cluster).filter(|_| leader_timeline.is_none()),
        keeps_restore: restore::is_kept(s, cluster),
        skips_archive: promotion::reason_to_skip_archive(s, cluster).is_some()
            || s.memory.upgrade.withholds_archive,
    }
}

/// Returns what the last primary has published. The record is outdated after a later promotion, also in another site.
fn last_position(s: &Situation<'_>, cluster: &Cluster) -> Option<(Timeline, Lsn)> {
    let flushed = lost_wal::published(cluster, s.server)?;
    let is_current =
        s.global.standby_cluster.is_none() && cluster.timeline() <= Some(flushed.timeline);
    is_current.then_some((flushed.timeline, *flushed.members.get(&flushed.primary)?))
}

/// Handles a failed start. A leader releases the lock, and any member retries after `loop_wait`.
pub(crate) fn failed_start(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let failed_at = s.memory.start.failed_at?;
    if s.server.process.is_alive() {
        return None;
    }
    let retry_at = failed_at + s.global.loop_wait;
    if s.now >= retry_at {
        return None;
    }
    why.summary("failed to start postgres");
    if cluster.is_led_by(s.me()) {
        why.record(
            Rule::StartFailed,
            "PostgreSQL failed to start here: another member should take over",
        );
        return Some(Step::Store(StoreStep::ReleaseLeader { optime: None }));
    }
    why.record(
        Rule::StartFailed,
        "PostgreSQL failed to start; the next try is after loop_wait",
    );
    Some(Step::WaitUntil(retry_at))
}

/// Decides the next step if no postmaster runs.
pub(crate) fn process_absent(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Step> {
    if !s.global.pause {
        return recover::decide(s, cluster, why);
    }
    if cluster.is_led_by(s.me()) {
        why.record(Rule::PauseStopped, "paused, and PostgreSQL does not run");
        why.summary("PAUSE: removed leader lock because postgres is not running");
        return Ok(Step::Store(StoreStep::ReleaseLeader { optime: None }));
    }
    if was_stopped_here(s) {
        why.record(
            Rule::PauseStoppedByAgent,
            "paused, and the agent stopped the server itself: to hand over, rewind or copy it",
        );
        return recover::decide(s, cluster, why);
    }
    why.record(
        Rule::PauseStopped,
        "paused: a stopped server is not started",
    );
    why.summary("PAUSE: postgres is not running");
    Ok(Step::Wait)
}

/// Returns whether the agent itself stopped the server for an unfinished operation. The agent completes those even in pause.
pub(crate) fn was_stopped_here(s: &Situation<'_>) -> bool {
    let handed_over = s.memory.demotion.is_some_and(|demotion| demotion.stopped);
    handed_over
        || s.memory.start.copied
        || match s.memory.divergence.state() {
            RewindState::Succeeded => true,
            RewindState::Needed => s.can_repair_divergence(),
            RewindState::Check { .. } | RewindState::AwaitingReplay => {
                s.can_repair_divergence() && s.memory.role == Role::Demoted
            }
            RewindState::Initial | RewindState::NotNeeded | RewindState::Failed => false,
        }
}
