//! Brings up a server that is not running.

use std::time::Duration;

use primacy_model::{Cluster, ControlState, Observation, Role, State};

use super::final_wal::FinalWal;
use super::{crash, restore};
use crate::decision::{DemotionMode, Job, LogLevel, Step, StoreStep, Upstream};
use crate::leader::demotion::demote;
use crate::reasons::{Reasons, RuleResult};
use crate::rewind::state::RewindState;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{follow, lost_wal, promotion, rewind, switchover};

/// Maximum time for which a stopped former leader waits for the promotion of its successor. Most promotions take a tenth of it.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> RuleResult<Step> {
    let leads = cluster.is_led_by(s.me()) && s.lease.is_held(s.now);
    if leads
        && s.global.primary_start_timeout == Duration::ZERO
        && s.memory.state == State::Crashed
        && switchover::failover_is_possible(s, cluster, None, why)?
    {
        why.record(
            Rule::StartFailover,
            "PostgreSQL died, primary_start_timeout is 0: another member takes over",
        );
        why.summary("stopped PostgreSQL to fail over after a crash");
        return Ok(demote(s, DemotionMode::Immediate));
    }
    if leads && switchover::failover_ends_start(s, cluster, why)? {
        return Ok(demote(s, DemotionMode::Immediate));
    }
    if let Some(step) = crash::decide(s, cluster, why)? {
        return Ok(step);
    }
    let Some(control) = &s.server.control else {
        why.record(Rule::StartControlFile, "the control file cannot be read");
        why.summary("waiting: the control file cannot be read");
        return Ok(Step::Wait);
    };
    if has_reset_wal(s.server) {
        why.record(
            Rule::StartResetWal,
            "the control file has wal_level = minimal, as after pg_resetwal",
        );
        why.summary("not starting PostgreSQL: this data cannot run as a standby");
        return Ok(match cluster.is_led_by(s.me()) {
            true => Step::Store(StoreStep::ReleaseLeader { optime: None }),
            false => Step::Wait,
        });
    }
    if let Some(step) = restore::start(s, cluster, why) {
        return Ok(step);
    }
    if control.state.is_a_primarys() && s.memory.own_wal.lost().is_none() {
        lost_wal::ask_standbys(s, cluster)?;
    }
    if let Some(reason) = promotion::reason_to_skip_archive(s, cluster) {
        why.record_and_log(
            Rule::StartWithoutArchive,
            LogLevel::Error,
            format!(
                "{reason}: starting without restore_command. PostgreSQL's log names the file or the command that failed; repair the archive, or make a new base backup"
            ),
        );
    }
    let died_as_primary = control.state.is_a_primarys()
        && s.memory.state == State::Crashed
        && s.memory.role == Role::Primary
        && !s.server.recovery_signal;
    if leads && s.global.primary_start_timeout > Duration::ZERO && died_as_primary {
        why.record(
            Rule::StartRestartPrimary,
            "the primary died and still holds the lock: starting it again",
        );
        why.summary("starting primary after failure");
        return Ok(Step::StartJob(Job::StartPrimary {
            timeout: s.global.primary_start_timeout,
        }));
    }
    if let Some(step) = crash_recovery(s, cluster, control.state, why) {
        return Ok(step);
    }
    if leads && s.global.standby_cluster.is_none() {
        why.record(
            Rule::StartReadOnly,
            "I hold the lock: starting read-only, the promotion follows",
        );
        why.summary("starting as readonly because i had the session lock");
        return Ok(Step::StartJob(Job::Start {
            upstream: Upstream::Nobody,
        }));
    }
    if !is_successor_late(s, cluster)
        && let Some(step) = rewind::decide(s, cluster, why)
    {
        return Ok(step);
    }
    let upstream = match rewind::is_to_be_compared(s) || rewind::is_to_be_promoted(s, cluster) {
        true => Upstream::Nobody,
        false => follow::upstream(s, cluster),
    };
    why.record(
        Rule::StartReplica,
        format!("starting as a replica of {upstream}"),
    );
    why.summary("starting as a secondary");
    Ok(Step::StartJob(Job::Start { upstream }))
}

/// Returns whether the successor of a clean stop may be lost. The former leader has all commits, and must run to take part in the next race.
fn is_successor_late(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let clean = s
        .memory
        .demotion
        .filter(|it| matches!(it.final_wal, Some(FinalWal::Checkpoint { .. })));
    let released_at = clean.and_then(|it| it.released_at);
    released_at.is_some_and(|at| s.now.since(at) >= PROMOTION_TIMEOUT)
        && rewind::is_to_be_promoted(s, cluster)
}

/// Returns whether the stopped server can only start as a primary. After a crash, the recovery writes the configured `wal_level`.
pub(crate) fn has_reset_wal(server: &Observation) -> bool {
    let control = server
        .control
        .as_ref()
        .filter(|_| !server.process.is_alive());
    control.is_some_and(|it| it.has_minimal_wal && it.state == ControlState::ShutDown)
}

/// Runs crash recovery. A primary without a clean shutdown needs it before it can be rewound, or take part in a race.
fn crash_recovery(
    s: &Situation<'_>,
    cluster: &Cluster,
    state: ControlState,
    why: &mut Reasons,
) -> Option<Step> {
    let crashed = matches!(
        state,
        ControlState::InProduction | ControlState::ShuttingDown | ControlState::InCrashRecovery
    );
    if !crashed || s.server.backup_label || s.memory.start.crash_recovery_tried {
        return None;
    }
    // A member that has lost WAL can get it back only as long as it has written no other.
    if !cluster.is_unlocked() && !s.can_rewind() || s.memory.own_wal.lost().is_some() {
        return None;
    }
    // The recovery ends with a checkpoint, after which the WAL has diverged in any case. If the leader has all WAL so far, a start as a
    // standby recovers as well, and needs no rewind.
    let leader = cluster.leader_member().filter(|it| it.name != *s.me());
    if let Some(leader) = leader
        && s.global.standby_cluster.is_none()
        && !s.memory.start.copied
    {
        let released_at = s.memory.demotion.and_then(|demotion| demotion.released_at);
        let may_compare = leader.data.role == Some(Role::Primary)
            || released_at.is_some_and(|at| s.now.since(at) < PROMOTION_TIMEOUT);
        match s.memory.divergence.state() {
            RewindState::NotNeeded => return None,
            _ if s.memory.divergence.is_unverifiable() => return None,
            RewindState::Initial | RewindState::Check { undecided: None } if may_compare => {
                if let Some(step) = rewind::decide(s, cluster, why) {
                    return Some(step);
                }
            }
            _ => {}
        }
    }
    why.record(
        Rule::StartCrashRecovery,
        "the control file shows a primary without a clean shutdown: recovering before anything else",
    );
    why.summary("doing crash recovery in a single user mode");
    Some(Step::StartJob(Job::CrashRecovery))
}
