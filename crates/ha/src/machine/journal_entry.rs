//! An entry of the journal, before it is stored.

use std::collections::BTreeMap;

use jiff::Timestamp;
use primacy_model::{
    JournalEvent, JournalKind, JournalPeer, JournalReason, JournalRecord, MemberName,
};

use crate::decision::Reason;

/// One entry of the journal.
#[derive(Clone, Debug, PartialEq)]
pub struct JournalEntry {
    pub at: Timestamp,
    pub kind: JournalKind,
    /// A one-sentence summary of the pass or event.
    pub outcome: String,
    /// A description of the step, or empty if the entry has no step.
    pub step: String,
    /// The rules that led to the decision.
    pub reasons: Vec<Reason>,
    /// The leader, as far as this member knows.
    pub leader: Option<MemberName>,
    /// The reports of the members that were asked.
    pub peers: BTreeMap<MemberName, Option<JournalPeer>>,
    /// The number of similar entries omitted before this one.
    pub repeated: u32,
    pub event: Option<JournalEvent>,
}

impl JournalEntry {
    /// Converts the entry to the form that is stored and served.
    pub fn record(self, member: MemberName) -> JournalRecord {
        let reasons = self.reasons.into_iter();
        JournalRecord {
            at: self.at,
            member,
            kind: self.kind,
            text: self.outcome,
            step: self.step,
            reasons: reasons
                .map(|reason| JournalReason {
                    rule: reason.rule.id().to_owned(),
                    text: reason.text,
                })
                .collect(),
            leader: self.leader,
            peers: self.peers,
            repeated: self.repeated,
            event: self.event,
        }
    }
}
