//! Explains the changes of leader from the members' journals. It reads their events, never their texts.

mod changes;
mod clocks;
mod doubts;
mod evidence;
mod losses;
mod merged;
mod restarts;
mod summary;
#[cfg(test)]
mod tests;
mod times;

use primacy_model::JournalRecord;

pub use self::changes::LeaderChange;
pub use self::clocks::{MemberJournal, align};
pub use self::losses::last_promotion;
pub use self::merged::MergedJournal;
pub use self::summary::summary;
pub use self::times::{span, time};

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
