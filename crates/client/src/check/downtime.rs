//! What replay lag, failsafe promises, and the routers' sessions add to the time without writes.

use std::time::Duration;

use primacy_ha::{Forecast, PeerReport, Replay};
use primacy_model::{Member, MemberName};

use super::Facts;

/// Time in which a former primary starts, and confirms the commits of its successor.
const REJOIN_TIME: Duration = Duration::from_secs(3);

/// The replay that a change of leader has to wait for.
#[derive(Debug, PartialEq, Eq)]
pub struct ReplayDelay {
    pub member: MemberName,
    pub replay: Replay,
    /// The time for which a switchover waits before it stops the primary. `None` if clients wait instead.
    pub catch_up: Option<Duration>,
}

impl ReplayDelay {
    pub(super) fn text(&self) -> String {
        let Self { member, replay, .. } = self;
        match self.catch_up {
            Some(time) => format!(
                "{member} must first replay {replay}. The switchover would wait about {} s for that, while the primary accepts writes.",
                whole_seconds(time)
            ),
            None if replay.is_blocked() => format!(
                "Writes may stop for longer: {member} must replay {replay} at an unknown rate, because its replay waits for a query, a pause, or a delay."
            ),
            None => format!(
                "Writes would wait until {member} has replayed {replay}. To shorten that, check its disk and its CPU, or slow down bulk writes."
            ),
        }
    }

    /// Returns the downtime of a failover that would otherwise take `usual`. Unless it is held, replay runs during the detection.
    pub(super) fn prolong(&self, usual: Duration) -> Duration {
        match self.replay.is_held {
            true => usual + self.replay.time(),
            false => usual.max(self.replay.time() + Forecast::PROMOTION_TIME),
        }
    }
}

pub(super) fn whole_seconds(time: Duration) -> u64 {
    time.as_secs_f64().ceil() as u64
}

impl Facts<'_> {
    pub(super) fn report_of(&self, name: &MemberName) -> Option<PeerReport> {
        PeerReport::of(&self.of(name)?.status)
    }

    fn replay_of(&self, name: &MemberName) -> Replay {
        self.report_of(name).map(|it| it.replay).unwrap_or_default()
    }

    fn delay_of(&self, member: &MemberName) -> Option<ReplayDelay> {
        let replay = self.replay_of(member);
        // The leader of a standby cluster is not promoted.
        let is_delay = (replay.is_blocked() || !replay.time().is_zero())
            && self.global.standby_cluster.is_none();
        is_delay.then(|| ReplayDelay {
            member: member.clone(),
            replay,
            catch_up: None,
        })
    }

    /// Returns whether a standby would not stream from a new primary for a long time. PostgreSQL first replays the WAL that it has.
    pub(super) fn holds_replay(&self, member: &Member) -> bool {
        self.profile(&member.name)
            .is_some_and(|it| it.replay_limit.is_some())
            || self
                .of(&member.name)
                .is_some_and(|it| it.status.xlog.as_ref().is_some_and(|it| it.paused))
    }

    /// Returns the longest replay of a possible winner, or of the first of the `standbys` that could confirm its commits.
    pub(super) fn failover_delay(
        &self,
        winners: &[MemberName],
        standbys: &[&Member],
    ) -> Option<ReplayDelay> {
        let first = standbys
            .iter()
            .map(|it| &it.name)
            .min_by_key(|it| self.replay_of(it).time());
        let delays = winners
            .iter()
            .chain(first)
            .filter_map(|it| self.delay_of(it));
        delays.max_by_key(|it| it.replay.time())
    }

    fn leader_awaits_candidates(&self) -> bool {
        self.cluster
            .leader_member()
            .is_some_and(|it| it.data.awaits_candidates)
    }

    pub(super) fn switchover_delay(&self, candidate: &MemberName) -> Option<ReplayDelay> {
        let delay = self.delay_of(candidate)?;
        let catch_up = delay
            .replay
            .catch_up_time()
            .filter(|_| self.leader_awaits_candidates());
        Some(ReplayDelay { catch_up, ..delay })
    }

    /// Returns the time for which the routers would hold their clients before the primary has stopped. It is rounded down, because
    /// [`Forecast::PROMOTION_TIME`] allows for a few sessions.
    fn hold_time(&self) -> Duration {
        let leader = self.cluster.leader_name().and_then(|it| self.of(it));
        let routers = leader.into_iter().flat_map(|it| &it.routers);
        Duration::from_secs(routers.map(|it| it.hold_ms).fold(0, u64::saturating_add) / 1000)
    }

    /// `standbys` are the members that could confirm commits, if the candidate needs one.
    pub(super) fn switchover_time(
        &self,
        candidate: &MemberName,
        standbys: Option<&[&Member]>,
    ) -> Duration {
        let is_ready =
            |it: &&Member| !self.cluster.is_led_by(&it.name) && self.delay_of(&it.name).is_none();
        let usual = match standbys.is_none_or(|it| it.iter().any(is_ready)) {
            true => Forecast::PROMOTION_TIME,
            false => Forecast::PROMOTION_TIME + REJOIN_TIME,
        } + self.hold_time();
        let replay = match self.switchover_delay(candidate) {
            Some(ReplayDelay {
                catch_up: Some(_), ..
            }) => Replay::SHORT,
            delay => delay.map(|it| it.replay.time()).unwrap_or_default(),
        };
        let has_promised = self
            .report_of(candidate)
            .is_some_and(|it| it.failsafe_active);
        match has_promised && !self.leader_awaits_candidates() {
            true => usual + replay.max(self.global.ttl),
            false => usual + replay,
        }
    }
}
