//! A watch based on reads. ZooKeeper's watches fire once and carry no data, so the watch reads again and reports the differences.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::client::{Client, Failure};
use super::connection::Limit;
use super::tree;
use crate::watch::{Events, LastRead, RETRY_DELAY};

/// Maximum time to connect, and to read the nodes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time to wait for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum delay after a failure. Meanwhile, members notice changes only in their regular passes.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) async fn run(client: Arc<Client>, prefix: String, events: Events) {
    let mut last = LastRead::default();
    let mut delay = RETRY_DELAY;
    loop {
        let began = Instant::now();
        if let Err(failure) = follow(&client, &prefix, &mut last, &events).await {
            tracing::debug!(?failure, "the watch of ZooKeeper was interrupted");
        }
        // A failure that took this long adds no load, and usually ends a watch that has worked.
        if began.elapsed() >= RESPONSE_TIMEOUT {
            delay = RETRY_DELAY;
        }
        sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(delay * 2);
    }
}

/// Reports until the connection is lost.
async fn follow(
    client: &Client,
    prefix: &str,
    last: &mut LastRead,
    events: &Events,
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
        for event in last.changes(tree.entries()) {
            events.report(event).await;
        }
        if changes.recv().await.is_none() {
            return Ok(());
        }
        while changes.try_recv().is_ok() {}
    }
}
