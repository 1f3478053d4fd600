//! Converts the times of all journals to one clock: the middle one among the members' and this host's.

use itertools::Itertools;
use jiff::SignedDuration;
use primacy_model::{JournalEvent, JournalRecord};

use crate::history::{MergedJournal, span};

/// Smallest difference that is corrected. A smaller one may be an error of the measurement.
const MIN_OFFSET: SignedDuration = SignedDuration::from_millis(100);

#[derive(Clone, Default)]
pub struct MemberJournal {
    /// In the order in which they were written.
    pub records: Vec<JournalRecord>,
    /// By how much the member's clock is ahead of this host's now.
    pub ahead: SignedDuration,
}

/// Merges the journals. Also returns a note if a time was corrected.
pub fn align(journals: Vec<MemberJournal>) -> (MergedJournal, Option<String>) {
    let offsets = journals
        .iter()
        .map(|it| it.ahead)
        .chain([SignedDuration::ZERO])
        .sorted()
        .collect_vec();
    let middle = std::cmp::min_by_key(
        offsets[offsets.len() / 2],
        offsets[(offsets.len() - 1) / 2],
        |it| it.abs(),
    );
    let (mut all, mut notes, mut corrections) = (Vec::new(), Vec::new(), Vec::new());
    for MemberJournal { mut records, ahead } in journals {
        let present = Some(ahead - middle)
            .filter(|it| it.abs() >= MIN_OFFSET)
            .unwrap_or_default();
        let mut offset = present;
        for record in records.iter_mut().rev() {
            record.at = record.at.checked_sub(offset).unwrap_or(record.at);
            corrections.push((record.at, record.member.clone(), offset));
            if !offset.is_zero() {
                let direction = if offset.is_positive() {
                    "ahead"
                } else {
                    "behind"
                };
                notes.push(format!(
                    "{} was {} {direction}",
                    record.member,
                    span(offset.abs())
                ));
            }
            offset = match record.event {
                Some(JournalEvent::ClockJumped { by }) => Some(offset.saturating_sub(by))
                    .filter(|it| it.unsigned_abs() >= MIN_OFFSET.unsigned_abs())
                    .unwrap_or_default(),
                // A host that boots with a wrong clock had the right one before.
                Some(JournalEvent::AgentStarted) => present,
                _ => offset,
            };
        }
        all.append(&mut records);
    }
    // The time of the last commit comes from the former leader's clock.
    let mut former = None;
    for record in &mut all {
        former = record
            .leader
            .clone()
            .filter(|it| *it != record.member)
            .or(former);
        if let Some(JournalEvent::Promoting {
            last_commit: Some(at),
            ..
        }) = &mut record.event
            && let Some((.., offset)) = corrections
                .iter()
                .find(|it| Some(&it.1) == former.as_ref() && it.0 <= record.at)
        {
            *at = at.checked_sub(*offset).unwrap_or(*at);
        }
    }
    let note = format!(
        "The clocks differ: {}. The times here are corrected, but those in the logs are not.",
        notes.iter().unique().join(", ")
    );
    (MergedJournal::new(all), (!notes.is_empty()).then_some(note))
}
