//! Merges the members' journals.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use primacy_model::{JournalEvent, JournalKind, JournalRecord, MemberName};

/// Identical events from different members within this time are shown as one line.
const MERGE_WINDOW: SignedDuration = SignedDuration::from_secs(3);

/// The members' journals as one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MergedJournal {
    /// Oldest first.
    records: Vec<JournalRecord>,
}

impl MergedJournal {
    /// Merges by time.
    pub fn new(mut records: Vec<JournalRecord>) -> Self {
        records
            .iter_mut()
            .for_each(JournalRecord::derive_released_event);
        records.sort_by_key(|record| record.at);
        MergedJournal { records }
    }

    /// Returns the changes of leader that the members observed. `None` means no leader.
    pub fn leaders(&self) -> Vec<(Timestamp, Option<MemberName>)> {
        let mut seen: BTreeMap<&MemberName, Option<&MemberName>> = BTreeMap::new();
        let mut leaders: Vec<(Timestamp, Option<MemberName>)> = Vec::new();
        for record in self.records.iter().filter(|it| !omits_leader(it)) {
            let leader = record.leader.as_ref();
            let before = seen.insert(&record.member, leader);
            let current = leaders.last().map(|(_, leader)| leader.as_ref());
            let changed = before.is_some_and(|before| before != leader);
            // A lagging member reports stale states. Accept "no leader" only from a member that knew the latest leader.
            let news = match current {
                None => leader.is_some(),
                Some(current) => {
                    changed && current != leader && (leader.is_some() || before == Some(current))
                }
            };
            if news {
                leaders.push((record.at, leader.cloned()));
            }
        }
        leaders
    }

    /// Returns the entries of a period, both ends included.
    pub fn slice(&self, since: Timestamp, until: Timestamp) -> &[JournalRecord] {
        let rest = &self.records[self.records.partition_point(|it| it.at < since)..];
        &rest[..rest.partition_point(|it| it.at <= until)]
    }

    /// Keeps the entries that these members wrote or that mention them.
    #[must_use]
    pub fn about(mut self, names: &[String]) -> Self {
        let mentions = |text: &str, name: &str| {
            text.split(|c: char| !(c.is_alphanumeric() || "-_.".contains(c)))
                .any(|word| word.trim_matches('.') == name)
        };
        self.records.retain(|record| {
            names.iter().any(|name| {
                record.member == **name
                    || record.peers.contains_key(name.as_str())
                    || mentions(&record.text, name)
                    || record
                        .reasons
                        .iter()
                        .any(|reason| mentions(&reason.text, name))
            })
        });
        self
    }

    /// Keeps the newest `limit` entries of the period, and each member's last entry before it.
    #[must_use]
    pub fn between(
        mut self,
        since: Option<Timestamp>,
        until: Option<Timestamp>,
        limit: usize,
    ) -> Self {
        let mut before: BTreeMap<MemberName, JournalRecord> = BTreeMap::new();
        for record in self
            .records
            .iter()
            .filter(|record| since.is_some_and(|since| record.at < since))
        {
            before.insert(record.member.clone(), record.clone());
        }
        self.records.retain(|record| {
            since.is_none_or(|since| record.at >= since)
                && until.is_none_or(|until| record.at <= until)
        });
        let surplus = self.records.len().saturating_sub(limit);
        self.records.drain(..surplus);
        let mut records: Vec<JournalRecord> = before.into_values().collect();
        records.append(&mut self.records);
        MergedJournal::new(records)
    }

    /// Removes the passes that only waited and recorded no reason.
    #[must_use]
    pub fn without_idle_passes(mut self) -> Self {
        self.records
            .retain(|record| record.kind != JournalKind::Wait || !record.reasons.is_empty());
        self
    }

    pub fn records(&self) -> &[JournalRecord] {
        &self.records
    }

    /// Returns each entry with the names of the members that recorded it.
    pub fn entries(&self) -> Vec<(String, &JournalRecord)> {
        let mut entries: Vec<(Vec<&str>, &JournalRecord)> = Vec::new();
        for record in &self.records {
            let earlier = entries.iter_mut().rev();
            let mut recent =
                earlier.take_while(|it| record.at.duration_since(it.1.at) <= MERGE_WINDOW);
            let same = recent.find(|(_, earlier)| {
                record.kind == JournalKind::Event
                    && earlier.kind == JournalKind::Event
                    && earlier.text == record.text
            });
            match same {
                Some((members, _)) if !members.contains(&record.member.as_str()) => {
                    members.push(&record.member)
                }
                _ => entries.push((vec![&record.member], record)),
            }
        }
        let joined = entries.into_iter().map(|(mut members, record)| {
            members.sort_unstable();
            (members.join(", "), record)
        });
        joined.collect()
    }
}

/// Returns whether the entry is of a kind that earlier releases wrote without a leader, even if they knew one.
fn omits_leader(record: &JournalRecord) -> bool {
    record.leader.is_none()
        && matches!(
            record.event,
            Some(
                JournalEvent::AgentStarted
                    | JournalEvent::Problem { .. }
                    | JournalEvent::ClockJumped { .. }
            )
        )
}
