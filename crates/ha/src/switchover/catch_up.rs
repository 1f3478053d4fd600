//! Lets the candidates of a switchover get ready while the primary still accepts writes.
//!
//! The leader needs only the positions that Patroni reports too. It keeps all its other duties meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{
    Cluster, FailoverRequest, Lsn, MemberName, SwitchoverWait, Version, WalStatus,
};

use super::candidates::possible_for;
use super::{Due, due};
use crate::forecast::Forecast;
use crate::race::state::PeerReport;
use crate::reasons::Reasons;
use crate::replay::{Replay, ReplayMeter};
use crate::sites;
use crate::situation::{Memory, Situation, StoreView};
use crate::time::Moment;

/// Minimum time to wait for a backlog that does not shrink. A longer wait would let it grow.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for the slow rest of a backlog that has halved. VACUUM follows a bulk write, and its WAL may replay slower than clients write.
const TAIL_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum time for which blocked replay does not count as a standstill. It is the default of `max_standby_streaming_delay`.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for a candidate that confirms no WAL, or has stopped responding. A slow disk delays it for less.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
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
    pub(super) verdict: Verdict,
    /// The stop is postponed if the candidates fall behind again before the signal.
    pub(crate) may_postpone: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Verdict {
    Ready,
    Wait(SwitchoverWait),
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
    /// `None` if the candidate has never been seen to stream from this server.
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
        let Some(peers) = s.peers else { return known };
        let new = || CatchUp {
            request: request.version,
            since: s.now,
            possible_at: s.now,
            candidates: BTreeMap::new(),
            verdict: Verdict::Ready,
            may_postpone: false,
        };
        let postponed = Postponements::of(s.memory, request);
        // The WAL that has postponed a stop may exceed `maximum_lag_on_failover` for a moment.
        let known = known.or_else(|| (postponed > 0).then(new));
        let is_possible = |request: &FailoverRequest| {
            possible_for(
                s,
                cluster,
                Some(request),
                None,
                None,
                &mut Reasons::default(),
            )
            .unwrap_or(false)
        };
        if !is_possible(request) {
            let verdict = Verdict::Wait(SwitchoverWait::Candidate);
            return known.map(|it| CatchUp { verdict, ..it });
        }
        let able: Vec<_> = peers
            .iter()
            .filter(|(name, _)| request.candidate.as_ref().is_none_or(|it| it == *name))
            .filter(|(name, _)| {
                is_possible(&FailoverRequest {
                    candidate: Some((*name).clone()),
                    ..request.clone()
                })
            })
            .filter_map(|(name, report)| Some((name, report.as_ref()?)))
            .collect();
        let mut state = known.unwrap_or_else(new);
        state.possible_at = s.now;
        for &(name, report) in &able {
            let progress = state.candidates.entry(name.clone());
            progress
                .or_insert_with(|| Progress::new(s.now))
                .observe(name, report, s.wal(), s.now);
        }
        state.verdict = match postponed > MAX_POSTPONEMENTS {
            true => Verdict::Refuse(format!(
                "the candidate fell behind {postponed} times just before the stop, so its replay may exceed max_downtime"
            )),
            false => state.judge(s, cluster, request, &able),
        };
        // The stop sees only its own standbys. A held backlog would postpone each stop, because only the promotion ends the hold.
        let can_catch_up = |(name, it): &(&MemberName, &PeerReport)| {
            state.candidates[*name].confirmed.is_some()
                && (!it.replay.is_held || it.replay.backlog < Replay::MIN_BACKLOG)
        };
        state.may_postpone = state.verdict == Verdict::Ready
            && (postponed < MAX_POSTPONEMENTS || request.max_downtime.is_some())
            && able.iter().any(can_catch_up);
        Some(state)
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

    /// Returns the worst verdict of the candidates that may win the race.
    fn judge(
        &self,
        s: &Situation<'_>,
        cluster: &Cluster,
        request: &FailoverRequest,
        able: &[(&MemberName, &PeerReport)],
    ) -> Verdict {
        let judged = able.iter().map(|&(name, report)| {
            let is_preferred = sites::is_preferred(s, cluster, report.site.as_ref());
            // Only an agent that has measured its own lag leaves the lock to another candidate.
            let yields = report.replay.rates.is_some() && !report.replay.time().is_zero();
            let verdict = self.judge_one(name, report, request, s.now);
            let has_wal = !self.candidates[name].is_silent(s.now);
            (
                (
                    has_wal,
                    is_preferred,
                    report.tags.failover_priority(),
                    !yields,
                ),
                verdict,
            )
        });
        let severity = |verdict: &Verdict| match verdict {
            Verdict::Ready => 0,
            Verdict::Futile(_) => 1,
            Verdict::Refuse(_) => 2,
            Verdict::Wait(_) => 3,
        };
        let worst = judged.max_by_key(|(rank, verdict)| (*rank, severity(verdict)));
        worst.map_or(Verdict::Ready, |(_, verdict)| verdict)
    }

    fn judge_one(
        &self,
        name: &MemberName,
        report: &PeerReport,
        request: &FailoverRequest,
        now: Moment,
    ) -> Verdict {
        let (progress, member) = (&self.candidates[name], name.clone());
        if progress.is_silent(now) {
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
            false => SHRINK_TIMEOUT,
        };
        // A burst of writes must not undo a long wait.
        let may_shrink = now.since(nearest_at) < timeout + nearest_at.since(self.since) / 2;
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
            confirmed: None,
            unconfirmed_since: None,
        }
    }

    fn is_silent(&self, now: Moment) -> bool {
        self.unconfirmed_since
            .is_some_and(|since| now.since(since) >= SILENCE_TIMEOUT)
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
        let confirmed = senders
            .filter_map(|it| it.flush_lsn)
            .max()
            .max(self.confirmed);
        // The shutdown sends the rest of the WAL only to a standby that streams from this server.
        let flushed = confirmed.and(own).map(|it| it.flush_lsn);
        let confirms =
            confirmed >= flushed || self.confirmed.is_some() && confirmed > self.confirmed;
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
