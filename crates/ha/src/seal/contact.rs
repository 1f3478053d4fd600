//! Measures the silence of the leader.
//!
//! A response counts from the time of its request, so that a lost host is suspected one timeout after its last sign of life at the latest.
//! But a leader is never silent while anything from it arrives, however late: a response, or WAL.

use std::time::Duration;

use primacy_model::MemberName;

use super::{Silence, SilenceTimeout};
use crate::machine::Event;
use crate::time::Moment;

/// Messages to the leader in one `primary_silence_timeout`.
const MESSAGES: u32 = 4;

/// Time without a suspicion after which the timeout returns to its setting.
const CALM: Duration = Duration::from_secs(600);

/// A member's record of the leader's signs of life.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    leader: Option<MemberName>,
    /// When the latest message was sent to which the leader has responded.
    answered: Moment,
    /// When anything from the leader last arrived.
    heard: Moment,
    checked: Moment,
    reported: Option<Silence>,
    /// Doubled by each suspicion that ends with a response, so that a member with a bad connection does not interrupt its stream again.
    factor: u32,
    suspected_at: Option<Moment>,
    /// The last leader that has reported a renewed lease.
    renewed: Option<MemberName>,
}

impl Contact {
    /// Returns the time between two messages to the leader.
    pub fn interval(setting: Duration) -> Duration {
        setting / MESSAGES
    }

    /// Returns the time since the last sign of life of `leader`, or `None` if this member does not watch it.
    pub fn silence(&self, leader: &MemberName, now: Moment) -> Option<Duration> {
        (self.leader.as_ref() == Some(leader)).then(|| now.since(self.heard))
    }

    /// Returns whether a wrong suspicion has raised the timeout.
    pub fn is_backing_off(&self) -> bool {
        self.factor > 1
    }

    /// Returns whether to look for other signs of life than the responses of the leader's agent.
    pub fn is_overdue(&self, timeout: &SilenceTimeout, now: Moment) -> bool {
        self.leader.is_some() && self.has_lasted(timeout.setting / 2, timeout, now)
    }

    fn has_lasted(&self, time: Duration, timeout: &SilenceTimeout, now: Moment) -> bool {
        now.since(self.answered) >= time
            && now.since(self.heard) + Self::interval(timeout.setting) >= time
    }

    /// Records that no messages are sent for now. Withdraws a reported silence, because its end would not be noticed.
    pub fn suspend(&mut self) -> Option<Event> {
        self.leader = None;
        self.reported.take().map(|_| Event::LeaderResponds)
    }

    /// Records the response to a message that was sent at `sent`.
    pub fn record_response(&mut self, leader: &MemberName, sent: Moment, now: Moment) {
        if self.leader.as_ref() == Some(leader) {
            self.answered = self.answered.max(sent);
            self.heard = now;
        }
    }

    pub fn record_renewal(&mut self, leader: &MemberName) {
        self.renewed = Some(leader.clone());
    }

    /// Records when the WAL receiver got its last message from the leader.
    pub fn record_wal(&mut self, leader: &MemberName, arrived: Moment) {
        if self.leader.as_ref() == Some(leader) {
            self.heard = self.heard.max(arrived);
        }
    }

    /// Returns what the machine must know. Call it with each message to the leader.
    pub fn check(
        &mut self,
        leader: &MemberName,
        timeout: &SilenceTimeout,
        now: Moment,
    ) -> Option<Event> {
        let was_frozen = now.since(self.checked) > 3 * Self::interval(timeout.setting);
        self.checked = now;
        if self.leader.as_ref() != Some(leader) || was_frozen {
            self.leader = Some(leader.clone());
            (self.answered, self.heard) = (now, now);
        }
        if self.suspected_at.is_none_or(|at| now.since(at) >= CALM) {
            self.factor = 1;
        }
        if !self.is_overdue(timeout, now) {
            return self.end_of_silence(timeout, now);
        }
        let own = timeout.setting.saturating_mul(self.factor);
        let limit = own.max(timeout.effective).min(timeout.maximum);
        let is_suspicious = self.has_lasted(limit, timeout, now);
        if is_suspicious {
            self.suspected_at = Some(now);
        }
        let silence = Silence {
            leader: leader.clone(),
            since: self.heard,
            is_suspicious,
            was_renewed: self.renewed.as_ref() == Some(leader),
        };
        if self.reported.as_ref() == Some(&silence) {
            return None;
        }
        self.reported = Some(silence.clone());
        Some(Event::LeaderSilent(silence))
    }

    /// Withdraws a reported silence that has ended. Call it after a response, which need not wait for the next message.
    pub fn end_of_silence(&mut self, timeout: &SilenceTimeout, now: Moment) -> Option<Event> {
        let has_ended = !self.is_overdue(timeout, now);
        let before = self.reported.take_if(|_| has_ended)?;
        if before.is_suspicious && Some(&before.leader) == self.leader.as_ref() {
            self.factor = self.factor.saturating_mul(2);
        }
        Some(Event::LeaderResponds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: SilenceTimeout = SilenceTimeout {
        setting: Duration::from_secs(1),
        effective: Duration::from_secs(1),
        maximum: Duration::from_secs(20),
    };

    #[derive(Clone, Copy)]
    enum Leader {
        /// Responds after this many intervals.
        Responds(u64),
        SendsWal,
        Silent,
    }

    fn at(millis: u64) -> Moment {
        Moment(Duration::from_millis(millis))
    }

    /// Sends four messages per second and returns the events for the machine, with their times.
    fn events(
        contact: &mut Contact,
        from: u64,
        to: u64,
        leader: Leader,
    ) -> Vec<(u64, &'static str)> {
        let pg1: MemberName = "pg1".into();
        let mut events = Vec::new();
        for millis in (from..to).step_by(250) {
            let now = at(millis);
            match leader {
                Leader::Responds(late) if millis >= from + late * 250 => {
                    contact.record_response(&pg1, at(millis - late * 250), now);
                }
                Leader::SendsWal => contact.record_wal(&pg1, at(millis - 100)),
                _ => {}
            }
            match contact.check(&pg1, &TIMEOUT, now) {
                Some(Event::LeaderSilent(silence)) if silence.is_suspicious => {
                    events.push((millis, "suspicious"));
                }
                Some(Event::LeaderSilent(_)) => events.push((millis, "silent")),
                Some(_) => events.push((millis, "responds")),
                None => {}
            }
        }
        events
    }

    const PROMPT: Leader = Leader::Responds(0);

    #[test]
    fn silence_is_reported_after_half_of_the_timeout_and_after_the_timeout() {
        let mut contact = Contact::default();
        assert_eq!(events(&mut contact, 0, 10_000, PROMPT), []);
        let silent = events(&mut contact, 10_000, 15_000, Leader::Silent);
        assert_eq!(silent, [(10_250, "silent"), (10_750, "suspicious")]);
        let back = events(&mut contact, 15_000, 16_000, PROMPT);
        assert_eq!(back, [(15_000, "responds")]);
    }

    #[test]
    fn wal_and_late_responses_are_contact() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 1_000, PROMPT);
        assert_eq!(events(&mut contact, 1_000, 9_000, Leader::SendsWal), []);
        let silent = events(&mut contact, 9_000, 10_000, Leader::Silent);
        assert_eq!(silent, [(9_000, "silent"), (9_500, "suspicious")]);

        let mut contact = Contact::default();
        events(&mut contact, 0, 1_000, PROMPT);
        let slow = events(&mut contact, 1_000, 9_000, Leader::Responds(3));
        assert_eq!(slow, [(1_250, "silent"), (1_750, "responds")]);
    }

    #[test]
    fn a_wrong_suspicion_doubles_the_timeout_for_a_while() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 1_000, PROMPT);
        events(&mut contact, 1_000, 3_000, Leader::Silent);
        events(&mut contact, 3_000, 10_000, PROMPT);
        let again = events(&mut contact, 10_000, 13_000, Leader::Silent);
        assert_eq!(again, [(10_250, "silent"), (11_750, "suspicious")]);
        events(&mut contact, 13_000, 700_000, PROMPT);
        let later = events(&mut contact, 700_000, 703_000, Leader::Silent);
        assert_eq!(later, [(700_250, "silent"), (700_750, "suspicious")]);
    }

    #[test]
    fn a_response_of_the_former_leader_says_nothing_about_the_new_one() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 1_000, Leader::Silent);
        contact.record_response(&"pg2".into(), at(900), at(900));
        let silence = contact.silence(&"pg1".into(), at(1_000));
        assert_eq!(silence, Some(Duration::from_secs(1)));
        assert_eq!(contact.silence(&"pg2".into(), at(1_000)), None);
    }

    #[test]
    fn a_silence_that_is_not_measured_is_withdrawn() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 2_000, Leader::Silent);
        assert!(matches!(contact.suspend(), Some(Event::LeaderResponds)));
        assert!(contact.suspend().is_none());
        assert_eq!(events(&mut contact, 2_000, 2_500, Leader::Silent), []);
    }

    #[test]
    fn a_frozen_member_does_not_suspect_the_leader_when_it_wakes() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 1_000, PROMPT);
        assert_eq!(events(&mut contact, 60_000, 60_500, Leader::Silent), []);
    }
}
