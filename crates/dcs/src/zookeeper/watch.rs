//! A watch based on reads. ZooKeeper's watches fire once and carry no data, so the watch reads again and reports the differences.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::client::{Client, Failure};
use super::connection::Limit;
use super::tree;
use crate::watch::{Events, LastRead, Retries};

/// Maximum time to connect, and to read the nodes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum time to wait for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(client: Arc<Client>, prefix: String, events: Events) {
    let mut last = LastRead::default();
    let mut retries = Retries::new("ZooKeeper");
    loop {
        let reason = match follow(&client, &prefix, &mut last, &events).await {
            Ok(()) | Err(Failure::Expired) => "the connection was closed".to_owned(),
            Err(
                Failure::NotDone(reason) | Failure::MaybeDone(reason) | Failure::Refused(reason),
            ) => reason,
        };
        retries.wait(&reason).await;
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
