//! Explains the changes of leader from the members' journals. It reads their events, never their texts.

mod changes;
mod clocks;
mod evidence;
mod losses;
mod restarts;
mod summary;
#[cfg(test)]
mod tests;

use primacy_model::JournalRecord;

pub(crate) use self::changes::LeaderChange;
pub(crate) use self::clocks::{MemberJournal, align};
pub use self::losses::last_promotion;
pub(crate) use self::summary::summary;

/// Sums up a switchover, if the last of these entries of one member has completed it.
pub fn completed_switchover(records: Vec<JournalRecord>) -> Option<String> {
    let last = records
        .iter()
        .rfind(|it| it.event == Some(primacy_model::JournalEvent::Writable))?
        .at;
    let (journal, _) = align(vec![MemberJournal {
        records,
        ..MemberJournal::default()
    }]);
    let change = LeaderChange::of_journal(&journal).pop()?;
    (change.is_planned && change.from != change.to && change.writable == Some(last))
        .then(|| change.sentence())
}
