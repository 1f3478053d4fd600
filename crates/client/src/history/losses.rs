//! Finds out from the journals whether a change of leader has lost commits.

use jiff::Timestamp;
use primacy_ha::Rule;
use primacy_model::{
    JournalEvent as Event, JournalRecord, LostCommits, Lsn, MemberName, Promotion,
};

use super::changes::{Commits, LeaderChange};
use super::evidence::cites;

/// What the members found when they repaired their data after a change of leader.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum Loss {
    /// No member has recorded a repair.
    #[default]
    Unseen,
    /// An agent before 0.4.0 has repaired the former leader.
    Uncounted,
    Counted(MemberName, Box<LostCommits>),
}

impl Loss {
    pub(super) fn counted_by(&self, member: Option<&MemberName>) -> Option<&LostCommits> {
        match self {
            Loss::Counted(name, lost) if Some(name) == member => Some(lost),
            _ => None,
        }
    }

    /// `later` has the entries from the end of the leadership on, and `until` is the end of the next one.
    pub(super) fn after(change: &LeaderChange, later: &[JournalRecord], until: Timestamp) -> Self {
        let is_former = |it: &&JournalRecord| Some(&it.member) == change.from.as_ref();
        // The former leader may return after further changes.
        let own = later
            .iter()
            .filter(is_former)
            .take_while(|it| !matches!(it.event, Some(Event::StreamBegan | Event::Promoted)));
        // A standby may have received more than the successor.
        let others = later
            .iter()
            .filter(|it| it.at < until && !is_former(it) && change.commits == Commits::Unconfirmed);
        let counted = own.clone().chain(others).filter_map(|it| match &it.event {
            Some(Event::LostCommits(lost)) if is_former(&it) || lost.may_be_missed() => {
                Some((&it.member, lost))
            }
            _ => None,
        });
        let repairs = [Rule::DivergenceRewind, Rule::DivergenceReinitialize];
        let is_repair = |it: &JournalRecord| repairs.iter().any(|rule| cites(it, *rule));
        let rank = |member, lost: &LostCommits| (Some(member) == change.from.as_ref(), lost.count);
        match counted.max_by_key(|(member, lost)| rank(*member, lost)) {
            Some((member, lost)) => Loss::Counted(member.clone(), lost.clone()),
            None if change.repaired.is_some() && own.clone().any(is_repair) => Loss::Uncounted,
            None => Loss::Unseen,
        }
    }
}

/// Returns the last promotion in a member's journal, with its WAL position.
///
/// A member that takes the lock writes itself to `/sync`, so a repeated acquisition looks confirmed. Each one since the previous leader counts.
pub fn last_promotion(records: &[JournalRecord]) -> Option<(Promotion, Lsn)> {
    let mut earlier = records.iter().rev();
    let (position, is_restore) = earlier.find_map(|it| match it.event {
        Some(Event::Promoting {
            position,
            is_restore,
            ..
        }) => Some((position, is_restore)),
        _ => None,
    })?;
    if is_restore {
        return Some((Promotion::Restore, position));
    }
    let mut has_acquired = false;
    for record in earlier {
        match record.event {
            Some(Event::Acquiring { is_confirmed: true }) => has_acquired = true,
            Some(Event::Acquiring { .. } | Event::AcquiringAsStandby | Event::Promoted) => break,
            _ if has_acquired
                && record
                    .leader
                    .as_ref()
                    .is_some_and(|it| *it != record.member) =>
            {
                return Some((Promotion::Confirmed, position));
            }
            _ => {}
        }
    }
    Some((Promotion::Unconfirmed, position))
}
