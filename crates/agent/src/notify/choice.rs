//! Chooses which member sends a notification, and what it says. This module does no I/O, and reads no clock.
//!
//! Every member with a command watches all problems, so that it can become the sender at any time. A message is the difference between
//! the cluster and the record of what was sent, so a failed delivery needs no queue.
//!
//! A problem also vanishes when the member that reports it fails or restarts. That is no good news, so an end needs [`Facts::would_show`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use primacy_client::check::causes::{self, Cause};
use primacy_model::{
    MemberName, Notified, NotifiedLeader, NotifiedProblem, NotifiedState, Problem, ProblemKind,
    Severity, slot_name,
};
use tokio::time::Instant;

use super::facts::Facts;
use super::message::Event;

/// Time for which a problem must last. A restart of PostgreSQL and a switchover are shorter.
const START_DELAY: Duration = Duration::from_secs(30);
/// The same for a lost host whose consequences the leader's check has yet to find. That takes two checks, 15 s apart.
const UNCHECKED_START_DELAY: Duration = Duration::from_secs(60);
/// Time for which a problem must be gone. A new leader needs two checks, 15 s apart, to find its problems again.
const END_DELAY: Duration = Duration::from_secs(60);
/// The same for a problem that has returned within this time after its end. It limits a flapping problem to four messages an hour.
const RECURRING_END_DELAY: Duration = Duration::from_secs(3600);
/// Minimum time between two messages about a critical problem that keeps returning. Each return may be a new outage.
const CRITICAL_REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// A message also takes the changes that are due within this time, because one fault causes several problems, seconds apart.
const GROUPING_MARGIN: Duration = Duration::from_secs(20);
#[derive(Debug, PartialEq)]
pub(super) enum News {
    Leader {
        from: NotifiedLeader,
        to: MemberName,
    },
    Problems(Vec<Event>),
}

/// A problem's id and member.
type Key = (String, String);

#[derive(Default)]
pub(super) struct Chooser {
    pub(super) sent: Notified,
    found_since: BTreeMap<Key, Instant>,
    gone_since: BTreeMap<Key, Instant>,
    last_leader: Option<MemberName>,
    /// The slot names of all members that this agent has seen. A problem can also be about the cluster, or about a router.
    seen_members: BTreeSet<String>,
}

impl Chooser {
    /// Returns what this member must send now, and the entries to merge into [`Chooser::sent`] after the delivery.
    pub(super) fn next(&mut self, facts: &Facts<'_>) -> Option<(News, Notified)> {
        let members = facts.cluster.iter().flat_map(|it| &it.members);
        (self.seen_members).extend(members.clone().map(|it| slot_name(&it.name)));
        for record in members.filter_map(|it| it.data.notified.as_ref()) {
            self.sent.merge(record, facts.wall);
        }
        let problems = facts.problems();
        let causes = facts.causes(&problems);
        self.track(facts, &problems, &causes);
        if !facts.is_sender() && !facts.is_stand_in() {
            return None;
        }
        (self.leader_news(facts)).or_else(|| self.problem_news(facts, &causes))
    }

    /// Updates since when each problem exists, and since when each open one is gone.
    fn track(&mut self, facts: &Facts<'_>, problems: &[Problem], causes: &[Cause]) {
        let found = causes.iter().map(|it| &it.problem);
        let found = found.map(|it| (it.id.clone(), it.member.clone()));
        let found = continued(&self.found_since, found, facts.now);
        match facts.cluster {
            Some(_) => self.found_since = found,
            // A store that fails now and then must not keep the other members' problems young.
            None => self.found_since.extend(found),
        }

        if self.last_leader.as_ref() != facts.leader() {
            self.last_leader = facts.leader().cloned();
            self.gone_since.clear();
        }
        // A full disk accepts a few writes whenever PostgreSQL removes a file. A disk that fills further has the other problem.
        let is_still_full = |entry: &NotifiedProblem, it: &Problem| {
            let is = |kind: ProblemKind| entry.id == kind.id();
            it.member == entry.member
                && (is(ProblemKind::CannotWrite) || is(ProblemKind::DiskFills))
                && it.is(ProblemKind::DiskSpace)
        };
        let gone = self.sent.problems.iter().filter(|entry| {
            entry.state != NotifiedState::Ended
                && !problems.iter().any(|it| {
                    entry.is_about(it) && !causes::predicts_quorum_loss(it)
                        || is_still_full(entry, it)
                })
                && facts.would_show(entry)
        });
        let gone = gone.map(|it| (it.id.clone(), it.member.clone()));
        self.gone_since = continued(&self.gone_since, gone, facts.now);
    }

    fn leader_news(&mut self, facts: &Facts<'_>) -> Option<(News, Notified)> {
        let (to, from) = (facts.leader()?.clone(), self.sent.leader.clone());
        let leader = Some(NotifiedLeader {
            at: facts.later_than(from.as_ref().map(|it| it.at)),
            name: to.clone(),
        });
        let Some(from) = from else {
            self.sent.leader = leader;
            return None;
        };
        let problems = Vec::new();
        (from.name != to).then_some((News::Leader { from, to }, Notified { leader, problems }))
    }

    fn problem_news(&self, facts: &Facts<'_>, causes: &[Cause]) -> Option<(News, Notified)> {
        let starts = causes.iter().filter_map(|it| self.start(facts, it));
        let ends = (self.sent.problems.iter()).filter_map(|it| self.end(facts, it));
        let mut changes: Vec<Change> = starts.chain(ends).collect();
        changes.retain(|it| it.due <= facts.now + GROUPING_MARGIN);
        changes.iter().find(|it| it.due <= facts.now)?;
        let (mut events, problems): (Vec<_>, _) =
            changes.into_iter().map(|it| (it.event, it.entry)).unzip();
        if facts.cluster.is_none() {
            events.insert(0, Event::Isolated);
        } else if events.iter().any(|it| matches!(it, Event::Problem { .. })) {
            events.extend(facts.failing_verdict().map(Event::NoFailover));
        }
        let leader = None;
        Some((News::Problems(events), Notified { leader, problems }))
    }

    /// Returns the start of a problem, unless the operator knows of it with this severity or a higher one.
    fn start(&self, facts: &Facts<'_>, cause: &Cause) -> Option<Change> {
        let problem = &cause.problem;
        let (id, member) = (problem.id.clone(), problem.member.clone());
        let since = *self.found_since.get(&(id.clone(), member.clone()))?;
        let known = self.sent.problems.iter().find(|it| it.is_about(problem));
        let state = match known {
            None => NotifiedState::Open,
            Some(it) if it.state == NotifiedState::Ended => {
                match facts.wall.duration_since(it.at).unsigned_abs() < RECURRING_END_DELAY {
                    true => NotifiedState::Recurring,
                    false => NotifiedState::Open,
                }
            }
            Some(it) if problem.severity < it.severity => it.state,
            Some(it)
                if it.state == NotifiedState::Recurring
                    && problem.severity == Severity::Critical =>
            {
                let age = facts.wall.duration_since(it.at).unsigned_abs();
                let is_new = facts.now - since < age;
                (is_new && age >= CRITICAL_REPEAT_INTERVAL).then_some(it.state)?
            }
            Some(_) => return None,
        };
        Some(Change {
            due: match facts.awaits_verdict(problem) {
                true => since + UNCHECKED_START_DELAY,
                false => since + START_DELAY,
            },
            event: Event::Problem {
                cause: cause.clone(),
                is_recurring: state == NotifiedState::Recurring,
            },
            entry: NotifiedProblem {
                id,
                member,
                severity: problem.severity,
                state,
                at: facts.later_than(known.map(|it| it.at)),
                needs_check: problem.since.is_none()
                    && !causes::is_lost_host(problem)
                    && !problem.is(ProblemKind::NoLeader),
            },
        })
    }

    fn end(&self, facts: &Facts<'_>, entry: &NotifiedProblem) -> Option<Change> {
        let (id, member) = (entry.id.clone(), entry.member.clone());
        let since = *self.gone_since.get(&(id.clone(), member.clone()))?;
        let delay = match entry.state {
            NotifiedState::Recurring => RECURRING_END_DELAY,
            _ => END_DELAY,
        };
        let mut members = facts.cluster?.members.iter();
        let is_about_member = |name: &str| slot_name(name) == slot_name(&member);
        let was_absent = (self.sent.problems.iter())
            .any(|it| it.id == ProblemKind::Stopped.id() && is_about_member(&it.member));
        let was_member = was_absent || self.seen_members.contains(&slot_name(&member));
        let has_left = was_member && !members.any(|it| is_about_member(&it.name));
        Some(Change {
            due: since + delay,
            event: match ProblemKind::find(&id) {
                _ if has_left => Event::Left { id, member },
                Some(kind) if kind.expires() => Event::Expired { id, member },
                _ => Event::Resolved { id, member },
            },
            entry: NotifiedProblem {
                state: NotifiedState::Ended,
                at: facts.later_than(Some(entry.at)),
                ..entry.clone()
            },
        })
    }
}

struct Change {
    due: Instant,
    event: Event,
    entry: NotifiedProblem,
}

/// Returns the start of each key: the known one, or else `now`.
fn continued(
    known: &BTreeMap<Key, Instant>,
    keys: impl Iterator<Item = Key>,
    now: Instant,
) -> BTreeMap<Key, Instant> {
    let with_start = |key| {
        let start = known.get(&key).copied().unwrap_or(now);
        (key, start)
    };
    keys.map(with_start).collect()
}
