//! What the watches of all stores have in common.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::store::{Entry, WatchEvent};

/// Maximum unread events before a watch blocks.
const BACKLOG: usize = 64;

/// Minimum delay after a failed request.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum time between the attempts of a watch that keeps failing. It is half of the default `loop_wait`, after which a pass reads anyway.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Time for which a watch fails before that is logged. An election in the store is shorter.
const WARNING_DELAY: Duration = Duration::from_secs(10);

/// Time without a failure after which a watch counts as working. It is longer than the timeouts for opening a watch.
const RECOVERY_DELAY: Duration = Duration::from_secs(15);

/// Spaces the attempts of a watch by a quarter of the time for which it has been failing, and logs one warning. The first attempts follow
/// each other quickly, because a failover may be waiting for the store's election.
pub(crate) struct Retries {
    /// The store or resource, for messages.
    subject: &'static str,
    attempt_began: Instant,
    failing_since: Option<Instant>,
    has_warned: bool,
}

impl Retries {
    pub(crate) fn new(subject: &'static str) -> Self {
        Retries {
            subject,
            attempt_began: Instant::now(),
            failing_since: None,
            has_warned: false,
        }
    }

    /// Waits for the next attempt after a failure.
    pub(crate) async fn wait(&mut self, reason: &str) {
        self.wait_at_least(reason, Duration::ZERO).await;
    }

    /// Like [`Self::wait`], with a delay that the store has requested.
    pub(crate) async fn wait_at_least(&mut self, reason: &str, requested: Duration) {
        let (subject, lasted) = (self.subject, self.attempt_began.elapsed());
        if lasted >= RECOVERY_DELAY {
            *self = Retries::new(subject);
        }
        let failing_for = self
            .failing_since
            .get_or_insert_with(Instant::now)
            .elapsed();
        if failing_for >= WARNING_DELAY && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "cannot watch {subject}, so changes are noticed only every loop_wait: {reason}"
            );
        } else {
            tracing::debug!(subject, reason, "the watch was interrupted");
        }
        let interval = (failing_for / 4).min(MAX_RETRY_INTERVAL);
        let delay = interval.saturating_sub(lasted).max(RETRY_DELAY);
        sleep(delay.max(requested)).await;
        self.attempt_began = Instant::now();
    }
}

/// The channel on which a watch reports.
pub struct Events(mpsc::Sender<WatchEvent>);

impl Events {
    pub async fn report(&self, event: WatchEvent) {
        // An error means that the receiver is gone, which ends the watch.
        let _ = self.0.send(event).await;
    }
}

/// Runs a watch until its receiver is dropped. A slow receiver slows the watch and loses no events.
pub fn spawn<F>(watch: impl FnOnce(Events) -> F) -> mpsc::Receiver<WatchEvent>
where
    F: Future<Output = ()> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(BACKLOG);
    let watching = watch(Events(sender.clone()));
    tokio::spawn(async move {
        tokio::select! {
            () = sender.closed() => {}
            () = watching => {}
        }
    });
    receiver
}

/// The last result of a watch that reads all keys after each change. A key that changed twice between two reads is reported once.
#[derive(Default)]
pub(crate) struct LastRead(Option<BTreeMap<String, Entry>>);

impl LastRead {
    /// Takes the next result, and returns how it differs. The first result is a [`WatchEvent::Resync`].
    pub(crate) fn changes(&mut self, entries: Vec<Entry>) -> Vec<WatchEvent> {
        let before = self.0.take();
        let by_key = entries.into_iter().map(|entry| (entry.key.clone(), entry));
        let now = self.0.insert(by_key.collect());
        let Some(before) = before else {
            return vec![WatchEvent::Resync];
        };
        let gone = before.keys().filter(|key| !now.contains_key(*key));
        let gone = gone.map(|key| WatchEvent::Delete { key: key.clone() });
        let is_changed = |entry: &&Entry| before.get(&entry.key) != Some(entry);
        let mut changed: Vec<Entry> = now.values().filter(is_changed).cloned().collect();
        changed.sort_by_key(|entry| entry.version);
        gone.chain(changed.into_iter().map(WatchEvent::Put))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retries_slow_down_until_the_watch_works() {
        let mut retries = Retries::new("test");
        let mut delay = async |requested| {
            let begin = Instant::now();
            retries.wait_at_least("refused", requested).await;
            begin.elapsed()
        };
        for _ in 0..4 {
            assert_eq!(delay(Duration::ZERO).await, RETRY_DELAY);
        }
        let minute = Duration::from_secs(60);
        assert_eq!(delay(minute).await, minute);
        assert_eq!(delay(Duration::ZERO).await, MAX_RETRY_INTERVAL);
        sleep(RECOVERY_DELAY).await;
        assert_eq!(delay(Duration::ZERO).await, RETRY_DELAY);
    }
}
