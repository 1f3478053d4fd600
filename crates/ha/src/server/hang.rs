//! Handles a server that runs but does not respond, for example because of a frozen postmaster or hung storage. A persistent hang causes a
//! failover if there is a candidate.

use std::time::Duration;

use primacy_model::{Cluster, Probes, Process};

use crate::decision::{DemotionMode, Step, StoreStep};
use crate::leader::demotion::demote_within;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::switchover::candidates::anybody_can_take_over;

/// Time between checks for a candidate while the leader's server hangs.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Default for a hang that stops clients, if a failover loses nothing. Storage that changes its path or its controller stalls for less.
const LOSSLESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the immediate shutdown of a hung server. It takes milliseconds if the signal has any effect.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum time for a killed server to exit before it counts as blocked on disk I/O. If it exits in time, the leader restarts it.
const EXIT_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the probes that show a hang, and for how long. While WAL is still flushed, an unresponsive disk is only busy.
fn symptoms(probes: &Probes) -> impl Iterator<Item = (&'static str, Duration)> + use<> {
    let mut symptoms = *probes;
    symptoms.disk = probes.disk.map(|disk| disk.min(probes.wal_still));
    symptoms.unanswered()
}

/// Returns the probe that has shown a hang for longest, and that time.
pub(crate) fn verdict(probes: &Probes) -> Option<(&'static str, Duration)> {
    symptoms(probes).max_by_key(|(_, since)| *since)
}

/// Returns the time for which this probe may stay unanswered.
///
/// The shorter defaults apply only if clients certainly wait, and a failover would end that. Open sessions may work beside a slow disk or
/// failing logins, and the load of a saturated server would follow the failover.
fn limit(s: &Situation<'_>, cluster: &Cluster, probe: &str) -> Duration {
    let global = s.global;
    let is_certain = !s.server.probes.is_saturated && !matches!(probe, "disk" | "login");
    if global.has_primary_hang_timeout || !is_certain {
        return global.primary_hang_timeout;
    }
    let is_lossless = s.wants_sync()
        && s.memory.start.commits_wait
        && cluster.sync.has_leader(s.me())
        && s.can_rewind();
    match is_lossless {
        true => LOSSLESS_TIMEOUT,
        // The shortest stall after which Patroni fails over.
        false => (global.ttl.saturating_sub(global.loop_wait))
            .max(LOSSLESS_TIMEOUT)
            .min(global.primary_hang_timeout),
    }
}

/// Returns the probe that reaches its limit first, the time of its silence, and that limit.
fn most_urgent(s: &Situation<'_>, cluster: &Cluster) -> Option<(&'static str, Duration, Duration)> {
    symptoms(&s.server.probes)
        .map(|(probe, hung)| (probe, hung, limit(s, cluster, probe)))
        .min_by_key(|(_, hung, limit)| limit.saturating_sub(*hung))
}

/// Returns the time until the leader's hang reaches its limit, if it has not yet.
pub(crate) fn time_left(s: &Situation<'_>, cluster: &Cluster) -> Option<Duration> {
    let (_, hung, limit) = most_urgent(s, cluster).filter(|_| cluster.is_led_by(s.me()))?;
    (hung < limit).then(|| limit - hung)
}

/// Returns the leader's step if its server has hung for `primary_hang_timeout`.
pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    let Some((probe, hung, limit)) = most_urgent(s, cluster) else {
        return Ok(None);
    };
    if s.global.pause
        || limit.is_zero()
        || !cluster.is_led_by(s.me())
        || !matches!(s.server.process, Process::Running(_))
    {
        return Ok(None);
    }
    let compared = |relation: &str| {
        format!(
            "no answer to the {probe} probe for {} s {relation} primary_hang_timeout {} s",
            hung.as_secs(),
            limit.as_secs()
        )
    };
    if hung < limit {
        why.record(Rule::HangNoResponse, compared("<"));
        return Ok(None);
    }
    why.record(Rule::HangNoResponse, compared(">="));
    if !anybody_can_take_over(s, cluster, why)? {
        why.summary(format!(
            "PostgreSQL hangs ({probe}), and no member can take over: {} keeps the leader lock",
            s.me()
        ));
        return Ok(Some(Step::WaitUntil(s.now + CHECK_INTERVAL)));
    }
    why.summary(format!("demoting self because PostgreSQL hangs ({probe})"));
    Ok(Some(give_up()))
}

/// Stops a server that may ignore the stop signal. SIGKILL follows.
pub(crate) fn give_up() -> Step {
    demote_within(DemotionMode::Immediate, Some(STOP_TIMEOUT))
}

/// Returns a reason if the postmaster does not react to a fast stop. Only new connections show that: a stopping server rejects them,
/// however long its checkpoint takes. A failover and the agent's shutdown accept a loss, and so wait only for `retry_timeout`.
pub(crate) fn stop_is_stuck(s: &Situation<'_>, cluster: &Cluster) -> Option<String> {
    let is_failover = (cluster.failover.as_ref()).is_some_and(|it| !it.is_switchover());
    let mut limit = (s.global.primary_hang_timeout, "primary_hang_timeout");
    if is_failover || s.memory.shutdown.is_some() {
        limit = limit.min((s.global.retry_timeout, "retry_timeout"));
    }
    let ((limit, setting), hung) = (limit, s.server.probes.connection?);
    (!limit.is_zero() && hung >= limit).then(|| {
        format!(
            "no answer to the connection probe for {} s >= {setting} {} s: PostgreSQL ignores the stop request",
            hung.as_secs(),
            limit.as_secs()
        )
    })
}

/// Handles a killed server that has not exited. Exiting takes milliseconds unless it is blocked on disk I/O.
pub(crate) fn dying(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    why.record(
        Rule::HangBlockedExit,
        "the killed server accepts no writes, but must exit before another one starts",
    );
    let time_limit = s.memory.start.dying_since.unwrap_or(s.now) + EXIT_INTERVAL;
    if s.now < time_limit {
        why.summary("waiting for the killed PostgreSQL to end");
        return Step::WaitUntil(time_limit);
    }
    if cluster.is_led_by(s.me()) {
        why.summary("released leader key voluntarily: the disk does not let PostgreSQL end");
        return Step::Store(StoreStep::ReleaseLeader { optime: None });
    }
    why.summary("waiting for the disk to let the killed PostgreSQL end");
    Step::Wait
}

/// Returns a reason not to race if the server hangs, because it could not be promoted.
pub(crate) fn failover_limitation(s: &Situation<'_>) -> Option<String> {
    let (probe, hung) = s
        .server
        .probes
        .unanswered()
        .max_by_key(|(_, since)| *since)?;
    Some(format!(
        "PostgreSQL has not answered the {probe} probe for {} s",
        hung.as_secs()
    ))
}
