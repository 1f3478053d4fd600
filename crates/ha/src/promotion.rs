//! Ends a promotion that PostgreSQL does not finish. No client can write meanwhile. Without the agent's help, PostgreSQL could wait
//! indefinitely for queries, sleep after a missed signal, or exit at the same damaged file of the archive in every attempt.

use std::time::Duration;

use primacy_model::{Cluster, Lsn, Role};

use crate::decision::{DemotionMode, LogLevel, Step};
use crate::eligibility::excess_lag;
use crate::leader::demotion::demote;
use crate::machine::Machine;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::switchover;

/// Attempts before another member may try. The last one is made without the archive.
pub(crate) const MAX_ATTEMPTS: u32 = 3;

/// Time between two signals to a startup process that may have missed the last one.
pub const PROMOTION_WAKE_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for a promotion before its blockers are terminated. An unblocked promotion takes a tenth of it.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether to terminate the blockers of a promotion that was requested `elapsed` ago.
pub fn ends_promotion_blockers(elapsed: Duration) -> bool {
    elapsed >= BLOCKED_TIMEOUT
}

/// Returns why a stopped standby starts without `restore_command`, which may be what ends PostgreSQL. That applies only while the
/// cluster needs a primary.
///
/// A standby that has streamed the leader's WAL needs nothing from the archive. Any other one tries the archive twice: it has then
/// replayed all that the archive can deliver.
pub(crate) fn reason_to_skip_archive(s: &Situation<'_>, cluster: &Cluster) -> Option<&'static str> {
    let needs_primary = cluster.is_unlocked() || cluster.is_led_by(s.me());
    if !needs_primary || s.global.standby_cluster.is_some() {
        return None;
    }
    let attempts = s.memory.promotion.attempts;
    let is_optional = s.memory.promotion.archive_is_optional?;
    if attempts >= MAX_ATTEMPTS - 1 || is_optional && attempts > 0 {
        return Some("PostgreSQL has exited during its promotion");
    }
    (is_optional && s.memory.start.failed_at.is_some()).then_some("PostgreSQL did not start")
}

/// Returns why the leader race no longer holds for this standby: its server has restarted since, and now lags too much. A server that
/// still replays its own WAL wins the next race when it has caught up.
pub(crate) fn shrunken_wal(s: &Situation<'_>, cluster: &Cluster) -> Option<String> {
    let (raced, now) = (s.memory.race.position?, s.wal()?.position());
    let lag =
        excess_lag(now, cluster, s.global).filter(|_| now < raced && !s.is_being_promoted())?;
    Some(format!(
        "I raced with the WAL up to {raced}, and now have it up to {now}: lag {lag} > maximum_lag_on_failover {}",
        s.global.maximum_lag_on_failover
    ))
}

/// Lets another member lead if the promotion of this one has failed repeatedly, or cannot begin.
pub(crate) fn give_up(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    let attempts = s.memory.promotion.attempts;
    let is_pending = s.memory.role == Role::Promoted && s.server.process.is_alive();
    // A standby with a full disk starts, and then fails each session. The promotion waits for the agent's session.
    let fails_logins = s.server.probes.login.is_some() && s.wal().is_none() && !s.is_primary();
    if attempts < MAX_ATTEMPTS && !fails_logins
        || is_pending
        || s.global.pause
        || !switchover::failover_is_possible(s, cluster, None, why)?
    {
        return Ok(None);
    }
    let failure = match fails_logins {
        true => "PostgreSQL fails each new session before its promotion".into(),
        false => format!("the promotion has failed {attempts} times"),
    };
    why.record_and_log(
        Rule::LeaderPromotionFailed,
        LogLevel::Error,
        format!("{failure}, so another member may try. PostgreSQL's log contains the reason"),
    );
    why.summary("demoting self because the promotion has failed");
    Ok(Some(demote(s, DemotionMode::Immediate)))
}

impl Machine {
    /// Remembers whether the standby needs its archive. A server that was started again no longer shows what it has received.
    pub(crate) fn note_need_for_archive(&mut self) {
        let known = self.memory.promotion.archive_is_optional.is_some();
        let wal = self.server.wal.as_ref().filter(|_| self.view.is_some());
        if wal.is_some_and(|wal| wal.restore_command && (!known || wal.receive_lsn > Lsn::ZERO)) {
            self.memory.promotion.archive_is_optional = Some(self.may_skip_archive());
        }
    }

    /// Returns whether a promotion may give up on an archive that does not respond. It must not if the server gets its WAL from there,
    /// or lacks more than `maximum_lag_on_failover`: the archive may then have much more.
    pub fn may_skip_archive(&self) -> bool {
        let (Some(wal), Some(view)) = (&self.server.wal, &self.view) else {
            return false;
        };
        wal.receive_lsn >= wal.replay_lsn
            && excess_lag(wal.position(), view, &self.global).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promotion_is_woken_several_times_before_anything_is_ended() {
        let attempt = |number: u32| ends_promotion_blockers(PROMOTION_WAKE_INTERVAL * number);
        assert_eq!([1, 4, 5, 600].map(attempt), [false, false, true, true]);
    }
}
