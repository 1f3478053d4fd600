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
        let silence = now.since(self.last);
        if silence < timeout / 2 {
            let before = self.reported.take()?;
            if before.is_suspicious && before.leader == *leader {
                self.factor = self.factor.saturating_mul(2);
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

    /// Exchanges messages four times per second and returns when the machine was told what.
    fn told(contact: &mut Contact, from: u64, to: u64, responds: bool) -> Vec<(u64, &'static str)> {
        let pg1: MemberName = "pg1".into();
        let mut told = Vec::new();
        for millis in (from..to).step_by(250) {
            let now = Moment(Duration::from_millis(millis));
            let response = responds.then_some(now);
            match contact.record(Some(&pg1), response, TIMEOUT, TTL, now) {
                Some(Event::LeaderSilent(silence)) if silence.is_suspicious => {
                    told.push((millis, "suspicious"));
                }
                Some(Event::LeaderSilent(_)) => told.push((millis, "silent")),
                Some(_) => told.push((millis, "responds")),
                None => {}
            }
        }
        told
    }

    #[test]
    fn silence_is_reported_after_half_of_the_timeout_and_after_the_timeout() {
        let mut contact = Contact::default();
        assert_eq!(told(&mut contact, 0, 10_000, true), []);
        let silent = told(&mut contact, 10_000, 15_000, false);
        assert_eq!(silent, [(10_250, "silent"), (10_750, "suspicious")]);
        assert_eq!(
            told(&mut contact, 15_000, 16_000, true),
            [(15_000, "responds")]
        );
    }

    #[test]
    fn a_wrong_suspicion_doubles_the_timeout_for_a_while() {
        let mut contact = Contact::default();
        told(&mut contact, 0, 1_000, true);
        told(&mut contact, 1_000, 3_000, false);
        told(&mut contact, 3_000, 10_000, true);
        let again = told(&mut contact, 10_000, 13_000, false);
        assert_eq!(again, [(10_250, "silent"), (11_750, "suspicious")]);
        told(&mut contact, 13_000, 700_000, true);
        let later = told(&mut contact, 700_000, 703_000, false);
        assert_eq!(later, [(700_250, "silent"), (700_750, "suspicious")]);
    }

    #[test]
    fn a_silence_that_is_not_measured_is_withdrawn() {
        let mut contact = Contact::default();
        told(&mut contact, 0, 2_000, false);
        assert!(matches!(contact.suspend(), Some(Event::LeaderResponds)));
        assert!(contact.suspend().is_none());
        assert_eq!(told(&mut contact, 2_000, 2_500, false), []);
    }

    #[test]
    fn a_frozen_member_suspects_nobody_when_it_wakes() {
        let mut contact = Contact::default();
        told(&mut contact, 0, 1_000, true);
        assert_eq!(told(&mut contact, 60_000, 60_500, false), []);
    }
}
