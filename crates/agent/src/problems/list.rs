//! Tracks the start and the end of each problem.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{Problem, ProblemKind};
use tokio::time::Instant;

/// Time between two log lines about a problem that lasts.
const REPEAT_INTERVAL: Duration = Duration::from_secs(600);

/// Conditions that every switchover, restart, or busy minute causes for a moment. They are problems only if they last.
const TRANSIENT: &[ProblemKind] = &[
    ProblemKind::RouterLost,
    ProblemKind::NoLeader,
    ProblemKind::NoCandidate,
    ProblemKind::NotPromoted,
    ProblemKind::NoSiteWritable,
    ProblemKind::SiteDisconnected,
    ProblemKind::StoreMemberSilent,
    ProblemKind::StoreSplit,
    ProblemKind::NotStreaming,
    ProblemKind::NotOpen,
    ProblemKind::Diverged,
    ProblemKind::ReplayDelayed,
    ProblemKind::ReplayLag,
    ProblemKind::SlotRetainsWal,
    ProblemKind::SlotIncomplete,
    ProblemKind::SlotUnknown,
    ProblemKind::ArchiveFails,
    ProblemKind::RouterCannotUse,
    ProblemKind::NotifyUnset,
];

/// A change to log.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    Started(Problem),
    Lasts(Problem),
    Ended(Problem),
}

#[derive(Default)]
pub(super) struct ProblemList {
    entries: Vec<Entry>,
}

struct Entry {
    problem: Problem,
    found_at: Instant,
    /// `None` while the finding is too young to be a problem.
    logged_at: Option<Instant>,
}

impl ProblemList {
    /// Replaces the findings. A transient one becomes a problem after `delay`.
    pub(super) fn update(
        &mut self,
        findings: Vec<Problem>,
        delay: Duration,
        now: Instant,
        wall: Timestamp,
    ) -> Vec<Change> {
        let mut changes = Vec::new();
        let mut before = std::mem::take(&mut self.entries);
        for mut problem in Problem::joined(findings) {
            let known = before.iter().position(|it| it.problem.is_same(&problem));
            let (since, found_at, mut logged_at) = match known.map(|index| before.remove(index)) {
                Some(known) => (known.problem.since, known.found_at, known.logged_at),
                None => (Timestamp::from_second(wall.as_second()).ok(), now, None),
            };
            problem.since = since;
            let is_young = now < found_at + delay && TRANSIENT.iter().any(|kind| problem.is(*kind));
            let change = match logged_at {
                None if !is_young => Some(Change::Started(problem.clone())),
                Some(at) if now >= at + REPEAT_INTERVAL => Some(Change::Lasts(problem.clone())),
                _ => None,
            };
            if let Some(change) = change {
                logged_at = Some(now);
                changes.push(change);
            }
            self.entries.push(Entry {
                problem,
                found_at,
                logged_at,
            });
        }
        let ended = before.into_iter().filter(|it| it.logged_at.is_some());
        changes.extend(ended.map(|it| Change::Ended(it.problem)));
        changes
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let reported = self.entries.iter().filter(|it| it.logged_at.is_some());
        reported.map(|it| it.problem.clone()).collect()
    }

    /// Returns the problems, and the findings that are still too young.
    pub(super) fn findings(&self) -> Vec<Problem> {
        self.entries.iter().map(|it| it.problem.clone()).collect()
    }

    pub(super) fn found_at(&self, kind: ProblemKind) -> Option<Instant> {
        let entry = self.entries.iter().find(|it| it.problem.is(kind));
        entry.map(|it| it.found_at)
    }

    /// Returns when the oldest finding was made that is not a problem yet.
    pub(super) fn unconfirmed_since(&self) -> Option<Instant> {
        let young = self.entries.iter().filter(|it| it.logged_at.is_none());
        young.map(|it| it.found_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_logged_at_its_start_every_ten_minutes_and_at_its_end() {
        let (mut list, start) = (ProblemList::default(), Instant::now());
        let found = |text| Problem::new(ProblemKind::NotStreaming, "pg3", text);
        let time = |second: u32| Timestamp::from_second(second.into()).unwrap();
        let since = |second, text| Problem {
            since: Some(time(second)),
            ..found(text)
        };
        for (second, finding, expected) in [
            (0, Some("short"), None),
            (5, None, None),
            (10, Some("a"), None),
            (30, Some("b"), Some(Change::Started(since(10, "b")))),
            (629, Some("c"), None),
            (630, Some("d"), Some(Change::Lasts(since(10, "d")))),
            (640, None, Some(Change::Ended(since(10, "d")))),
            (650, Some("again"), None),
            (
                670,
                Some("again"),
                Some(Change::Started(since(650, "again"))),
            ),
        ] {
            let now = start + Duration::from_secs(1) * second;
            let changes = list.update(
                Vec::from_iter(finding.map(found)),
                Duration::from_secs(20),
                now,
                time(second),
            );
            assert_eq!(changes, Vec::from_iter(expected), "second {second}");
        }
    }
}
