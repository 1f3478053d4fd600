//! Records steps, reasons for waiting, results, and events in the journal.

use std::collections::BTreeMap;

use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::{JournalEvent, JournalKind, JournalPeer, Lsn, MemberName};

use super::rate_limiter::{MAX_EVENTS_PER_WINDOW, MAX_PER_WINDOW};
use super::{Action, JournalEntry, Machine};
use crate::decision::{
    BackgroundStep, Decision, DemotionMode, Job, LocalStep, LogLevel, Reason, Step, StopReason,
    StoreStep,
};
use crate::lease::state::Lease;
use crate::race::failover_limitation;
use crate::server::hang;
use crate::time::Moment;

impl Machine {
    /// Sets the leader that the journal names until the machine has read the store.
    #[must_use]
    pub fn with_first_leader(mut self, leader: Option<MemberName>) -> Self {
        self.log.first_leader = leader;
        self
    }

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
        let (kind, event) = (kind_of(decision), self.event_of(&decision.step));
        let repeated = if !resting {
            // Advancing slots is routine.
            let most = match decision.step {
                Step::Local(LocalStep::ChangeSlots(_))
                | Step::Background(
                    BackgroundStep::ChangeLogicalSlots { .. }
                    | BackgroundStep::CompareLogicalSlots { .. },
                ) => 1,
                _ if event.is_some() => MAX_EVENTS_PER_WINDOW,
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
            leader: self.acting_leader(now),
            peers,
            repeated,
            event,
        }));
    }

    fn event_of(&self, step: &Step) -> Option<JournalEvent> {
        let wal = self.server.wal.as_ref();
        Some(match step {
            Step::StartJob(Job::Stop {
                reason: reason @ (StopReason::Demotion(_) | StopReason::Shutdown),
                ..
            }) => JournalEvent::Stopping {
                is_switchover: *reason == StopReason::Demotion(DemotionMode::Graceful),
                hung: hang::verdict(&self.server.probes).and_then(|it| it.1.try_into().ok()),
            },
            Step::Store(StoreStep::ReleaseLeader { optime }) => {
                JournalEvent::Releasing { wal_end: *optime }
            }
            Step::Local(LocalStep::Seal(_)) => JournalEvent::RefusingWal,
            Step::StartJob(Job::Start { .. } | Job::StartPrimary { .. } | Job::CrashRecovery) => {
                JournalEvent::Starting
            }
            Step::Store(StoreStep::AcquireLeader { .. })
                if self.global.standby_cluster.is_some() =>
            {
                JournalEvent::AcquiringAsStandby
            }
            Step::Store(StoreStep::AcquireLeader { .. } | StoreStep::TakeOver(_)) => {
                let view = self.view.as_ref()?;
                // An operator's choice needs no votes.
                let lacks_votes = view.sync.quorum > 0 && view.failover.is_some();
                // That choice also overrides lost WAL. In a pause, `/sync` may not describe the primary's settings.
                let is_forced = self.memory.race.is_operator_candidate || self.global.pause;
                let waits = self.global.synchronous_mode != SynchronousMode::Off
                    && wal.is_none_or(|it| {
                        !matches!(it.synchronous_commit.as_str(), "off" | "local")
                    });
                JournalEvent::Acquiring {
                    is_confirmed: waits
                        && view.sync.has_member(&self.local.name)
                        && !view.sync.is_recovered
                        && !lacks_votes
                        && !is_forced
                        && !self.has_lost_wal(),
                }
            }
            Step::StartJob(Job::Promote) => JournalEvent::Promoting {
                position: wal?.position(),
                last_commit: wal?.replayed_timestamp,
                is_restore: self.server.restore && !self.memory.start.copied,
            },
            _ => return None,
        })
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
        self.record_event(kind, (text, None), now, wall, actions);
    }

    /// Like [`Self::record`], for a text with its meaning.
    pub(crate) fn record_event(
        &mut self,
        kind: JournalKind,
        (text, event): (String, Option<JournalEvent>),
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let key = format!("{kind:?} {}", without_values(&text));
        let most = if event.is_some() {
            MAX_EVENTS_PER_WINDOW
        } else {
            MAX_PER_WINDOW
        };
        if let Some(repeated) = self.log.limiter.admit(key, most, false, now) {
            actions.push(Action::Journal(JournalEntry {
                at: wall,
                kind,
                outcome: text,
                step: String::new(),
                reasons: Vec::new(),
                leader: self.acting_leader(now),
                peers: BTreeMap::new(),
                repeated,
                event,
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
            event: Some(JournalEvent::Stopping {
                is_switchover: false,
                hung: None,
            }),
        }));
    }

    /// Returns the "Lock owner" line, which precedes the summary of the pass in the log.
    fn lock_owner(&self) -> Action {
        let owner = self.known_leader();
        let owner = owner.as_ref().map_or("None", MemberName::as_str);
        let text = format!("Lock owner: {owner}; I am {}", self.local.name);
        Action::Log(LogLevel::Info, text)
    }

    /// Returns the leader for the journal, whose readers take `None` for an outage. A leader outlasts its key by failsafe promises, and
    /// another member's leadership does not end because this one loses the store.
    fn acting_leader(&self, now: Moment) -> Option<MemberName> {
        if !self.memory.store_seen {
            return self.log.first_leader.clone();
        }
        let me = &self.local.name;
        let promise = self.memory.failsafe.promise.as_ref();
        let promised = promise
            .filter(|it| now < it.until)
            .map(|it| &it.leader.name);
        let last = self.log.recorded.leader.as_ref().and_then(Option::as_ref);
        let last = last.filter(|name| self.view.is_none() && *name != me);
        let unseen = self.lease.is_held(now).then_some(me).or(promised).or(last);
        self.known_leader().or_else(|| unseen.cloned())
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
}
