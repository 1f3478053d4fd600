//! Caches responses that many clients request at the same time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use primacy_net::Bytes;
use tokio::time::Instant;

use super::status::Status;
use crate::logging::QueueStatus;
use crate::published::StatusSnapshot;

/// Maximum age of a cached response. The cluster view and failsafe mode can expire even if the snapshot does not change.
const RESPONSE_MAX_AGE: Duration = Duration::from_millis(100);

/// The latest response of one endpoint.
#[derive(Default)]
pub(super) struct ResponseCache(Mutex<Option<Document>>);

struct Document {
    published: Arc<StatusSnapshot>,
    log: QueueStatus,
    at: Instant,
    text: Bytes,
}

impl ResponseCache {
    /// Returns the response for this snapshot and its observation. Calls `make` on a cache miss.
    pub(super) fn get(
        &self,
        published: &Arc<StatusSnapshot>,
        log: QueueStatus,
        make: impl FnOnce(&Status<'_>) -> String,
    ) -> Bytes {
        let now = Instant::now();
        let mut last = self.0.lock();
        if let Some(last) = last.as_ref().filter(|last| {
            Arc::ptr_eq(&last.published, published)
                && last.log == log
                && now.saturating_duration_since(last.at) < RESPONSE_MAX_AGE
        }) {
            return last.text.clone();
        }
        let status = Status::new(published, Some(&published.observation), log, now);
        let text = Bytes::from(make(&status));
        *last = Some(Document {
            published: Arc::clone(published),
            log,
            at: now,
            text: text.clone(),
        });
        text
    }
}
