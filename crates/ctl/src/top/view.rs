//! The state of the view, and the effect of each key on it.

use std::time::{Duration, Instant};

use primacy_client::observe::snapshot::Snapshot;
use primacy_client::operations::{Action, Operation};
use primacy_client::{Target, global_config};
use primacy_model::MemberName;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// Lines by which a page key scrolls. The journal has about this height in a small terminal.
const SCROLL_LINES: isize = 5;

/// Time for which a message stays after a change of the leader. It may be the outcome of that very switchover.
const MESSAGE_DELAY: Duration = Duration::from_secs(10);

/// Keys that change the cluster are capital letters, so that a slip of the finger opens no question.
const ACTION_KEYS: [(&str, &str); 4] = [
    ("S", "switchover"),
    ("P", "pause/resume"),
    ("R", "restart"),
    ("I", "reinit"),
];

#[derive(Default)]
pub(super) struct View {
    pub(super) title: String,
    is_read_only: bool,
    /// A name and not a row number, because members come and go.
    selected: Option<MemberName>,
    /// The action that waits for its confirmation.
    pub(super) question: Option<Box<Action>>,
    pub(super) message: Option<String>,
    /// The leader in the last frame, and when the current message becomes obsolete.
    leader: Option<MemberName>,
    message_expiry: Option<Instant>,
    pub(super) shows_reasons: bool,
    /// Lines scrolled downwards. It is negative for the journal, which starts at its end.
    pub(super) scroll: isize,
}

pub(super) enum Effect {
    None,
    Quit,
    Perform(Box<Action>),
    /// The key belongs to the extension.
    Forward(char),
}

impl View {
    pub(super) fn new(target: &Target, is_read_only: bool) -> Self {
        let title = match target.group {
            Some(group) => format!("{}/{group}", target.scope),
            None => target.scope.clone(),
        };
        View {
            title,
            is_read_only,
            ..View::default()
        }
    }

    pub(super) fn keys(&self) -> Vec<(&'static str, &'static str)> {
        let actions = ACTION_KEYS.into_iter().filter(|_| !self.is_read_only);
        let others = [("w", "why"), ("q", "quit"), ("PgUp/PgDn", "scroll")];
        [("↑↓", "select")]
            .into_iter()
            .chain(actions)
            .chain(others)
            .collect()
    }

    pub(super) fn selected_row(&self, snapshot: &Snapshot) -> usize {
        let mut names = snapshot.members.keys();
        names
            .position(|name| Some(name) == self.selected.as_ref())
            .unwrap_or_default()
    }

    pub(super) fn show(&mut self, message: String) {
        (self.message, self.message_expiry) = (Some(message), None);
    }

    /// Removes a message about roles that have changed since.
    pub(super) fn expire_message(&mut self, snapshot: &Snapshot, now: Instant) {
        let leader = snapshot.current_cluster().and_then(|it| it.leader_name());
        if leader.is_some() && leader != self.leader.as_ref() {
            self.leader = leader.cloned();
            self.message_expiry.get_or_insert(now + MESSAGE_DELAY);
        }
        if self.message_expiry.take_if(|it| *it <= now).is_some() {
            self.message = None;
        }
    }

    pub(super) fn press(&mut self, key: KeyEvent, snapshot: &Snapshot) -> Effect {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return match key.code {
                KeyCode::Char('c') => Effect::Quit,
                _ => Effect::None,
            };
        }
        if let Some(action) = self.question.take() {
            if matches!(key.code, KeyCode::Char('y' | 'Y')) {
                self.show(format!("{}: requested", action.title));
                return Effect::Perform(action);
            }
            self.show(format!("{}: cancelled", action.title));
            return Effect::None;
        }
        self.message = None;
        match key.code {
            KeyCode::Char('q') => return Effect::Quit,
            KeyCode::Up => self.select(snapshot, -1),
            KeyCode::Down => self.select(snapshot, 1),
            KeyCode::PageUp => self.scroll -= SCROLL_LINES,
            KeyCode::PageDown => self.scroll += SCROLL_LINES,
            KeyCode::End => self.scroll = 0,
            KeyCode::Char('w') => self.shows_reasons = !self.shows_reasons,
            KeyCode::Char('S') => self.ask(Operation::Switchover, snapshot),
            KeyCode::Char('P')
                if snapshot
                    .cluster
                    .as_ref()
                    .is_some_and(|it| global_config(it).pause) =>
            {
                self.ask(Operation::Resume, snapshot)
            }
            KeyCode::Char('P') => self.ask(Operation::Pause, snapshot),
            KeyCode::Char('R') => self.ask(Operation::Restart, snapshot),
            KeyCode::Char('I') => self.ask(Operation::Reinit, snapshot),
            KeyCode::Char(other) => return Effect::Forward(other),
            _ => {}
        }
        Effect::None
    }

    fn select(&mut self, snapshot: &Snapshot, offset: isize) {
        let row = self.selected_row(snapshot).saturating_add_signed(offset);
        if let Some(name) = snapshot.members.keys().nth(row) {
            self.selected = Some(name.clone());
        }
    }

    fn ask(&mut self, kind: Operation, snapshot: &Snapshot) {
        let action = match snapshot.members.keys().nth(self.selected_row(snapshot)) {
            _ if self.is_read_only => Err("Not possible with --read-only.".into()),
            Some(selected) => Action::new(kind, snapshot, selected),
            None => Err("No member is known.".into()),
        };
        match action {
            // The operator could leave the view while the settings are changed.
Ok(action) if action.needs_synchrony => self.show("This standby is asynchronous. `primacy switchover --candidate NAME` offers to make it synchronous first.".into()),
Ok(action) => self.question = Some(Box::new(action)),
            Err(reason) => self.show(reason),
        }
    }
}
