//! Logs a problem once, and again only when it changes.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Bounds memory use, because unknown peers may connect from many addresses.
const MOST: usize = 256;

/// The last message logged for each subject.
#[derive(Default)]
pub(crate) struct Reports {
    told: Mutex<HashMap<String, String>>,
}

impl Reports {
    /// Logs a warning unless it repeats the last one for this subject.
    pub(crate) fn trouble(&self, whom: &str, what: String) {
        let mut told = self.lock();
        if told.get(whom) == Some(&what) {
            return;
        }
        if told.len() >= MOST {
            told.clear();
        }
        tracing::warn!("{what}");
        told.insert(whom.to_owned(), what);
    }

    /// Logs the message if a problem was reported for this subject, and clears the problem.
    pub(crate) fn well(&self, whom: &str, what: impl FnOnce() -> String) {
        if self.lock().remove(whom).is_some() {
            tracing::info!("{}", what());
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, String>> {
        self.told.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
