//! Records the demo's actions and observations for the live view and the reports.

use std::collections::VecDeque;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;

/// Enough for hours of faults.
const MAX_EVENTS: usize = 1000;

/// Event source for the demo's own actions.
pub(crate) const DEMO: &str = "demo";
/// Event source for the writing client.
pub(crate) const WRITER: &str = "writer";

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    pub(crate) at: Timestamp,
    /// A member's name, [`DEMO`] or [`WRITER`].
    pub(crate) member: String,
    pub(crate) text: String,
    /// A short text, if the event is one of the few that the report shows by default.
    pub(crate) milestone: Option<String>,
}

/// The last events, oldest first. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events(Arc<Mutex<VecDeque<Event>>>);

impl Events {
    pub(crate) fn add(&self, member: &str, text: impl Into<String>) {
        let text = text.into();
        let event = Event {
            at: Timestamp::now(),
            member: member.to_owned(),
            milestone: [DEMO, WRITER].contains(&member).then(|| text.clone()),
            text,
        };
        let mut events = self.0.lock();
        // Skip repeats: a retrying client reports the same error many times.
        let same = |last: &&Event| last.member == event.member;
        if events
            .iter()
            .rev()
            .find(same)
            .is_some_and(|last| last.text == event.text)
        {
            return;
        }
        if events.len() == MAX_EVENTS {
            events.pop_front();
        }
        events.push_back(event);
    }

    pub(crate) fn since(&self, at: Timestamp) -> Vec<Event> {
        let events = self.0.lock();
        events
            .iter()
            .filter(|event| event.at >= at)
            .cloned()
            .collect()
    }

    pub(crate) fn last(&self, count: usize) -> Vec<Event> {
        let events = self.0.lock();
        events
            .iter()
            .skip(events.len().saturating_sub(count))
            .cloned()
            .collect()
    }
}
