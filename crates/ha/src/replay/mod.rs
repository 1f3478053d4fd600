//! Estimates how long a standby needs to replay the WAL that it has received. PostgreSQL accepts no writes before that.
//!
//! An estimate only delays a step, or chooses among members that the other rules permit. A wrong one costs time, and never a commit.

mod meter;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use primacy_model::api::Positions;
use primacy_model::{Cluster, Lsn, Member, WalSender, WalStatus, readable_size};

use crate::race::state::PeerReport;
use crate::situation::Situation;

pub use meter::ReplayMeter;

/// The size of a WAL page. A smaller backlog counts as none.
const PAGE: u64 = 8192;
/// Bytes per second of a replay that was not measured.
const ASSUMED_RATE: u64 = 128 << 20;
/// Minimum backlog behind a hold that delays a switchover. A cold disk needs seconds for it.
const MIN_BLOCKED_BACKLOG: u64 = 4 << 20;
/// Maximum part of a WAL record for whose rest replay plausibly waits. With more, the startup process is frozen in that wait.
const MAX_PARTIAL_RECORD: u64 = 32 << 20;
/// Maximum time for which a candidate leaves a free lock to one without replay lag, which may have lost the store.
const YIELD_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum bytes by which a new synchronous standby may trail the one that it replaces. Commits wait until it has them.
const MAX_FLUSH_LAG: u64 = 1 << 20;

/// The WAL that a standby has yet to replay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Replay {
    /// Bytes that are received, and not replayed.
    pub backlog: u64,
    /// Replay waits for something that a promotion ends: a delay, a pause, a query, or the rest of a record.
    pub is_held: bool,
    /// `recovery_min_apply_delay` is set, so no wait ends the hold.
    pub is_delayed: bool,
    pub rates: Option<ReplayRates>,
}

/// Bytes per second, in the last seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayRates {
    pub replayed: u64,
    pub received: u64,
}

impl Replay {
    /// The backlog at which a measurement begins. A healthy standby of a busy primary usually has less.
    pub const MIN_BACKLOG: u64 = 64 << 10;
    /// Maximum time of a replay that forecasts and choices ignore. The other steps of a promotion take as long.
    pub const SHORT: Duration = Duration::from_millis(500);

    pub fn of(wal: &WalStatus, rates: Option<ReplayRates>) -> Self {
        if wal.is_primary() {
            return Replay::default();
        }
        let backlog = wal.replay_lsn.behind(wal.receive_lsn);
        let is_held = wal.replay_paused
            || wal.apply_delay.is_some()
            || wal.replay_awaits_query
            || wal.replay_awaits_wal && backlog <= MAX_PARTIAL_RECORD;
        Replay {
            backlog,
            is_held,
            is_delayed: wal.apply_delay.is_some(),
            rates,
        }
    }

    /// Reads a member's status. Patroni and earlier releases report only the positions and a pause.
    pub fn reported(xlog: &Positions) -> Self {
        let positions = xlog.replayed_location.zip(xlog.received_location);
        let rates = xlog.replay_rate.zip(xlog.receive_rate);
        Replay {
            backlog: positions.map_or(0, |(at, end)| at.behind(end)),
            is_held: xlog.paused || xlog.replay_held,
            is_delayed: xlog.replay_delayed,
            rates: rates.map(|(replayed, received)| ReplayRates { replayed, received }),
        }
    }

    /// Adds the fields that Patroni lacks to a status, if there is a backlog or a delay.
    pub fn add_to(&self, xlog: &mut Positions) {
        xlog.replay_delayed |= self.is_delayed;
        match self.rates {
            _ if self.backlog < PAGE || xlog.paused => {}
            _ if self.is_held => xlog.replay_held = true,
            Some(it) => {
                (xlog.replay_rate, xlog.receive_rate) = (Some(it.replayed), Some(it.received))
            }
            None => {}
        }
    }

    /// Returns whether replay is working off a backlog, so that its rate can be measured.
    pub fn is_busy(&self) -> bool {
        self.is_behind() && (self.backlog >= Self::MIN_BACKLOG || self.rates.is_some())
    }

    /// Returns whether waiting may shorten a promotion. No rate predicts the rest: a megabyte of VACUUM's WAL reads 140 MB of tables.
    pub(crate) fn is_behind(&self) -> bool {
        self.backlog >= PAGE && !self.is_held
    }

    /// Returns the bytes by which the backlog must shrink to count as progress.
    pub(crate) fn least_progress(&self) -> u64 {
        (self.backlog / 100).clamp(1, Self::MIN_BACKLOG / 2)
    }

    /// Returns the time that replay adds to a promotion, or zero if it is [short](Self::SHORT).
    pub fn time(&self) -> Duration {
        let rates = self.rates.filter(|_| self.is_busy());
        let time = self.time_at(rates.map_or(ASSUMED_RATE, |it| it.replayed));
        if time > Self::SHORT {
            time
        } else {
            Duration::ZERO
        }
    }

    /// Returns the time until the backlog is gone while the primary writes, or `None` if it does not shrink.
    pub fn catch_up_time(&self) -> Option<Duration> {
        let rates = self.rates.filter(|_| self.is_busy())?;
        let gain = rates.replayed.saturating_sub(rates.received);
        // A smaller difference is noise.
        (gain > (rates.replayed / 10).max(self.least_progress() / 4)).then(|| self.time_at(gain))
    }

    /// Returns whether replay works, and yet the backlog grows by more than 2 % per second.
    pub(crate) fn is_growing(&self) -> bool {
        let rates = self.rates.filter(|it| self.is_busy() && it.replayed > 0);
        rates.is_some_and(|it| it.received.saturating_sub(it.replayed) > self.backlog / 50)
    }

    /// Returns whether replay is held with a backlog that may take long. Its rate is unknown until it continues.
    pub fn is_blocked(&self) -> bool {
        self.is_held && self.backlog >= MIN_BLOCKED_BACKLOG
    }

    /// Returns whether replay is slow, or has not been measured yet.
    pub fn may_take_long(&self) -> bool {
        self.is_busy() && (self.rates.is_none() || !self.time().is_zero())
    }

    /// A replay that stands still counts with one page per second.
    fn time_at(&self, rate: u64) -> Duration {
        Duration::from_millis(self.backlog.saturating_mul(1000) / rate.max(PAGE))
    }
}

impl fmt::Display for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of WAL", readable_size(self.backlog))?;
        match self.rates.filter(|_| self.is_busy()).map(|it| it.replayed) {
            Some(0) => write!(f, " (no progress now)"),
            Some(rate) => write!(
                f,
                " (about {:.0} s at {}/s)",
                self.time().as_secs_f64(),
                readable_size(rate)
            ),
            None => Ok(()),
        }
    }
}

/// Returns why this standby does not replace a silent leader yet. Replay continues meanwhile, so the wait costs nothing if the leader is
/// lost. If the leader returns, it saves the rest of the outage.
pub(crate) fn delays_takeover(s: &Situation<'_>) -> Option<String> {
    let replay = s.memory.replay.current;
    replay
        .is_behind()
        .then(|| format!("this member must first replay {replay}"))
}

/// Returns whether this candidate leaves the free lock to one that is its equal in all other respects.
pub(crate) fn yields_to(s: &Situation<'_>, peer: &PeerReport) -> bool {
    let (mine, since) = (s.memory.replay.current, s.memory.race.unlocked_since);
    let limit = YIELD_TIMEOUT + s.global.primary_race_backoff;
    !mine.time().is_zero()
        && peer.replay.time().is_zero()
        && peer.replay.backlog < mine.backlog / 2
        && since.is_none_or(|since| s.now.since(since) < limit)
}

/// Returns whether the replay of a synchronous standby lags, and one of the `candidates` should take its place.
pub(crate) fn should_be_replaced(
    member: &Member,
    sender: &WalSender,
    candidates: &[(&Member, &WalSender, Lsn)],
    cluster: &Cluster,
) -> bool {
    let is_better = |(other, theirs, _): &(&Member, &WalSender, Lsn)| {
        let flushed = theirs.flush_lsn.zip(sender.flush_lsn);
        !other.data.has_replay_lag
            && theirs.replay_lsn > sender.replay_lsn
            && flushed.is_some_and(|(theirs, own)| theirs.behind(own) <= MAX_FLUSH_LAG)
    };
    // The candidate of a switchover must stay in `/sync`.
    let chosen = cluster
        .failover
        .as_ref()
        .and_then(|it| it.candidate.as_ref());
    member.data.has_replay_lag && chosen != Some(&member.name) && candidates.iter().any(is_better)
}
