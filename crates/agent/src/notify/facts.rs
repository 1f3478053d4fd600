//! What a member knows of the cluster's problems, and which of them are worth a message. This module does no I/O, and reads no clock.

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use primacy_client::check::causes::{self, Cause};
use primacy_client::operations::pause::has_unmanaged_primary;
use primacy_model::{
    Cluster, MemberName, NotifiedProblem, Problem, ProblemKind, Severity, slot_name,
};
use tokio::time::Instant;

/// Time for which the sender's command must have failed before a second member sends too. It outlasts a short outage of the receiver.
const STAND_IN_DELAY: SignedDuration = SignedDuration::from_secs(90);
/// The problems that the keys in the store show, so that maintenance mode cannot hide them.
const SHOWN_IN_PAUSE: [ProblemKind; 2] = [ProblemKind::NoLeader, ProblemKind::Stopped];
/// The warnings about the whole cluster that the update or the reboot of one member causes.
const CAUSED_BY_PATCHING: [ProblemKind; 2] = [ProblemKind::Versions, ProblemKind::SiteNotSurvived];

pub(super) struct Facts<'a> {
    pub(super) me: &'a MemberName,
    /// `None` while this member cannot read the store.
    pub(super) cluster: Option<&'a Cluster>,
    /// The problems of this member, which its key may not have.
    pub(super) own: &'a [Problem],
    pub(super) scope: &'a str,
    pub(super) is_paused: bool,
    /// This member was the primary, and has not followed another leader since.
    pub(super) is_demoted: bool,
    pub(super) is_primary: bool,
    /// The members whose entries in `acknowledged_members` have not ended.
    pub(super) acknowledged: Vec<&'a str>,
    /// The same, and those whose entries have just ended. The work may outlast the slot by which the cluster remembers an absent member.
    pub(super) expected: Vec<&'a str>,
    pub(super) now: Instant,
    pub(super) wall: Timestamp,
}

impl Facts<'_> {
    pub(super) fn leader(&self) -> Option<&MemberName> {
        self.cluster?.leader_name()
    }

    /// Returns the members that have a command, the leader first. Without the store, each member knows only itself.
    fn senders(&self) -> Vec<&MemberName> {
        let members = self.cluster.iter().flat_map(|it| &it.members);
        let others = members.filter(|it| it.data.notified.is_some());
        let names = others.map(|it| &it.name).chain([self.me]);
        let ranked = names.sorted_by_key(|it| (Some(*it) != self.leader(), *it));
        ranked.dedup().collect()
    }

    pub(super) fn is_sender(&self) -> bool {
        self.senders().first() == Some(&self.me)
    }

    /// Returns whether this member sends for a sender whose command keeps failing. That sender still tries too.
    pub(super) fn is_stand_in(&self) -> bool {
        let (Some(cluster), [sender, next, ..]) = (self.cluster, &self.senders()[..]) else {
            return false;
        };
        let problems = cluster
            .member(sender)
            .into_iter()
            .flat_map(|it| &it.data.problems);
        let mut failures = problems.filter(|it| it.is(ProblemKind::NotifyFails));
        *next == self.me
            && failures.any(|it| {
                it.since
                    .is_some_and(|since| self.wall.duration_since(since) >= STAND_IN_DELAY)
            })
    }

    /// Returns the problems that `list` shows, the absent members, and the findings of the leader's regular check.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut problems = self.own.to_vec();
        if let Some(cluster) = self.cluster {
            problems.extend(causes::published(cluster));
            let missing = self.expected.iter().filter(|name| {
                cluster
                    .members
                    .iter()
                    .all(|it| slot_name(&it.name) != slot_name(name))
            });
            problems.extend(missing.map(|name| {
                let text = format!("{name} has not returned, although it is in acknowledged_members. Start its host and its agent");
                Problem::new(ProblemKind::Stopped, &slot_name(name), text).about(causes::HOST)
            }));
            // The agents report no missing leader in maintenance mode, although only a person can then end the outage.
            if self.is_paused && cluster.is_unlocked() && !has_unmanaged_primary(cluster) {
                let text = "no member leads, and none is promoted in maintenance mode. Unless that is planned, run `primacy check`";
                problems.push(Problem::new(ProblemKind::NoLeader, self.scope, text));
            }
            problems = cluster.triage(problems);
        } else {
            self.speak_of_itself(&mut problems);
        }
        // The delivery of a message about this problem would end it.
        problems.retain(|it| !(it.is(ProblemKind::NotifyFails) && *self.me == *it.member));
        problems
    }

    /// Adapts the problems of a member without the store. The others may be working without it, so it gives no advice about the cluster.
    fn speak_of_itself(&self, problems: &mut Vec<Problem>) {
        let me = self.me;
        for problem in problems.iter_mut() {
            if problem.is(ProblemKind::StoreNoMajority) {
                problem.text = format!("{me} cannot reach a majority of the members of the DCS");
                if self.is_primary {
                    problem.text += ". It is the primary, and cannot keep accepting writes without the DCS unless all other members respond";
                }
            }
        }
        if self.is_demoted {
            // The message about the DCS may have been sent while the primary was still writing.
            let text = format!(
                "{me} was the primary, and has stopped accepting writes. It cannot reach the DCS, so it does not know whether another member is the leader"
            );
            problems.push(Problem::new(ProblemKind::NoLeader, self.scope, text));
        } else if !self.is_primary {
            problems.retain(|it| **me == *it.member || it.is(ProblemKind::StoreNoMajority));
            for problem in problems {
                problem.severity = problem.severity.max(Severity::Warning);
            }
        }
    }

    /// Returns the problems that are worth a message, each with its consequences and with the severity that `check` gives it.
    pub(super) fn causes(&self, problems: &[Problem]) -> Vec<Cause> {
        let mut rest = problems.to_vec();
        let lost = Vec::from_iter(problems.iter().filter(|it| causes::is_lost_host(it)));
        // The embedded store loses a member whose disk is full too.
        let is_explained =
            !lost.is_empty() || problems.iter().any(|it| it.is(ProblemKind::CannotWrite));
        let first = match is_explained {
            true => causes::extract(&mut rest, causes::is_lost_host),
            false => causes::extract(&mut rest, |it| it.is(ProblemKind::StoreMemberSilent)),
        };
        // Under its own id, the prediction would suppress the message about a real loss of the majority.
        rest.retain(|it| {
            !causes::predicts_quorum_loss(it) && !(is_explained && causes::follows_lost_host(it))
        });
        let is_one_failure = lost.iter().map(|it| slot_name(&it.member)).all_equal();
        let all = first.into_iter().chain(rest.into_iter().map(Cause::from));
        all.filter(|it| it.problem.severity != Severity::Acknowledged)
            .filter(|it| !(is_one_failure && self.is_expected(&it.problem)))
            .collect()
    }

    /// Returns whether work on the acknowledged members explains the problem.
    fn is_expected(&self, problem: &Problem) -> bool {
        let is_acknowledged =
            |name: &str| (self.acknowledged.iter()).any(|it| slot_name(it) == slot_name(name));
        let is_warning = problem.severity == Severity::Warning;
        let Some(cluster) = self.cluster else {
            return is_warning && is_acknowledged(self.me);
        };
        if problem.is(ProblemKind::NoCandidate) {
            let standbys = (cluster.members.iter())
                .filter(|it| !cluster.is_led_by(&it.name) && !it.data.tags.nofailover());
            let names = standbys.map(|it| it.name.as_str());
            let only = names.chain(cluster.absent_members()).exactly_one();
            return only.is_ok_and(is_acknowledged);
        }
        (is_warning || causes::is_lost_host(problem)) && is_acknowledged(&problem.member)
            || !self.acknowledged.is_empty() && CAUSED_BY_PATCHING.iter().any(|it| problem.is(*it))
    }

    /// Returns whether the leader's regular check will soon say what the loss of this host means.
    pub(super) fn awaits_verdict(&self, problem: &Problem) -> bool {
        let leader = self.cluster.and_then(Cluster::leader_member);
        leader.is_some_and(|it| {
            let mut checked = it.data.verdict.iter().flat_map(|it| &it.problems);
            causes::is_lost_host(problem)
                && it.data.release.is_some()
                && !self.is_paused
                && !checked.any(|it| it.is_same(problem))
        })
    }

    /// Returns the sentence of the leader's regular check, if a failover would fail. Good news may be minutes old.
    pub(super) fn failing_verdict(&self) -> Option<String> {
        let verdict = self.cluster?.verdict().filter(|it| !it.works)?;
        Some(verdict.text.clone())
    }

    /// Returns whether the problem would be reported if it still existed. In maintenance mode, the agents omit some tests.
    pub(super) fn would_show(&self, entry: &NotifiedProblem) -> bool {
        self.cluster.is_some_and(|cluster| {
            let slot = slot_name(&entry.member);
            cluster.leader_member().is_some()
                && (!self.is_paused || SHOWN_IN_PAUSE.iter().any(|it| it.id() == entry.id))
                && cluster.absent_members().all(|it| it != slot)
                && (!entry.needs_check || cluster.verdict().is_some())
        })
    }

    /// Returns the time for an entry that replaces one of `former`, whose writer's clock may have been ahead.
    pub(super) fn later_than(&self, former: Option<Timestamp>) -> Timestamp {
        let next = former.and_then(|it| it.checked_add(SignedDuration::from_millis(1)).ok());
        next.map_or(self.wall, |it| it.max(self.wall))
    }
}
