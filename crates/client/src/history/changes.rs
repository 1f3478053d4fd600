//! Finds the changes of leader in the members' journals, with their causes and phases. `why` and the console show them.
//!
//! The journal of a lost host is missing, and the clocks of the members differ. So a cause is named only if an entry shows it, and no
//! phase ends before it begins.

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};

use primacy_model::{HistoryEntry, JournalEvent, MemberName};

use super::doubts::{Doubt, agree};
use super::evidence::LeadershipEnd;
use super::losses::Loss;
use super::restarts::restarts;
use crate::history::{MergedJournal, span};

/// Maximum difference between the times that `/history` and a journal have for one promotion.
const HISTORY_MARGIN: SignedDuration = SignedDuration::from_secs(60);
/// Maximum time from the end of a drain to the stop. After that, routers end their hold.
const DRAIN_MAX_AGE: SignedDuration = SignedDuration::from_secs(5);

/// The end of one leadership, and the start of the next. A restart of the primary counts as a change to the same member.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeaderChange {
    pub(super) outage: Outage,
    pub from: Option<MemberName>,
    /// `None` if no successor is recorded.
    pub to: Option<MemberName>,
    /// A clause that follows "because". `None` if only `/history` has the change.
    pub(super) cause: Option<String>,
    pub is_planned: bool,
    /// The first sign of the failure, or the start of the shutdown.
    pub began: Timestamp,
    /// When the members began to choose a successor.
    pub(super) noticed: Timestamp,
    /// When the successor had the leader lock.
    pub acquired: Option<Timestamp>,
    pub(super) promoted: Option<Timestamp>,
    /// When the successor could acknowledge commits. Releases before 0.3.0 do not record it.
    pub(super) writable: Option<Timestamp>,
    /// When the former leader streamed again.
    pub(super) repaired: Option<Timestamp>,
    /// The successor has begun its promotion, and has not become writable.
    pub(super) is_blocked: bool,
    /// No agent that has a journal was running when the outage began.
    pub(super) began_earlier: bool,
    /// The former primary had a problem with its disk, so writes may have failed before `began`.
    pub(super) had_disk_problem: bool,
    pub(super) doubt: Option<Doubt>,
    /// When an earlier change began, if no leader has accepted writes since.
    pub(super) continues: Option<Timestamp>,
    /// The periods in which the successor could not use the store.
    pub(super) without_store: Vec<(Timestamp, Timestamp)>,
    pub(super) commits: Commits,
    pub(super) loss: Loss,
    /// The leaders whose journals could not be read.
    pub(super) missing: Vec<MemberName>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Outage {
    #[default]
    Takeover,
    /// The leader has kept its lock while PostgreSQL was down.
    Restart,
    /// The successor has promoted data from a backup.
    Restore,
    /// The same member leads again, and its server has been the primary throughout.
    LockOnly,
    /// The successor leads a standby cluster.
    StandbyCluster,
}

/// Whether the successor has all commits that the former leader has acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Commits {
    /// It has the WAL of a clean shutdown.
    All,
    /// It has those that waited for a standby.
    Synchronous,
    Unconfirmed,
    #[default]
    Unknown,
}

pub struct Phase {
    pub name: &'static str,
    pub meaning: &'static str,
    pub start: Timestamp,
    pub end: Timestamp,
}

impl LeaderChange {
    /// Returns the changes that the journals show, oldest first.
    pub fn of_journal(journal: &MergedJournal) -> Vec<LeaderChange> {
        let leaders = journal.leaders();
        let mut changes: Vec<Self> = Vec::new();
        for (index, (since, leader)) in leaders.iter().enumerate() {
            let Some(from) = leader else {
                continue;
            };
            let lost = leaders.get(index + 1).map(|it| &it.0);
            if !changes.last().is_some_and(LeaderChange::is_unfinished) {
                let settled = changes.last().map_or(*since, LeaderChange::ended);
                let mut found = restarts(
                    from,
                    journal.slice(settled, *lost.unwrap_or(&Timestamp::MAX)),
                );
                for restart in &mut found {
                    restart.note_disk_problem(journal);
                }
                changes.extend(
                    found
                        .into_iter()
                        .filter(|it| !it.is_blocked || lost.is_none()),
                );
            }
            let Some(lost) = lost else {
                continue;
            };
            let mut later = leaders[index + 1..].iter().skip_while(|it| it.1.is_none());
            let successor = later.next().and_then(|(at, it)| Some((*at, it.as_ref()?)));
            let until = later.next().map_or(Timestamp::MAX, |it| it.0);

            let end = LeadershipEnd {
                before: journal.slice(*since, successor.map_or(until, |it| it.0)),
                after: journal.slice(*lost, until),
                later: journal.slice(*lost, Timestamp::MAX),
                from,
                lost: *lost,
                until,
            };
            let mut change = end.change(successor);
            change.note_disk_problem(journal);
            if let Some(earlier) = changes
                .last()
                .filter(|it| it.is_unfinished() || it.was_given_up(*lost))
            {
                change.continues = Some(earlier.outage_began());
                // After an outage of the store, the old leader key can reappear for a moment.
                if earlier.from == change.from && earlier.was_given_up(*lost) {
                    change.cause.clone_from(&earlier.cause);
                }
                change.doubt = earlier.doubt.or(change.doubt);
                change.had_disk_problem = earlier.had_disk_problem;
            }
            let until_then = journal.slice(Timestamp::MIN, change.ended());
            change.missing = change
                .from
                .iter()
                .chain(&change.to)
                .dedup()
                .filter(|name| until_then.iter().all(|it| it.member != **name))
                .cloned()
                .collect();
            changes.push(change);
        }
        for change in changes.iter_mut().filter(|it| it.is_planned) {
            change.include_hold(journal);
        }
        changes
    }

    /// Moves the start back to the time from which the routers have held their clients.
    fn include_hold(&mut self, journal: &MergedJournal) {
        let earlier = journal.slice(Timestamp::MIN, self.noticed).iter().rev();
        let since = earlier
            .filter(|it| Some(&it.member) == self.from.as_ref())
            .take_while(|it| {
                self.began.duration_since(it.at) < DRAIN_MAX_AGE
                    && !matches!(
                        it.event,
                        Some(JournalEvent::StopPostponed | JournalEvent::ServerStarted)
                    )
            })
            .find_map(|it| match it.event {
                Some(JournalEvent::Drained { held }) => it.at.checked_sub(held).ok(),
                _ => None,
            });
        if let Some(since) = since.filter(|it| *it < self.began) {
            // Direct clients may have committed during the hold.
            if !agree(since, Some(self.began)) {
                self.doubt.get_or_insert(Doubt::Start);
            }
            self.began = since;
        }
    }

    /// Adds the promotions that only `/history` has: those of Patroni, and those older than the journals.
    pub fn with_history(mut changes: Vec<Self>, history: &[HistoryEntry]) -> Vec<Self> {
        let (mut from, journaled) = (None, changes.len());
        for entry in history {
            let to = entry.new_leader.as_deref().map(MemberName::from);
            let from = std::mem::replace(&mut from, to.clone());
            let Some(at) = entry.timestamp.as_deref().and_then(|it| it.parse().ok()) else {
                continue;
            };
            let is_same =
                |it: &Self| it.to == to && it.ended().duration_since(at).abs() < HISTORY_MARGIN;
            if to.is_some() && !changes[..journaled].iter().any(is_same) {
                changes.push(LeaderChange {
                    from,
                    to,

                    began: at,
                    noticed: at,
                    acquired: Some(at),
                    ..LeaderChange::default()
                });
            }
        }
        changes.sort_by_key(|it| it.began);
        changes
    }

    /// Returns whether the journals show that no successor has accepted writes.
    pub fn is_unfinished(&self) -> bool {
        self.to.is_none() || self.is_blocked
    }

    /// Returns whether the successor's journal shows that it has lost the lock at `end` in place of its promotion.
    fn was_given_up(&self, end: Timestamp) -> bool {
        let is_soon = |at| end.duration_since(at) < SignedDuration::from_mins(1);
        let has_journal = match self.from == self.to {
            true => self.missing.is_empty(),
            false => matches!(self.commits, Commits::Synchronous | Commits::Unconfirmed),
        };
        self.outage == Outage::Takeover
            && self.promoted.or(self.writable).is_none()
            && has_journal
            && self.acquired.is_some_and(is_soon)
    }

    pub(super) fn outage_began(&self) -> Timestamp {
        self.continues.unwrap_or(self.began)
    }

    /// Returns when the successor accepted writes, or the last known moment before that.
    pub fn ended(&self) -> Timestamp {
        self.writable
            .or(self.promoted)
            .or(self.acquired)
            .unwrap_or(self.noticed)
    }

    /// Returns who took over, how long that took, and why.
    pub fn sentence(&self) -> String {
        let time = span(self.ended().duration_since(self.began));
        let limit = if self.began_earlier { "at least " } else { "" };
        let (from, to) = (self.from.as_deref(), self.to.as_deref());
        match (from.unwrap_or_default(), to, &self.cause) {
            (_, to, None) => format!(
                "{} was promoted. No journal that could be read has the reason.",
                to.unwrap_or_default()
            ),
            (from, None, Some(cause)) => {
                format!("{from} lost the leader lock, because {cause}. No successor is recorded.")
            }
            (from, _, Some(cause)) if self.outage == Outage::Restart => match self.is_blocked {
                true => format!("{from} accepts no writes, because {cause}."),
                false => format!(
                    "{from} accepted no writes for {time} and kept the lock, because {cause}."
                ),
            },
            (from, Some(to), Some(cause)) if from == to => {
                format!("{from} led again after {limit}{time}, because {cause}.")
            }
            (from, Some(to), Some(cause)) => {
                format!("{to} took over from {from} in {limit}{time}, because {cause}.")
            }
        }
    }

    /// Returns whether the successor may lack commits, as far as the takeover itself shows.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.commits == Commits::Unconfirmed
            && self.outage == Outage::Takeover
            && self.from != self.to
    }

    /// Returns whether the change was planned, and has lost nothing. The stop of an agent is planned too, but waits for no successor.
    pub fn is_switchover(&self) -> bool {
        self.is_planned && !matches!(&self.loss, Loss::Counted(_, lost) if lost.may_be_missed())
    }

    /// Returns the time without writes, if a successor has ended it.
    pub fn downtime(&self) -> Option<SignedDuration> {
        let has_ended = !self.is_unfinished() && self.writable.or(self.promoted).is_some();
        (has_ended && self.outage != Outage::StandbyCluster)
            .then(|| self.ended().duration_since(self.outage_began()))
    }

    /// Returns how many acknowledged commits are missing, if that is known. After a synchronous failover, only those that waited for a
    /// standby count.
    pub fn lost_commits(&self) -> Option<u64> {
        match (self.commits, &self.loss) {
            _ if self.to.is_none() || self.outage != Outage::Takeover => None,
            (Commits::All | Commits::Synchronous, _) => Some(0),
            (_, Loss::Counted(_, lost)) => lost.count,
            _ => None,
        }
    }

    /// Returns a sentence if the application may miss commits.
    pub fn loss_sentence(&self) -> Option<String> {
        match &self.loss {
            _ if self.commits == Commits::All || self.from == self.to => None,
            Loss::Counted(member, lost) => lost
                .may_be_missed()
                .then(|| format!("{}.", lost.describe(member))),
            _ => self
                .is_unconfirmed()
                .then(|| "The last acknowledged commits can be missing.".into()),
        }
    }

    /// Returns the phases whose end is recorded.
    pub fn phases(&self) -> Vec<Phase> {
        if self.outage == Outage::Restart {
            return Vec::new();
        }
        let first = match self.is_planned {
            true => ("Shutdown", "until the leader released the lock"),
            false => ("Silence", "until the members gave up on the leader"),
        };
        let ends = [
            (first, Some(self.noticed)),
            (("Decision", "until a member held the lock"), self.acquired),
            (
                ("Promotion", "until the successor accepted writes"),
                self.writable.or(self.promoted),
            ),
            (
                ("Repair", "until the former leader streamed"),
                self.repaired,
            ),
        ];
        let (mut phases, mut start) = (Vec::new(), self.began);
        for ((name, meaning), end) in ends.into_iter().filter(|_| self.cause.is_some()) {
            if let Some(end) = end.map(|it| it.max(start)) {
                let start = std::mem::replace(&mut start, end);
                phases.push(Phase {
                    name,
                    meaning,
                    start,
                    end,
                });
            }
        }
        phases
    }
}
