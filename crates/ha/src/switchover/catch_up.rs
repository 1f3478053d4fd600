//! Lets the successor of a switchover get ready while the primary still accepts writes.
//!
//! The leader needs only the positions that Patroni reports too. It keeps all its other duties meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{FailoverRequest, Lsn, MemberName, SwitchoverWait, Version, WalStatus};

use super::handover::Handover;
use super::{Due, due, successor};
use crate::forecast::Forecast;
use crate::race::state::PeerReport;
use crate::replay::{Replay, ReplayMeter};
use crate::situation::{Memory, Situation, StoreView};
use crate::time::Moment;

/// Minimum time to wait for a backlog that does not shrink. A longer wait would let it grow.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(5);
/// The same if the successor reports a growing backlog. Its rates may stem from a bulk write that has just ended.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for the slow rest of a backlog that has halved. VACUUM follows a bulk write, and its WAL may replay slower than clients write.
const TAIL_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum time for which blocked replay does not count as a standstill. It is the default of `max_standby_streaming_delay`.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for a candidate that confirms no WAL, or has stopped responding. A slow disk delays it for less.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a member that confirms no WAL, or does not read the request, remains the successor, if there is another one.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between the first two passes. A healthy standby of a busy primary confirms WAL within it.
const MIN_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two passes of a long wait.
const MAX_INTERVAL: Duration = Replay::SHORT;
/// Maximum number of postponed stops for one request. Each has delayed the routers' clients.
const MAX_POSTPONEMENTS: u32 = 2;

/// The stops for one request that ended before the signal, because clients had written a new backlog during the checkpoint or the drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Postponements {
    pub(crate) request: Version,
    pub(crate) count: u32,
}

impl Postponements {
    pub(crate) fn of(memory: &Memory, request: &FailoverRequest) -> u32 {
        let known = memory
            .postponements
            .filter(|it| it.request == request.version);
        known.map_or(0, |it| it.count)
    }
}

/// What the leader has seen of the candidates since a switchover became due.
#[derive(Clone, Debug, PartialEq)]
pub struct CatchUp {
    request: Version,
    since: Moment,
    /// When a member could last take over.
    possible_at: Moment,
    candidates: BTreeMap<MemberName, Progress>,
    successor: Option<MemberName>,
    pub(super) verdict: Verdict,
    /// The stop is postponed if the successor falls behind again before the signal.
    pub(crate) may_postpone: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Verdict {
    Ready,
    Wait(SwitchoverWait),
    /// The successor has not read the request yet, so it may be cut off from the store.
    Unread(MemberName),
    /// Further waiting gains nothing, for this reason.
    Futile(String),
    Refuse(String),
}

#[derive(Clone, Debug, PartialEq)]
struct Progress {
    /// Measures the distance from the candidate's replay to the end of the primary's WAL.
    meter: ReplayMeter,
    /// The end of the WAL at the last pass.
    end: Option<Lsn>,
    /// The candidate has replayed all WAL of the pass before that.
    keeps_up: bool,
    /// The distance at the first pass.
    first: Option<u64>,
    /// The smallest distance, and its time.
    nearest: (u64, Moment),
    first_blocked_at: Option<Moment>,
    has_walsender: bool,
    confirmed: Option<Lsn>,
    unconfirmed_since: Option<Moment>,
}

impl CatchUp {
    /// Maximum time for a candidate to replay the WAL of the checkpoint and the drain. The routers hold their clients meanwhile.
    pub const LAST_REPLAY_TIMEOUT: Duration = Duration::from_secs(1);

    /// Returns the state with the reports of this pass, or `None` unless this primary has a switchover to perform.
    pub(crate) fn next(s: &Situation<'_>) -> Option<CatchUp> {
        let StoreView::Seen(cluster) = s.store else {
            return s.memory.catch_up.clone().filter(|_| s.is_primary());
        };
        let request = cluster.failover.as_ref()?;
        let applies = request.leader.as_ref() == Some(s.me())
            && cluster.is_led_by(s.me())
            && s.is_primary()
            && s.job.is_none();
        if !applies || !matches!(due(s, request), Due::Now) {
            return None;
        }
        let known = s.memory.catch_up.clone().filter(|it| it.is_for(request));
        if s.peers.is_none() {
            return known;
        }
        let new = || CatchUp {
            request: request.version,
            since: s.now,
            possible_at: s.now,
            candidates: BTreeMap::new(),
            successor: None,
            verdict: Verdict::Ready,
            may_postpone: false,
        };
        let postponed = Postponements::of(s.memory, request);
        // The WAL that has postponed a stop may exceed `maximum_lag_on_failover` for a moment.
        let known = known.or_else(|| (postponed > 0).then(new));
        let mut able = successor::able(s, cluster, request);
        if able.is_empty() {
            let verdict = Verdict::Wait(SwitchoverWait::Candidate);
            return known.map(|it| CatchUp { verdict, ..it });
        }
        let mut state = known.unwrap_or_else(new);
        state.possible_at = s.now;
        for &(name, report) in &able {
            let progress = state.candidates.entry(name.clone());
            progress
                .or_insert_with(|| Progress::new(s.now))
                .observe(name, report, s.wal(), s.now);
        }
        // A member without the store cannot take the lock, and writes would stop until the others gave up on it.
        let is_unaware = |it: &&(&MemberName, &PeerReport)| {
            let member = cluster.member(it.0);
            member.is_some_and(|it| it.data.is_of_release(0, 8)) && !it.1.has_read_request
        };
        let unaware: Vec<_> = able.iter().filter(is_unaware).map(|it| it.0).collect();
        let age = s.now.since(state.since);
        let is_stalled = |name: &MemberName| {
            state.candidates[name].is_silent_for(STALL_TIMEOUT, s.now)
                || age >= STALL_TIMEOUT && unaware.contains(&name)
        };
        successor::rank(s, cluster, &mut able, is_stalled);
        let (name, report) = able[0];
        state.successor = Some(name.clone());
        state.verdict = match postponed > MAX_POSTPONEMENTS {
            true => Verdict::Refuse(format!(
                "the candidate fell behind {postponed} times just before the stop, so its replay may exceed max_downtime"
            )),
            false if !unaware.contains(&name) => state.judge(name, report, request, s.now),
            // A member whose watch has failed reads the request in its next regular pass.
            false if age < s.global.loop_wait + STALL_TIMEOUT => Verdict::Unread(name.clone()),
            false => Verdict::Refuse(format!(
                "{name} has not read the request within loop_wait, so it probably cannot reach the DCS. `primacy check` shows the cause"
            )),
        };
        // Postpone only for a direct standby whose replay can advance. Blocked replay resumes only at promotion.
        let can_catch_up = state.candidates[name].has_walsender
            && !report.replay.is_delayed
            && (!report.replay.is_held || report.replay.backlog < Replay::MIN_BACKLOG);
        state.may_postpone = state.verdict == Verdict::Ready
            && (postponed < MAX_POSTPONEMENTS || request.max_downtime.is_some())
            && can_catch_up;
        Some(state)
    }

    pub(crate) fn handover(&self) -> Option<Handover> {
        Some(Handover {
            successor: self.successor.clone()?,
            is_provisional: false,
            checkpoint_at: None,
            stopped_at: None,
        })
    }

    pub(super) fn is_for(&self, request: &FailoverRequest) -> bool {
        self.request == request.version
    }

    /// Returns whether the request stays although no member can take over. One late response must not end a long wait.
    pub(super) fn expects_candidate(&self, now: Moment) -> bool {
        now.since(self.possible_at) < SILENCE_TIMEOUT
    }

    pub(crate) fn wait(&self) -> Option<&SwitchoverWait> {
        match &self.verdict {
            Verdict::Wait(wait) => Some(wait),
            _ => None,
        }
    }

    pub(crate) fn next_pass(&self, now: Moment) -> Moment {
        now + now.since(self.since).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    fn judge(
        &self,
        name: &MemberName,
        report: &PeerReport,
        request: &FailoverRequest,
        now: Moment,
    ) -> Verdict {
        let (progress, member) = (&self.candidates[name], name.clone());
        if progress.is_silent_for(SILENCE_TIMEOUT, now) {
            // The shutdown would wait for `wal_sender_timeout`, and the candidate would then lack commits.
            return Verdict::Refuse(format!(
                "{name} has confirmed no WAL for {} s",
                SILENCE_TIMEOUT.as_secs()
            ));
        }
        let (replay, (_, nearest_at)) = (progress.meter.current, progress.nearest);
        let has_halved = progress.first.is_some_and(|it| replay.backlog <= it / 2);
        let timeout = match has_halved && replay.is_behind() && !replay.time().is_zero() {
            true => TAIL_TIMEOUT,
            false if report.replay.is_growing() && progress.first < Some(replay.backlog) => {
                GROWTH_TIMEOUT
            }
            false => SHRINK_TIMEOUT,
        };
        // A burst of writes must not undo a long wait.
        let may_shrink = !replay.is_delayed
            && now.since(nearest_at) < timeout + nearest_at.since(self.since) / 2;
        if (replay.is_blocked() || replay.is_behind() && !progress.keeps_up) && may_shrink {
            return Verdict::Wait(SwitchoverWait::Replay {
                member,
                bytes: replay.backlog,
            });
        }
        if progress.unconfirmed_since.is_some() {
            return Verdict::Wait(SwitchoverWait::Confirmation { member });
        }
        if report.failsafe_active {
            return Verdict::Wait(SwitchoverWait::Promise { member });
        }
        let text = format!("{name} does not catch up, and must replay {replay}");
        match request.max_downtime {
            Some(_) if replay.is_blocked() => Verdict::Refuse(format!(
                "{text}, which may exceed max_downtime: its replay waits for a query, a pause, or a delay"
            )),
            _ if replay.time().is_zero() => Verdict::Ready,
            Some(limit) if Forecast::PROMOTION_TIME + replay.time() > limit => {
                Verdict::Refuse(format!(
                    "{text}, which exceeds max_downtime {} s",
                    limit.as_secs_f64()
                ))
            }
            _ => Verdict::Futile(text),
        }
    }
}

impl Progress {
    fn new(now: Moment) -> Self {
        Progress {
            meter: ReplayMeter::default(),
            end: None,
            keeps_up: false,
            first: None,
            nearest: (u64::MAX, now),
            first_blocked_at: None,
            has_walsender: false,
            confirmed: None,
            unconfirmed_since: None,
        }
    }

    fn is_silent_for(&self, time: Duration, now: Moment) -> bool {
        self.unconfirmed_since
            .is_some_and(|since| now.since(since) >= time)
    }

    fn observe(
        &mut self,
        name: &MemberName,
        report: &PeerReport,
        own: Option<&WalStatus>,
        now: Moment,
    ) {
        let senders = own.iter().flat_map(|it| &it.senders);
        let senders = senders.filter(|it| name.matches_application_name(&it.application_name));
        let sent = senders.filter_map(|it| it.flush_lsn).max();
        self.has_walsender = sent.is_some();
        // A cascaded standby has only its own report, and so has a standby whose stream has ended.
        let confirmed = sent.or(Some(report.position)).max(self.confirmed);
        let flushed = own.map(|it| it.flush_lsn);
        // A position beyond the primary's proves nothing. Either it is the newer observation, or the member has other WAL, on a timeline of
        // the same number. Patroni does not notice that, and reports such a member as streaming.
        let has_all = flushed.is_none() || confirmed == flushed;
        // The position of the previous pass cannot be the newer observation.
        let was_within_wal = self.confirmed.is_some() && self.confirmed <= flushed;
        let confirms = has_all || was_within_wal && confirmed > self.confirmed;
        self.unconfirmed_since = (!confirms).then(|| self.unconfirmed_since.unwrap_or(now));
        self.confirmed = confirmed;

        let end = report.position.max(flushed.unwrap_or_default());
        let unsent = report.position.behind(end);
        let backlog = report.replay.backlog.saturating_add(unsent);
        self.first.get_or_insert(backlog);
        let is_held = report.replay.is_held && unsent < Replay::MIN_BACKLOG;
        self.meter.observe(
            Replay {
                backlog,
                is_held,
                ..report.replay
            },
            end,
            now,
        );
        // After a burst of writes, the new WAL alone may take long.
        self.keeps_up = self
            .end
            .replace(end)
            .is_some_and(|last| backlog <= last.behind(end))
            && self.meter.current.time().is_zero();
        let may_continue = self.meter.current.is_blocked()
            && now.since(*self.first_blocked_at.get_or_insert(now)) <= BLOCKED_TIMEOUT;
        if may_continue
            || backlog.saturating_add(self.meter.current.least_progress()) <= self.nearest.0
        {
            self.nearest = (backlog, now);
        }
    }
}
