//! Decides whether the journals prove the length of an outage.
//!
//! No agent sees the clients' commits. A primary may commit long after the first sign of a failure, or may have stalled long before it.
//! So the start counts as known only if the last commit confirms it.

use jiff::{SignedDuration, Timestamp};
use primacy_model::{JournalEvent, ProblemKind};

use super::MergedJournal;
use super::changes::{Commits, LeaderChange};

/// Maximum difference between two times that confirm each other.
const AGREEMENT_MARGIN: SignedDuration = SignedDuration::from_secs(1);
/// Maximum age of the last commit before a planned stop. After an older one, the cluster counts as idle, and not as stalled.
const COMMIT_MAX_AGE: SignedDuration = SignedDuration::from_secs(60);

/// Why the length of an outage is an estimate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    Start,
    /// The agent has found a primary that was already running, or has first looked at it long after the promotion.
    End,
}

/// The times that show when a primary stopped acknowledging commits.
pub(super) struct Signs {
    pub(super) first_sign: Timestamp,
    /// When its agent saw that it refused writes.
    pub(super) closed: Option<Timestamp>,
    /// When the successor began its promotion.
    pub(super) promoting: Option<Timestamp>,
    /// The last commit that the successor had replayed by then.
    pub(super) replayed: Option<Timestamp>,
}

impl Signs {
    /// Returns when the outage began.
    pub(super) fn start(&self, change: &LeaderChange) -> (Timestamp, Option<Doubt>) {
        let counted = change.loss.counted_by(change.from.as_ref());
        let last_lost = counted
            .filter(|it| it.may_be_missed())
            .and_then(|it| Some(it.period?.1));
        let last_commit = last_lost.or(self.replayed);
        // Writes have worked until the last commit, whatever happened before it.
        let began = last_commit
            .filter(|at| (self.first_sign..=change.noticed).contains(at))
            .unwrap_or(self.first_sign);

        let has_all = matches!(change.commits, Commits::All | Commits::Synchronous)
            || counted.is_some_and(|it| it.count == Some(0));
        let had_replayed_all = self.promoting.is_some_and(|at| agree(at, change.promoted));
        let none_later =
            last_lost.is_some() || has_all && had_replayed_all || agree(began, self.closed);
        // The WAL also has the commits that have waited for a standby in vain.
        let may_have_waited =
            change.commits == Commits::Synchronous && !agree(began, Some(self.first_sign));
        // A leader that returns has restarted, and so reports no last commit.
        let was_idle = change.is_planned
            && change.from != change.to
            && last_commit.is_none_or(|at| began.duration_since(at) > COMMIT_MAX_AGE);
        let is_known = none_later && !may_have_waited && (was_idle || agree(began, last_commit));
        (began, (!is_known).then_some(Doubt::Start))
    }
}

impl LeaderChange {
    /// Notes whether writes may have been failing. The last commit cannot rule that out, because PostgreSQL reports the time of an abort
    /// like that of a commit.
    pub(super) fn note_disk_problem(&mut self, journal: &MergedJournal) {
        let earlier = journal.slice(Timestamp::MIN, self.began).iter().rev();
        // An agent that starts reports each problem again.
        let own = earlier
            .filter(|it| Some(&it.member) == self.from.as_ref())
            .take_while(|it| it.event != Some(JournalEvent::AgentStarted));
        let had = |kind| own.clone().find_map(|it| it.begins_problem(kind)) == Some(true);
        self.had_disk_problem = had(ProblemKind::DiskSpace) || had(ProblemKind::CannotWrite);
    }
}

pub(super) fn agree(one: Timestamp, other: Option<Timestamp>) -> bool {
    other.is_some_and(|it| it.duration_since(one).abs() <= AGREEMENT_MARGIN)
}
