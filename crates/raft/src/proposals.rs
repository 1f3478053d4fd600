//! Lets the copies of a request share one log entry. Clients send copies when the store is slow, and further entries would slow it more.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::command::{Answer, RequestId};

/// The requests that the leader is committing.
#[derive(Default)]
pub(crate) struct Proposals(Mutex<HashMap<RequestId, Arc<OnceCell<Answer>>>>);

impl Proposals {
    /// Returns the place for the answer, which all copies share that wait at the same time.
    pub(crate) fn answer_to(&self, id: &RequestId) -> Arc<OnceCell<Answer>> {
        let mut open = self.0.lock();
        open.retain(|_, answer| Arc::strong_count(answer) > 1);
        open.entry(id.clone()).or_default().clone()
    }
}
