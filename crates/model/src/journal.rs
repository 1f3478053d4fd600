mod event;

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use self::event::JournalEvent;
use crate::{Lsn, MemberName, Timeline};

/// One entry of a member's journal: a line of the journal file, and an item in the response to `GET /journal`.
///
/// The JSON always has `at` (RFC 3339), `member`, `kind`, and `text`. Other fields are omitted when empty. Readers ignore unknown fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct JournalRecord {
    pub at: Timestamp,
    pub member: MemberName,
    #[serde(default)]
    pub kind: JournalKind,
    /// One sentence.
    pub text: String,
    /// The step that was started.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub step: String,
    /// The rules that contributed to the decision, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<JournalReason>,
    /// The leader as far as this member knows. `None` means that no member leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<MemberName>,
    /// The members queried for this decision and their reports. `None` means no response.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<MemberName, Option<JournalPeer>>,
    /// The number of similar entries, differing only in values, since this one was last recorded.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub repeated: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event: Option<JournalEvent>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JournalKind {
    /// A step was started.
    #[default]
    Step,
    /// The agent decided to take no action.
    Wait,
    /// The result of a step or a job.
    Result,
    /// An event other than a decision.
    Event,
    /// Written by a later release.
    #[serde(other)]
    Other,
}

/// A rule that contributed to a decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalReason {
    /// The id of the rule, such as `race.lag`. Release 0.1.0 wrote the section of a specification instead.
    pub rule: String,
    /// The values that the rule compared, and its result.
    pub text: String,
}

impl fmt::Display for JournalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.text, self.rule)
    }
}

/// The status that another member reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPeer {
    /// The server accepts no writes.
    pub in_recovery: bool,
    /// WAL position in bytes.
    pub position: Lsn,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<Timeline>,
    /// The reason why the member is not a candidate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limitation: Option<String>,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

impl JournalRecord {
    /// The header of a response to `GET /journal` that has the exact time on the member's clock.
    pub const CLOCK_HEADER: &str = "Primacy-Clock";

    /// Creates an event entry that has only a text. An entry for a journal also needs its `leader`.
    pub fn event(at: Timestamp, member: MemberName, text: impl Into<String>) -> Self {
        JournalRecord {
            at,
            member,
            kind: JournalKind::Event,
            text: text.into(),
            step: String::new(),
            reasons: Vec::new(),
            leader: None,
            peers: BTreeMap::new(),
            repeated: 0,
            event: None,
        }
    }

    /// Serializes the entry as one line, without a newline.
    pub fn to_line(&self) -> String {
        // Serialization cannot fail: map keys are strings, and numbers are integers.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses a line. Returns `None` if it is truncated or is not a journal entry.
    pub fn from_line(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_map, vec};
    use proptest::option;
    use proptest::prelude::*;

    fn record() -> impl Strategy<Value = JournalRecord> {
        let name = || any::<String>().prop_map(MemberName::new);
        let kind = prop_oneof![
            Just(JournalKind::Step),
            Just(JournalKind::Wait),
            Just(JournalKind::Result),
            Just(JournalKind::Event),
        ];
        let reason = (any::<String>(), any::<String>())
            .prop_map(|(rule, text)| JournalReason { rule, text });
        let peer = (
            any::<bool>(),
            any::<u64>(),
            option::of(any::<u32>()),
            option::of(any::<String>()),
        )
            .prop_map(
                |(in_recovery, position, timeline, limitation)| JournalPeer {
                    in_recovery,
                    position: Lsn(position),
                    timeline: timeline.map(Timeline),
                    limitation,
                },
            );
        // RFC 3339 covers only the years 0 to 9999.
        let at = -60_000_000_000_i64..250_000_000_000;
        (
            (at, 0..1_000_000_000_i32),
            (name(), kind, any::<String>(), any::<String>()),
            (
                vec(reason, 0..4),
                option::of(name()),
                btree_map(name(), option::of(peer), 0..3),
                any::<u32>(),
            ),
        )
            .prop_map(
                |(
                    (second, nano),
                    (member, kind, text, step),
                    (reasons, leader, peers, repeated),
                )| {
                    JournalRecord {
                        event: None,
                        at: Timestamp::new(second, nano).unwrap(),
                        member,
                        kind,
                        text,
                        step,
                        reasons,
                        leader,
                        peers,
                        repeated,
                    }
                },
            )
    }

    proptest! {
        #[test]
        fn what_is_written_is_read_back_the_same(record in record()) {
            let line = record.to_line();
            prop_assert!(!line.contains('\n'));
            prop_assert_eq!(JournalRecord::from_line(&line), Some(record));
        }

        #[test]
        fn a_line_cut_anywhere_is_none(record in record(), cut in any::<prop::sample::Index>()) {
            let line = record.to_line();
            let mut end = cut.index(line.len());
            while !line.is_char_boundary(end) {
                end -= 1;
            }
            prop_assert_eq!(JournalRecord::from_line(&line[..end]), None);
        }
    }

    #[test]
    fn an_entry_of_another_release_is_read() {
        let line =
            r#"{"at":"2026-11-21T02:13:05Z","member":"pg1","kind":"omen","text":"t","new":[1]}"#;
        let record = JournalRecord::from_line(line).unwrap();
        assert_eq!(
            (record.kind, record.text.as_str()),
            (JournalKind::Other, "t")
        );
    }
}
