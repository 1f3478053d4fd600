//! What the watches of all stores have in common.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::store::{Entry, WatchEvent};

/// Maximum unread events before a watch blocks.
const BACKLOG: usize = 64;

/// Delay after a failed request.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);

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
