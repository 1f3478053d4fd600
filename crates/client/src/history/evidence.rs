//! Derives the cause and the times of one change of leader. The journal of a lost host is missing, so a cause is named only if an entry
//! shows it.

use jiff::{SignedDuration, Timestamp};
use primacy_ha::Rule;
use primacy_model::{JournalEvent as Event, JournalKind, JournalRecord, Lsn, MemberName};

use super::changes::{Commits, LeaderChange, Outage};
use super::doubts::{Doubt, Signs, agree};
use super::losses::Loss;

/// Maximum time between a sign of a failure and the loss of the leader lock. It is twice the default `primary_start_timeout`.
const CAUSE_MAX_AGE: SignedDuration = SignedDuration::from_mins(10);

/// Maximum time between the last report of a silence and its consequence. It is twice the default `ttl`.
const SILENCE_MAX_AGE: SignedDuration = SignedDuration::from_secs(60);

/// The rules by which a leader gives up the lock, and what they mean.
const CAUSES: [(Rule, &str); 9] = [
    (
        Rule::HangNoResponse,
        "had a PostgreSQL that did not respond",
    ),
    (Rule::HangBlockedExit, "had a disk that did not respond"),
    (Rule::StartFailover, "had a crash of PostgreSQL"),
    (Rule::StartLongRecovery, "had a crash of PostgreSQL"),
    (Rule::StartFailed, "could not start PostgreSQL"),
    (Rule::LeaseStoreUnreachable, "could not reach the store"),
    (Rule::LeaseNotRenewed, "could not renew its lease"),
    (Rule::LeaseExpired, "could not renew its lease"),
    (Rule::AgentShutdown, "had its agent shut down"),
];

/// Returns a test for entries with such an event.
macro_rules! is {
    ($pattern:pat) => {
        |it: &JournalRecord| matches!(&it.event, Some($pattern))
    };
}

/// The entries around the end of one leadership.
pub(super) struct LeadershipEnd<'a> {
    /// From its start until the successor had the lock.
    pub(super) before: &'a [JournalRecord],
    /// From its end until that of the next leadership.
    pub(super) after: &'a [JournalRecord],
    /// From its end on.
    pub(super) later: &'a [JournalRecord],
    pub(super) from: &'a MemberName,
    pub(super) lost: Timestamp,
    /// The end of the next leadership.
    pub(super) until: Timestamp,
}

/// What the entries show about the reason for the end.
struct Cause<'a> {
    /// The entry with which the leader began to step down.
    stop: Option<&'a JournalRecord>,
    /// When an operator's request became due.
    requested: Option<Timestamp>,
    /// The `ttl` of the lease, if it expired.
    expired: Option<SignedDuration>,
    is_requested: bool,
    /// The leader was lost before it could hand the lock over.
    is_interrupted: bool,
    /// A standby took the lock from a silent leader.
    is_deposed: bool,
    /// The leader key vanished before its lease had run out.
    is_removed: bool,
    /// The leader's agent found PostgreSQL stopped when it started, and then released the lock.
    was_found_stopped: bool,
}

impl Cause<'_> {
    fn is_planned(&self) -> bool {
        !self.is_deposed
            && !self.is_interrupted
            && (self.is_requested || self.stop.is_some_and(|it| cites(it, Rule::AgentShutdown)))
    }

    fn text(&self, from: &MemberName, to: Option<&MemberName>, is_restore: bool) -> String {
        match self.stop {
            _ if is_restore => "an operator restored a backup".to_owned(),
            _ if self.is_deposed => format!("{from} was silent"),
            _ if self.is_interrupted => format!("{from} failed during a switchover"),
            _ if self.is_requested && to == Some(from) => "a switchover failed".to_owned(),
            _ if self.is_requested => "an operator requested it".to_owned(),
            Some(stop) => match CAUSES.iter().find(|(rule, _)| cites(stop, *rule)) {
                Some((_, cause)) => format!("{from} {cause}"),
                None => format!("{from} stepped down ({})", stop.text),
            },
            None if self.is_removed => format!("the leader key of {from} was removed from the DCS"),
            None if self.expired.is_some() => format!("the lease of {from} expired"),
            None => format!("{from} stopped or could not be reached"),
        }
    }
}

impl LeadershipEnd<'_> {
    pub(super) fn change(mut self, successor: Option<(Timestamp, &MemberName)>) -> LeaderChange {
        let from = self.from;
        let to = successor.map(|it| it.1);
        let mut others = self
            .after
            .iter()
            .map(|it| &it.member)
            .filter(|it| *it != from);
        let observer = to
            .filter(|to| self.after.iter().any(|it| it.member == **to))
            .or(others.next());
        let without_store = self.store_outages(observer);
        // No lease expires while the store is down.
        let horizon = before_outages(self.lost, &without_store, SILENCE_MAX_AGE);
        self.before = &self.before[self
            .before
            .partition_point(|it| it.at < earlier(horizon, CAUSE_MAX_AGE))..];

        let cause = self.cause(observer);
        let outage = self.outage(to, cause.stop.is_some());
        let noticed = self
            .last(to, is!(Event::RefusingWal), self.lost)
            .filter(|_| cause.is_deposed)
            .map_or(self.lost, |it| it.at);

        // A standby cluster may be promoted days later.
        let promoted_member =
            to.filter(|_| !matches!(outage, Outage::StandbyCluster | Outage::LockOnly));
        let promoting = self.first(promoted_member, is!(Event::Promoting { .. }));
        let (position, last_commit) = match promoting.and_then(|it| it.event.as_ref()) {
            Some(Event::Promoting {
                position,
                last_commit,
                ..
            }) => (Some(*position), *last_commit),
            _ => (None, None),
        };
        let promoted = self
            .first(promoted_member, is!(Event::Promoted))
            .map(|it| it.at);
        // If an agent before 0.3.0 has promoted the server, this event only shows when the agent was upgraded.
        let writable = self
            .first(promoted_member, is!(Event::Writable))
            .map(|it| it.at)
            .filter(|_| promoted.is_none() || promoting.is_some());
        let commits = self.commits(to, cause.is_planned(), position);
        let first_sign = self
            .first_sign(&cause, commits, observer, horizon, &without_store)
            .map_or(noticed, |it| it.min(noticed));
        let mut change = LeaderChange {
            from: Some(from.clone()),
            to: to.cloned(),
            cause: Some(cause.text(from, to, outage == Outage::Restore)),
            is_planned: cause.is_planned(),
            noticed,
            acquired: successor.map(|it| it.0),
            promoted,
            writable,
            outage,
            began_earlier: cause.was_found_stopped
                || cause.stop.is_none()
                    && !cause.is_removed
                    && self
                        .last(
                            observer,
                            is!(Event::AgentStarted | Event::StreamBegan | Event::Writable),
                            self.lost,
                        )
                        .is_some_and(|it| {
                            is!(Event::AgentStarted)(it)
                                && it.at >= earlier(first_sign, SILENCE_MAX_AGE)
                        }),
            is_blocked: promoting.is_some() && writable.is_none(),
            repaired: self
                .first(Some(from), is!(Event::StreamBegan))
                .map(|it| it.at)
                .filter(|_| to != Some(from)),
            without_store,
            commits,
            ..LeaderChange::default()
        };
        change.loss = Loss::after(&change, self.later, self.until);
        let closed = self.last(
            Some(from),
            is!(Event::Unwritable { .. } | Event::Writable),
            self.lost,
        );
        let signs = Signs {
            first_sign,
            closed: closed
                .filter(|it| !is!(Event::Writable)(it))
                .map(|it| it.at),
            promoting: promoting.map(|it| it.at),
            replayed: last_commit,
        };
        let (began, doubt) = signs.start(&change);
        let found_running = self.first(to, |it| {
            is!(Event::ServerStarted)(it) && Some(it.at) == writable
        });
        // After a promotion, the agent may wait for the store before it looks at the server.
        let seen_late = self
            .first(to, is!(Event::Writable | Event::CommitsWait))
            .filter(|it| Some(it.at) == writable && promoted.is_some() && !agree(it.at, promoted));
        // An agent that has stalled notes the end of its lease only when it continues. The fence has stopped the writes before.
        let has_stalled = doubt == Some(Doubt::Start)
            && (cause.stop)
                .is_some_and(|it| cites(it, Rule::LeaseExpired) && agree(it.at, Some(began)));
        LeaderChange {
            began_earlier: change.began_earlier || has_stalled,
            // The lock was held until its lease had run out.
            began: if outage == Outage::LockOnly && cause.expired.is_some() {
                noticed
            } else {
                began
            },
            doubt: found_running
                .or(seen_late)
                .map(|_| Doubt::End)
                .or(doubt)
                .filter(|_| outage == Outage::Takeover),
            ..change
        }
    }

    fn cause(&self, observer: Option<&MemberName>) -> Cause<'_> {
        let from = self.from;
        let requested = self
            .last(
                observer,
                is!(Event::Requested { .. } | Event::RequestCleared),
                self.lost,
            )
            .and_then(|it| match it.event {
                // A scheduled request may wait while the leader fails.
                Some(Event::Requested { scheduled_at }) => {
                    Some(it.at.max(scheduled_at.unwrap_or(it.at))).filter(|at| *at <= self.lost)
                }
                _ => None,
            });
        let own = |is_wanted: fn(&JournalRecord) -> bool| {
            self.last(Some(from), is_wanted, Timestamp::MAX)
        };
        // A stop that takes too long ends with a kill, which is not the cause.
        let started = self
            .last(Some(from), is!(Event::ServerStarted), self.lost)
            .map(|it| it.at);
        // A stop is no cause either if the member has been the primary since, as after a failed switchover.
        let as_primary = self.last(
            Some(from),
            is!(Event::Writable | Event::CommitsWait),
            self.lost,
        );
        let resumed = started.filter(|at| as_primary.is_some_and(|it| it.at >= *at));
        let undone = own(is!(Event::StopPostponed)).map(|it| it.at).max(resumed);
        let releasing = own(is!(Event::Releasing { .. })).filter(|it| Some(it.at) > resumed);
        let is_stop =
            |it: &JournalRecord| is!(Event::Stopping { .. })(it) || cites(it, Rule::LeaseExpired);
        let stop = self
            .of(Some(from))
            .find(|it| Some(it.at) > started.max(undone) && is_stop(it))
            .or(own(is_stop).filter(|it| Some(it.at) > undone))
            .or(releasing);
        let state = self.last(
            Some(from),
            is!(Event::AgentStarted | Event::ServerStarted | Event::Writable),
            self.lost,
        );
        let is_new_agent = state.is_some_and(is!(Event::AgentStarted));
        let is_removed = stop.is_none()
            && own(is!(Event::LeaderKeyRemoved)).is_some_and(|it| agree(it.at, Some(self.lost)));
        // The other agents take the end of both keys for an expiry.
        let expired = self.before.iter().rev().find_map(|it| match it.event {
            Some(Event::LeaseExpired { ttl }) if !is_removed => Some(ttl),
            _ => None,
        });
        let is_requested = stop.map_or(
            requested.is_some() && expired.is_none(),
            is!(Event::Stopping {
                is_switchover: true,
                ..
            }),
        );
        let is_dropped = self
            .of(None)
            .any(|it| it.at >= self.lost && cites(it, Rule::SwitchoverStaleSchedule));
        let is_interrupted =
            is_requested && (is_dropped || expired.is_some() && releasing.is_none());
        let is_deposed = self
            .before
            .iter()
            .any(|it| it.member != *from && cites(it, Rule::SealTakeover));
        Cause {
            stop,
            requested,
            expired,
            is_requested,
            is_interrupted,
            is_deposed,
            is_removed,
            was_found_stopped: is_new_agent && stop.is_some_and(is!(Event::Releasing { .. })),
        }
    }

    /// Returns the earliest time at which an entry shows the failure or the request.
    fn first_sign(
        &self,
        cause: &Cause<'_>,
        commits: Commits,
        observer: Option<&MemberName>,
        horizon: Timestamp,
        without_store: &[(Timestamp, Timestamp)],
    ) -> Option<Timestamp> {
        let from = self.from;
        let Cause {
            stop,
            requested,
            expired,
            is_requested,
            is_deposed,
            ..
        } = *cause;
        // A primary that waits for no standby commits until its stop, whatever the others see of it.
        let commits_until_stop = stop.is_some_and(|it| it.at <= self.lost)
            && (cause.is_planned() || commits == Commits::Unconfirmed);
        // The successor may have confirmed another member's suspicion before its own timeout.
        let refusing = self
            .of(None)
            .filter(|it| is_deposed && is!(Event::RefusingWal)(it));
        let silent = self
            .silent_since(observer, horizon)
            .or_else(|| {
                refusing
                    .filter_map(|it| self.silent_since(Some(&it.member), horizon))
                    .max()
            })
            .filter(|_| !is_requested && !commits_until_stop);
        let last_renewal =
            expired.map(|ttl| before_outages(earlier(self.lost, ttl), without_store, ttl / 2));
        // The leader's own stream has ended with its promotion.
        let is_stream_relevant = !commits_until_stop && observer != Some(from);
        let lasting = [
            self.lasting(Some(from), &Event::ServerExited, &Event::ServerStarted),
            self.lasting(Some(from), &Event::CommitsWait, &Event::Writable),
            self.lasting(observer, &Event::StreamEnded, &Event::StreamBegan)
                .filter(|_| is_stream_relevant),
        ];
        let stopped = stop.map(|it| match it.event {
            Some(Event::Stopping {
                hung: Some(hung), ..
            }) => earlier(it.at, hung),
            _ => it.at,
        });
        let signs = [
            stopped
                .or(requested.filter(|_| is_requested))
                .or(silent)
                .or(last_renewal),
            silent,
        ];
        signs.into_iter().chain(lasting).flatten().min()
    }

    /// Returns which commits the successor has, which was promoted at `position`.
    fn commits(&self, to: Option<&MemberName>, is_planned: bool, position: Option<Lsn>) -> Commits {
        let event = |record: Option<&JournalRecord>| record.and_then(|it| it.event.clone());
        match (
            event(self.last(
                Some(self.from),
                is!(Event::Releasing { .. }),
                Timestamp::MAX,
            )),
            event(self.last(to, is!(Event::Acquiring { .. }), Timestamp::MAX)),
        ) {
            (Some(Event::Releasing { wal_end: Some(end) }), _)
                if is_planned && position >= Some(end) =>
            {
                Commits::All
            }
            (_, Some(Event::Acquiring { is_confirmed: true })) => Commits::Synchronous,
            (_, Some(_)) => Commits::Unconfirmed,
            _ => Commits::Unknown,
        }
    }

    fn outage(&self, to: Option<&MemberName>, has_stopped: bool) -> Outage {
        let acquiring = self.last(
            to,
            is!(Event::Acquiring { .. } | Event::AcquiringAsStandby),
            Timestamp::MAX,
        );
        if acquiring.is_some_and(is!(Event::AcquiringAsStandby)) {
            return Outage::StandbyCluster;
        }
        if self
            .first(to, is!(Event::Promoting { .. }))
            .is_some_and(is!(Event::Promoting {
                is_restore: true,
                ..
            }))
        {
            return Outage::Restore;
        }
        // A server that stops later has been the primary until then.
        let has_continued = self
            .first(
                to,
                is!(Event::ServerStarted
                    | Event::Promoted
                    | Event::Promoting { .. }
                    | Event::Unwritable { .. }),
            )
            .is_none_or(|it| is!(Event::Unwritable { .. })(it) && it.leader.as_ref() == to);
        match to == Some(self.from)
            && !has_stopped
            && has_continued
            && self.first(to, |_| true).is_some()
        {
            true => Outage::LockOnly,
            false => Outage::Takeover,
        }
    }

    fn of(&self, member: Option<&MemberName>) -> impl DoubleEndedIterator<Item = &JournalRecord> {
        self.before
            .iter()
            .filter(move |it| member.is_none_or(|member| it.member == *member))
    }

    /// Returns the last wanted entry before the takeover, of this member or of any.
    fn last(
        &self,
        member: Option<&MemberName>,
        is_wanted: impl Fn(&JournalRecord) -> bool,
        until: Timestamp,
    ) -> Option<&JournalRecord> {
        self.of(member).rfind(|it| it.at <= until && is_wanted(it))
    }

    /// Returns a member's first wanted entry after the leadership.
    fn first(
        &self,
        member: Option<&MemberName>,
        is_wanted: impl Fn(&JournalRecord) -> bool,
    ) -> Option<&JournalRecord> {
        self.after
            .iter()
            .find(|it| Some(&it.member) == member && is_wanted(it))
    }

    /// Returns when a failure began that lasted until the end of the leadership.
    fn lasting(
        &self,
        member: Option<&MemberName>,
        failure: &Event,
        end: &Event,
    ) -> Option<Timestamp> {
        let mut since = None;
        for record in self.of(member).filter(|it| it.at <= self.lost) {
            match &record.event {
                Some(event) if event == failure => since = since.or(Some(record.at)),
                Some(event) if event == end => since = None,
                _ => {}
            }
        }
        since
    }

    fn silent_since(&self, observer: Option<&MemberName>, horizon: Timestamp) -> Option<Timestamp> {
        let mut since = None;
        for record in self
            .of(observer)
            .filter(|it| (earlier(horizon, SILENCE_MAX_AGE)..=self.lost).contains(&it.at))
        {
            match &record.event {
                Some(Event::LeaderSilent { leader, silence }) if leader == self.from => {
                    since = since.or(Some(earlier(record.at, *silence)))
                }
                Some(Event::LeaderResponds) => since = None,
                _ => {}
            }
        }
        since
    }

    fn store_outages(&self, observer: Option<&MemberName>) -> Vec<(Timestamp, Timestamp)> {
        let mut outages: Vec<(Timestamp, Timestamp)> = Vec::new();
        for record in self.of(observer) {
            match (
                &record.event,
                outages.last_mut().filter(|it| it.1 == Timestamp::MAX),
            ) {
                (Some(Event::StoreLost { silence }), None) => {
                    outages.push((earlier(record.at, *silence), Timestamp::MAX))
                }
                (Some(Event::StoreFound | Event::AgentStarted), Some(outage)) => {
                    outage.1 = record.at
                }
                _ => {}
            }
        }
        outages
    }
}

/// Moves a time back to the start of the outages that have ended at most `margin` before it.
fn before_outages(
    at: Timestamp,
    outages: &[(Timestamp, Timestamp)],
    margin: SignedDuration,
) -> Timestamp {
    outages.iter().rev().fold(at, |at, (start, end)| {
        if *end >= earlier(at, margin) {
            at.min(*start)
        } else {
            at
        }
    })
}

pub(super) fn cites(record: &JournalRecord, rule: Rule) -> bool {
    record.kind == JournalKind::Step && record.reasons.iter().any(|it| it.rule == rule.id())
}

fn earlier(at: Timestamp, by: SignedDuration) -> Timestamp {
    at.checked_sub(by).unwrap_or(at)
}
