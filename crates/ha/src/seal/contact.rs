use std::time::Duration;

use primacy_model::MemberName;

use super::Silence;
use crate::machine::Event;
use crate::time::Moment;

/// Messages to the leader in one `primary_silence_timeout`.
const MESSAGES: u32 = 4;

/// Time without a suspicion after which the timeout returns to its setting.
const CALM: Duration = Duration::from_secs(600);

/// Measures the silence of the leader. The agent reports every exchange of messages.
#[derive(Clone, Debug, Default)]
pub struct Contact {
    leader: Option<MemberName>,
    last: Moment,
    checked: Moment,
    reported: Option<Silence>,
    /// Doubled by each wrong suspicion, so that a member with a bad connection does not depose one leader after the other.
    factor: u32,
    suspected_at: Option<Moment>,
    /// The leader whose return has last doubled the factor.
    doubled_for: Option<MemberName>,
}

impl Contact {
    /// Returns the time between two messages to the leader.
    pub fn interval(timeout: Duration) -> Duration {
        timeout / MESSAGES
    }

    /// Returns the time since the leader's last response, if this member follows `leader`.
    pub fn silence(&self, now: Moment) -> Duration {
        now.since(self.last)
    }

    /// Returns whether a wrong suspicion has raised the timeout.
    pub fn is_backing_off(&self) -> bool {
        self.factor > 1
    }

    /// Records that no messages are sent for now. Withdraws a reported silence, because its end would not be noticed.
    pub fn suspend(&mut self) -> Option<Event> {
        self.leader = None;
        self.reported.take().map(|_| Event::LeaderResponds)
    }

    /// Records one exchange: `response` is when the message was sent that the leader has responded to. Returns what the
    /// machine must know.
    pub fn record(
        &mut self,
        leader: Option<&MemberName>,
        response: Option<Moment>,
        timeout: Duration,
        ttl: Duration,
        now: Moment,
    ) -> Option<Event> {
        let was_frozen = now.since(self.checked) > 3 * Self::interval(timeout);
        self.checked = now;
        if self.leader.as_ref() != leader || was_frozen {
            self.leader = leader.cloned();
            self.last = now;
        }
        self.last = self.last.max(response.unwrap_or_default());
        let leader = leader?;
        if self.suspected_at.is_none_or(|at| now.since(at) >= CALM) {
            self.factor = 1;
        }
        // A deposed leader may respond again before this member learns of its successor. That suspicion was right.
        let is_recent = self.suspected_at.is_some_and(|at| now.since(at) < ttl);
        if self
            .doubled_for
            .take_if(|name| !is_recent || name != leader)
            .is_some()
            && is_recent
        {
            self.factor = (self.factor / 2).max(1);
        }
        let silence = now.since(self.last);
        if silence < timeout / 2 {
            let before = self.reported.take()?;
            if before.is_suspicious && before.leader == *leader {
                self.factor = self.factor.saturating_mul(2);
                self.doubled_for = Some(before.leader);
            }
            return Some(Event::LeaderResponds);
        }
        let is_suspicious = silence >= (timeout * self.factor).min(ttl);
        if is_suspicious {
            self.suspected_at = Some(now);
        }
        let silence = Silence {
            leader: leader.clone(),
            since: self.last,
            is_suspicious,
        };
        if self.reported.as_ref() == Some(&silence) {
            return None;
        }
        self.reported = Some(silence.clone());
        Some(Event::LeaderSilent(silence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);
    const TTL: Duration = Duration::from_secs(20);

    /// Exchanges messages four times per second and returns the events for the machine, with their times.
    fn events(
        contact: &mut Contact,
        from: u64,
        to: u64,
        responds: bool,
    ) -> Vec<(u64, &'static str)> {
        let pg1: MemberName = "pg1".into();
        let mut events = Vec::new();
        for millis in (from..to).step_by(250) {
            let now = Moment(Duration::from_millis(millis));
            let response = responds.then_some(now);
            match contact.record(Some(&pg1), response, TIMEOUT, TTL, now) {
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

    #[test]
    fn silence_is_reported_after_half_of_the_timeout_and_after_the_timeout() {
        let mut contact = Contact::default();
        assert_eq!(events(&mut contact, 0, 10_000, true), []);
        let silent = events(&mut contact, 10_000, 15_000, false);
        assert_eq!(silent, [(10_250, "silent"), (10_750, "suspicious")]);
        assert_eq!(
            events(&mut contact, 15_000, 16_000, true),
            [(15_000, "responds")]
        );
    }

    #[test]
    fn a_wrong_suspicion_doubles_the_timeout_for_a_while() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 1_000, true);
        events(&mut contact, 1_000, 3_000, false);
        events(&mut contact, 3_000, 10_000, true);
        let again = events(&mut contact, 10_000, 13_000, false);
        assert_eq!(again, [(10_250, "silent"), (11_750, "suspicious")]);
        events(&mut contact, 13_000, 700_000, true);
        let later = events(&mut contact, 700_000, 703_000, false);
        assert_eq!(later, [(700_250, "silent"), (700_750, "suspicious")]);
    }

    #[test]
    fn the_return_of_a_deposed_leader_is_no_wrong_suspicion() {
        for (until, backs_off) in [(5_000, false), (60_000, true)] {
            let mut contact = Contact::default();
            events(&mut contact, 0, 3_000, false);
            events(&mut contact, 3_000, until, true);
            let now = Moment(Duration::from_millis(until));
            contact.record(Some(&"pg2".into()), Some(now), TIMEOUT, TTL, now);
            assert_eq!(contact.is_backing_off(), backs_off);
        }
    }

    #[test]
    fn a_silence_that_is_not_measured_is_withdrawn() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 2_000, false);
        assert!(matches!(contact.suspend(), Some(Event::LeaderResponds)));
        assert!(contact.suspend().is_none());
        assert_eq!(events(&mut contact, 2_000, 2_500, false), []);
    }

    #[test]
    fn a_frozen_member_does_not_suspect_the_leader_when_it_wakes() {
        let mut contact = Contact::default();
        events(&mut contact, 0, 1_000, true);
        assert_eq!(events(&mut contact, 60_000, 60_500, false), []);
    }
}
