//! Replaces a long crash recovery of the primary with a failover.
//!
//! A failover has costs that a recovery lacks: a new timeline, a rewind, and a standby less until then. So the leader hands over only if
//! that loses no commit and ends the outage earlier.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{Cluster, Member, Role, State, Timeline, readable_size};

use crate::decision::{DemotionMode, Step};
use crate::leader::demotion::demote;
use crate::machine::Machine;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::switchover;

/// The WAL that PostgreSQL is assumed to replay in a second, in bytes. A failover takes about that time.
const REPLAY_PER_SECOND: u64 = 128 << 20;
/// Time after a promotion in which a crash causes no failover. A query that has crashed one primary may crash the next one too, and
/// each failover takes a standby away until it is rewound.
const FAILOVER_INTERVAL: Duration = Duration::from_secs(600);

/// Returns the demotion of a crashed primary, if a synchronous standby can accept writes earlier.
pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    let Some(wal) = s.server.wal_to_recover else {
        return Ok(None);
    };
    let leads = cluster.is_led_by(s.me()) && s.lease.is_held(s.now);
    // In any other state, the agent has started the recovery itself, and has made this decision before.
    let has_crashed =
        s.memory.role == Role::Primary && matches!(s.memory.state, State::Running | State::Crashed);
    let applies = s.wants_sync() && !s.global.pause && !s.global.has_primary_start_timeout;
    if !leads || !has_crashed || !applies {
        return Ok(None);
    }
    // Near its end, a recovery must not be interrupted: its checkpoint removes WAL that pg_rewind needs.
    let elapsed = s.now.since(s.memory.start.since.unwrap_or(s.now));
    let left = wal.saturating_sub((elapsed.as_secs_f64() * REPLAY_PER_SECOND as f64) as u64);
    let recovery = format!(
        "crash recovery has about {} of WAL to replay",
        readable_size(left)
    );
    let (fails_over, reason) = match compare(s, cluster, left) {
        Err(obstacle) => (false, obstacle),
        Ok(_) if !switchover::anybody_can_take_over(s, cluster, why)? => {
            (false, "but no member can take over".into())
        }
        Ok(_) if s.global.synchronous_mode_strict && !successor_has_standby(s, cluster) => (
            false,
            "but in strict mode a new primary would wait for a standby".into(),
        ),
        Ok(gain) => (true, gain),
    };
    why.record(Rule::StartLongRecovery, format!("{recovery}, {reason}"));
    if !fails_over {
        return Ok(None);
    }
    why.summary("stopped PostgreSQL to fail over after a crash");
    Ok(Some(demote(s, DemotionMode::Immediate)))
}

/// Returns the gain of a failover over the replay of `wal` bytes, or the reason against it. It needs no reports of other members, which
/// would delay a short recovery.
fn compare(s: &Situation<'_>, cluster: &Cluster, wal: u64) -> Result<String, String> {
    let limit = readable_size(REPLAY_PER_SECOND);
    if wal < REPLAY_PER_SECOND {
        return Err(format!("less than the {limit} that justify a failover"));
    }
    if !s.memory.start.commits_wait || !cluster.sync.has_leader(s.me()) {
        return Err("but commits may not have waited for a standby".into());
    }
    if !s.can_rewind() {
        return Err("but pg_rewind could not repair this member after a failover".into());
    }
    if let Some(age) = since_promotion(s, cluster).filter(|age| *age < FAILOVER_INTERVAL) {
        return Err(format!(
            "but the last promotion was {} s ago, less than {} s",
            age.as_secs(),
            FAILOVER_INTERVAL.as_secs()
        ));
    }
    // Any of the candidates may win the race, and it replays all its WAL before it accepts writes.
    let backlog =
        |member: &Member| Some(member.data.replay_lsn?.behind(member.data.xlog_location?));
    let slowest = s
        .others(cluster)
        .filter(|member| cluster.sync.has_standby(&member.name) && !member.data.tags.nofailover())
        .filter_map(|member| Some((backlog(member)?, &member.name)))
        .max();
    let Some((backlog, name)) = slowest else {
        return Err("but no synchronous standby that may lead has published its replay".into());
    };
    let standby = format!("{name} has {}: a failover saves", readable_size(backlog));
    match wal.saturating_sub(backlog) >= REPLAY_PER_SECOND {
        true => Ok(format!("and {standby} at least {limit}")),
        false => Err(format!("but {standby} less than {limit}")),
    }
}

/// Returns the age of the primary's timeline, or `None` if it is the first one or has no date.
fn since_promotion(s: &Situation<'_>, cluster: &Cluster) -> Option<Duration> {
    let last = cluster.own_history().last();
    let recorded = last.map_or(Timeline(1), |entry| entry.timeline.next());
    if s.memory.last_timeline > Some(recorded) {
        // The primary has crashed before it could write `/history`.
        return Some(Duration::ZERO);
    }
    let promoted_at: Timestamp = last?.timestamp.as_ref()?.parse().ok()?;
    Some(s.wall.duration_since(promoted_at).unsigned_abs())
}

/// Returns whether another standby can confirm the commits of the next primary. One that has more WAL needs a rewind first.
fn successor_has_standby(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let reports = s.peers.into_iter().flatten();
    let standbys = reports
        .filter_map(|(name, report)| Some((name, report.as_ref()?)))
        .filter(|(_, report)| report.in_recovery && !report.tags.nosync());
    let candidates = standbys
        .clone()
        .filter(|(name, report)| cluster.sync.has_standby(name) && !report.tags.nofailover());
    let end = candidates.map(|(_, report)| report.position).max();
    let on_history = standbys.filter(|(_, report)| Some(report.position) <= end);
    // The successor is one of them.
    on_history.count() > 1
}

impl Machine {
    /// Remembers whether commits wait for standbys. A server that has crashed no longer shows that.
    pub(crate) fn note_commit_mode(&mut self) {
        if let Some(wal) = &self.server.wal {
            self.memory.start.commits_wait = wal.all_commits_wait();
        }
    }
}
