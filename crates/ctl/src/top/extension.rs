//! Additions to the view by a program that embeds it.

use std::collections::BTreeMap;

use primacy_model::JournalRecord;

/// A source of additional content, with keys of its own.
pub trait Extension {
    /// Returns the content for the next frame.
    fn extras(&mut self) -> Extras;

    /// Handles a key that the view does not use. It must not block.
    fn press(&mut self, key: char);
}

/// No additions.
impl Extension for () {
    fn extras(&mut self) -> Extras {
        Extras::default()
    }

    fn press(&mut self, _key: char) {}
}

/// Additional content of one frame.
#[derive(Default)]
pub struct Extras {
    /// A note for the table, by member name.
    pub notes: BTreeMap<String, String>,
    /// A short text below the table.
    pub status: Option<Panel>,
    /// A long text next to the journal. While it is shown, the page keys scroll it instead of the journal.
    pub report: Option<Panel>,
    /// Entries that are merged into the journal.
    pub events: Vec<JournalRecord>,
    /// The extension's keys with their labels.
    pub keys: &'static [(&'static str, &'static str)],
}

/// A text under a title.
pub struct Panel {
    pub title: String,
    pub text: String,
    /// The text is shown in red.
    pub is_alarming: bool,
}
