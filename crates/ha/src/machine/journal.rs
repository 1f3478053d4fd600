//! Records steps, reasons for waiting, results, and events in the journal.
//!
//! The journal is bounded, and an hour of "not the healthiest" once a second must not evict older entries. Entries that differ only in
//! their values are of one *kind*, and each kind is rate-limited. The next entry of a kind reports how many were omitted.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{JournalKind, JournalPeer, JournalReason, JournalRecord, Lsn, MemberName};

use super::{Action, Machine};
use crate::decision::{BackgroundStep, Decision, LocalStep, LogLevel, Reason, Step, StoreStep};
use crate::lease::state::Lease;
use crate::race::failover_limitation;
use crate::time::Moment;

/// Window of the rate limit. Six entries an hour suffice to show that a state persists.
const WINDOW: Duration = Duration::from_secs(600);
/// Maximum steps, results, or events of one kind per window. A flapping cluster stays within it; a retry every second does not.
const MAX_PER_WINDOW: u32 = 5;
/// Maximum number of tracked kinds. No single situation produces as many.
const KINDS_MAX: usize = 256;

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
        }
    }
}

/// Counts of the recent entries of each kind.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    kinds: BTreeMap<String, Told>,
    /// The kind of the last pass without a step.
    rest: String,
    /// The last step requested the leader lock.
    requested_lock: bool,
}

#[derive(Debug)]
struct Told {
    since: Moment,
    times: u32,
    withheld: u32,
    rest: bool,
}

impl RateLimiter {
    /// Returns `None` if the entry must be omitted, or else the number of entries omitted before it.
    fn admit(&mut self, kind: String, most: u32, rest: bool, now: Moment) -> Option<u32> {
        if self.kinds.len() >= KINDS_MAX {
            let oldest = self.kinds.iter().min_by_key(|(_, told)| told.since);
            if let Some(oldest) = oldest.map(|(kind, _)| kind.clone()) {
                self.kinds.remove(&oldest);
            }
        }
        let told = self.kinds.entry(kind).or_insert(Told {
            since: now,
            times: 0,
            withheld: 0,
            rest,
        });
        if now.since(told.since) >= WINDOW {
            told.since = now;
            told.times = 0;
        }
        if told.times >= most {
            told.withheld += 1;
            return None;
        }
        told.times += 1;
        Some(std::mem::take(&mut told.withheld))
    }

    /// Resets the limits for reasons to wait, after the leader or the store's reachability has changed.
    pub(crate) fn begin_episode(&mut self) {
        self.rest.clear();
        self.kinds.retain(|_, told| !told.rest);
    }
}

impl Machine {
    /// Logs and records a decision.
    pub(crate) fn journal(
        &mut self,
        decision: &Decision,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        if decision.step.asks_members() {
            return;
        }
        if !decision.summary.is_empty() {
            self.log.outcome.clone_from(&decision.summary);
        }
        let requests_lock = matches!(
            decision.step,
            Step::Store(StoreStep::AcquireLeader { .. } | StoreStep::TakeOver(_))
        );
        let requested_lock = std::mem::replace(&mut self.log.limiter.requested_lock, requests_lock);
        if requested_lock && self.lease != Lease::None {
            // Log this only after the request succeeded: another member may win the race.
            let text = "acquired session lock as a leader".to_owned();
            actions.push(Action::Log(LogLevel::Info, text));
        }
        let resting = matches!(decision.step, Step::Wait | Step::WaitUntil(_));
        if self.log.line_due || decision.log_lines != self.log.lines {
            let said = decision.log_lines.iter().cloned();
            actions.extend(said.map(|(level, text)| Action::Log(level, text)));
            self.log.lines.clone_from(&decision.log_lines);
        }
        if resting && (self.log.line_due || self.log.outcome != self.log.logged) {
            self.log.line_due = false;
            self.log.logged.clone_from(&self.log.outcome);
            actions.push(self.lock_owner());
            actions.push(Action::Log(LogLevel::Info, self.log.outcome.clone()));
        }
        let kind = kind_of(decision);
        let repeated = if !resting {
            // Advancing slots is routine.
            let most = match decision.step {
                Step::Local(LocalStep::ChangeSlots(_))
                | Step::Background(
                    BackgroundStep::ChangeLogicalSlots { .. }
                    | BackgroundStep::CompareLogicalSlots { .. },
                ) => 1,
                _ => MAX_PER_WINDOW,
            };
            self.log.limiter.admit(kind, most, false, now)
        } else if self.log.limiter.rest != kind {
            // The state has changed, possibly back to an earlier one.
            self.log.limiter.rest.clone_from(&kind);
            self.log.limiter.admit(kind, MAX_PER_WINDOW, true, now)
        } else if !decision.reasons.is_empty() {
            self.log.limiter.admit(kind, 1, true, now)
        } else {
            // No rule applied, so only a change is recorded.
            None
        };
        let Some(repeated) = repeated else {
            return;
        };
        let peers = self.passes.peers.iter().flatten();
        let peers = peers
            .map(|(name, peer)| {
                let peer = peer.as_ref().map(|peer| JournalPeer {
                    in_recovery: peer.in_recovery,
                    position: peer.position,
                    timeline: peer.timeline,
                    limitation: failover_limitation(peer).map(str::to_owned),
                });
                (name.clone(), peer)
            })
            .collect();
        if !resting {
            actions.push(self.lock_owner());
        }
        actions.push(Action::Journal(JournalEntry {
            at: wall,
            kind: if resting {
                JournalKind::Wait
            } else {
                JournalKind::Step
            },
            outcome: self.log.outcome.clone(),
            step: if resting {
                String::new()
            } else {
                decision.step.to_string()
            },
            reasons: decision.reasons.clone(),
            leader: self.known_leader(),
            peers,
            repeated,
        }));
    }

    /// Records an event or a result, subject to the rate limit.
    pub(crate) fn record(
        &mut self,
        kind: JournalKind,
        text: String,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let key = format!("{kind:?} {}", without_values(&text));
        if let Some(repeated) = self.log.limiter.admit(key, MAX_PER_WINDOW, false, now) {
            actions.push(Action::Journal(JournalEntry {
                at: wall,
                kind,
                outcome: text,
                step: String::new(),
                reasons: Vec::new(),
                leader: self.known_leader(),
                peers: BTreeMap::new(),
                repeated,
            }));
        }
    }

    /// Records a step that the clock or the store forced outside a pass.
    pub(crate) fn journal_forced(
        &self,
        step: &str,
        outcome: &str,
        reason: Reason,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        actions.push(Action::Journal(JournalEntry {
            at: wall,
            kind: JournalKind::Step,
            outcome: outcome.to_owned(),
            step: step.to_owned(),
            reasons: vec![reason],
            leader: self.known_leader(),
            peers: BTreeMap::new(),
            repeated: 0,
        }));
    }

    /// Returns the "Lock owner" line, which precedes the summary of the pass in the log.
    fn lock_owner(&self) -> Action {
        let owner = self.known_leader();
        let owner = owner.as_ref().map_or("None", MemberName::as_str);
        let text = format!("Lock owner: {owner}; I am {}", self.local.name);
        Action::Log(LogLevel::Info, text)
    }

    pub(crate) fn known_leader(&self) -> Option<MemberName> {
        let view = self.view.as_ref()?;
        view.leader_name().cloned()
    }
}

/// Returns a key that is equal for decisions that differ only in their values.
fn kind_of(decision: &Decision) -> String {
    let mut kind = format!(
        "{} {}",
        without_values(&decision.step.to_string()),
        without_values(&decision.summary)
    );
    for reason in &decision.reasons {
        kind.push('|');
        kind.push_str(reason.rule.id());
        kind.push(' ');
        kind.push_str(&without_values(&reason.text));
    }
    kind
}

/// The text without its numbers, positions and times. A member's name keeps its digits.
fn without_values(text: &str) -> String {
    fn word(word: &str) -> &str {
        if word.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            return word;
        }
        let core = word.trim_matches(|c: char| !c.is_ascii_alphanumeric());
        let number = core.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = &core[number.len()..];
        let is_value =
            core.parse::<Lsn>().is_ok() || (unit.len() <= 2 && number.parse::<f64>().is_ok());
        if is_value { "#" } else { word }
    }
    text.split_whitespace()
        .map(word)
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_do_not_make_another_kind() {
        for (text, expected) in [
            (
                "lag 2097152 > maximum_lag_on_failover 1048576",
                "lag # > maximum_lag_on_failover #",
            ),
            (
                "Wal position of pg2 is ahead of my wal position (0/5000000 > F/3A)",
                "Wal position of pg2 is ahead of my wal position # > #",
            ),
            (
                "the lease ends at +12.500s, in 250ms",
                "the lease ends at # in #",
            ),
            ("pg3 does not answer", "pg3 does not answer"),
        ] {
            assert_eq!(without_values(text), expected);
        }
    }

    #[test]
    fn a_kind_has_its_ration_and_the_rest_is_counted() {
        let mut rations = RateLimiter::default();
        let at = |seconds| Moment(Duration::from_secs(seconds));
        let mut told = Vec::new();
        for second in 0..3600 {
            if let Some(withheld) = rations.admit("not the healthiest".into(), 1, true, at(second))
            {
                told.push((second, withheld));
            }
        }
        assert_eq!(told.len(), 6);
        assert_eq!(told[..2], [(0, 0), (600, 599)]);
        // After a leader change, the reasons are recorded again.
        rations.begin_episode();
        assert_eq!(
            rations.admit("not the healthiest".into(), 1, true, at(3600)),
            Some(0)
        );
    }

    #[test]
    fn remembered_kinds_are_bounded() {
        let mut rations = RateLimiter::default();
        for number in 0..10 * KINDS_MAX {
            let now = Moment(Duration::from_secs(number as u64));
            rations.admit(format!("kind {number}"), 1, false, now);
        }
        assert!(rations.kinds.len() <= KINDS_MAX);
    }
}
