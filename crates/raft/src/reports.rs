//! Logs a problem once, and again only when it changes.

use std::collections::HashMap;

use parking_lot::Mutex;

/// Bounds memory use, because unknown peers may connect from many addresses.
const MAX_SUBJECTS: usize = 256;

/// The last message logged for each subject.
#[derive(Default)]
pub(crate) struct ProblemLog {
    logged: Mutex<HashMap<String, String>>,
}

impl ProblemLog {
    /// Logs a warning unless it repeats the last one for this subject.
    pub(crate) fn report(&self, subject: &str, message: String) {
        let mut logged = self.logged.lock();
        if logged.get(subject) == Some(&message) {
            return;
        }
        if logged.len() >= MAX_SUBJECTS {
            logged.clear();
        }
        tracing::warn!("{message}");
        logged.insert(subject.to_owned(), message);
    }

    /// Logs the message if a problem was reported for this subject, and clears the problem.
    pub(crate) fn resolve(&self, subject: &str, message: impl FnOnce() -> String) {
        if self.logged.lock().remove(subject).is_some() {
            tracing::info!("{}", message());
        }
    }
}
