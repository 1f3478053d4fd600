//! A watch based on reads. ZooKeeper's watches fire once and carry no data, so the watch reads again and reports the differences. A key
//! that changed twice between reads is reported once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::client::{Client, Failure};
use super::connection::Limit;
use super::tree;
use crate::{Entry, WatchEvent};

/// Maximum time to connect, and to read the nodes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time to wait for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after the connection was lost.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reports until the receiver is dropped.
pub(super) async fn run(client: Arc<Client>, prefix: String, events: mpsc::Sender<WatchEvent>) {
    let watching = async {
        let mut known = None;
        loop {
            if let Err(failure) = follow(&client, &prefix, &mut known, &events).await {
                tracing::debug!(?failure, "the watch of ZooKeeper was interrupted");
            }
            sleep(RETRY_DELAY).await;
        }
    };
    tokio::select! {
        () = events.closed() => {}
        () = watching => {}
    }
}

type Entries = BTreeMap<String, Entry>;

/// Reports until the connection is lost.
async fn follow(
    client: &Client,
    prefix: &str,
    known: &mut Option<Entries>,
    events: &mpsc::Sender<WatchEvent>,
) -> Result<(), Failure> {
    let (sender, mut changes) = mpsc::unbounded_channel();
    let limit = || Limit {
        deadline: Instant::now() + ATTEMPT_TIMEOUT,
        silence: RESPONSE_TIMEOUT,
    };
    let connection = client.open(Some(sender), limit()).await?;
    let mut since = None;
    loop {
        let read = tree::read(&connection, prefix, since, true, limit()).await;
        let tree = read.inspect_err(|_| client.avoid(&connection.address))?;
        since = Some(tree.transaction);
        let entries = tree.entries().into_iter();
        let entries: Entries = entries.map(|entry| (entry.key.clone(), entry)).collect();
        for event in differences(known.as_ref(), &entries) {
            // An error means that the receiver is gone, which ends the watch.
            let _ = events.send(event).await;
        }
        *known = Some(entries);
        if changes.recv().await.is_none() {
            return Ok(());
        }
        while changes.try_recv().is_ok() {}
    }
}

fn differences(before: Option<&Entries>, now: &Entries) -> Vec<WatchEvent> {
    let Some(before) = before else {
        return vec![WatchEvent::Resync];
    };
    let gone = before.keys().filter(|key| !now.contains_key(*key));
    let gone = gone.map(|key| WatchEvent::Delete { key: key.clone() });
    let mut changed: Vec<&Entry> = now
        .values()
        .filter(|entry| before.get(&entry.key) != Some(entry))
        .collect();
    changed.sort_by_key(|entry| entry.version);
    gone.chain(changed.into_iter().cloned().map(WatchEvent::Put))
        .collect()
}
