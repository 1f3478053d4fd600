//! A watch that survives the loss of connections and etcd members.

use std::sync::Arc;
use std::time::Duration;

use primacy_model::Version;
use serde_json::{Deserializer, Value, json};
use tokio::time::{Instant, timeout};

use super::call::Gateway;
use super::wire::{self, ServerError};
use crate::WatchEvent;
use crate::etcd::{Api, Freshness, Pool};
use crate::http::{Failure, Repeat};
use crate::watch::{Events, Retries};

/// Maximum time to open the stream or to probe an endpoint.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time without an event before the member is checked.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// A message larger than this cannot be a cluster's state.
const LONGEST_MESSAGE: usize = 16 * 1024 * 1024;

pub(super) async fn run(pool: Arc<Pool<Gateway>>, prefix: String, events: Events) {
    let mut watch = Watch {
        pool,
        prefix,
        events,
        failures: 0,
    };
    let mut retries = Retries::new("etcd");
    loop {
        if let Err(reason) = watch.follow().await {
            watch.failures += 1;
            retries.wait(&reason).await;
        }
    }
}

struct Watch {
    pool: Arc<Pool<Gateway>>,
    prefix: String,
    events: Events,
    /// How many times the watch was interrupted.
    failures: usize,
}

impl Watch {
    /// Follows the changes at one endpoint, until it fails or is needed for requests.
    async fn follow(&mut self) -> Result<(), String> {
        let endpoints = &self.pool.endpoints;
        let mut current = endpoints.current();
        current.borrow_and_update();
        // A hung member reports no changes. Requests go to the first endpoint, so the watch prefers another one. Comparing the revisions
        // from both then reveals if either falls behind.
        let order = endpoints.in_order();
        let Some(endpoint) = order.get((self.failures + 1) % order.len().max(1)).cloned() else {
            return Err("no endpoint is known yet".into());
        };
        let ended = self
            .follow_at(&endpoint, order.len() > 1, &mut current)
            .await;
        if ended.is_err() {
            self.pool.failed(&endpoint);
        }
        ended
    }

    async fn follow_at(
        &mut self,
        endpoint: &str,
        has_others: bool,
        current: &mut tokio::sync::watch::Receiver<String>,
    ) -> Result<(), String> {
        let replacements = self.pool.endpoints.replacements();
        let mut request = wire::range(&self.prefix);
        request["progress_notify"] = json!(true);
        let request = json!({"create_request": request});
        let limit = Instant::now() + REQUEST_TIMEOUT;
        let opened = self
            .pool
            .api
            .stream(endpoint, "/watch", &request, limit)
            .await;
        let mut stream = opened.map_err(Failure::reason)?;
        let mut is_live = false;
        let mut received = Vec::new();
        loop {
            let piece = tokio::select! {
                _ = current.changed() => {
                    let is_needed = has_others && *current.borrow_and_update() == endpoint;
                    if is_needed || self.pool.endpoints.replacements() != replacements {
                        return Ok(());
                    }
                    continue;
                }
                piece = timeout(SILENCE_TIMEOUT, stream.next()) => piece,
            };
            match piece {
                Ok(Some(Ok(piece))) => received.extend_from_slice(&piece),
                Ok(Some(Err(error))) => return Err(error.to_string()),
                Ok(None) => return Err(format!("{endpoint} has ended the stream")),
                Err(_) => self.is_current(endpoint).await?,
            }
            for message in take_messages(&mut received)? {
                self.take(endpoint, &message, &mut is_live).await?;
            }
        }
    }

    async fn take(
        &mut self,
        endpoint: &str,
        message: &Value,
        is_live: &mut bool,
    ) -> Result<(), String> {
        if let Some(error) = ServerError::from_answer(message) {
            self.pool.api.forget_login();
            return Err(format!("{endpoint}: {}", error.message));
        }
        let result = &message["result"];
        if self.pool.endpoints.check_freshness(wire::header(result)) != Freshness::Fresh {
            return Err(format!(
                "{endpoint} has missed an election, or belongs to another store"
            ));
        }
        if result["canceled"] == json!(true) {
            self.pool.api.forget_login();
            let reason = result["cancel_reason"]
                .as_str()
                .unwrap_or("no reason given");
            return Err(format!("{endpoint} has canceled the watch: {reason}"));
        }
        if !*is_live {
            // The stream begins here. It does not resume where the last one ended: before etcd 3.4.36 and 3.5.18, that
            // misses a deletion if its revision was compacted, and a store that was restored may have gone back.
            *is_live = true;
            self.events.report(WatchEvent::Resync).await;
        }
        let mut last = None;
        for event in result["events"].as_array().into_iter().flatten() {
            let pair = &event["kv"];
            last = last.max(Some(wire::number(&pair["mod_revision"])));
            let event = match event["type"].as_str() {
                Some("DELETE") => WatchEvent::Delete {
                    key: wire::key(pair),
                },
                _ => WatchEvent::Put(wire::entry(pair)),
            };
            self.events.report(event).await;
        }
        if let Some(last) = last {
            // A message contains whole revisions, because the watch did not request fragments.
            self.events.report(WatchEvent::Reached(Version(last))).await;
        }
        Ok(())
    }

    /// Checks that the member reaches the majority. One that hangs keeps its connections, and may still answer other
    /// requests.
    async fn is_current(&self, endpoint: &str) -> Result<(), String> {
        let limit = Instant::now() + REQUEST_TIMEOUT;
        let probe = self.pool.api.probe();
        let answer = self.pool.ask(endpoint, &probe, Repeat::Freely, limit);
        answer.await.map(drop).map_err(Failure::reason)
    }
}

/// Removes and returns the complete messages in the buffer. Messages need not align with HTTP chunks.
pub(super) fn take_messages(received: &mut Vec<u8>) -> Result<Vec<Value>, String> {
    let mut stream = Deserializer::from_slice(received).into_iter::<Value>();
    let mut messages = Vec::new();
    let mut taken = 0;
    loop {
        match stream.next() {
            Some(Ok(message)) => {
                messages.push(message);
                taken = stream.byte_offset();
            }
            Some(Err(error)) if error.is_eof() => break,
            Some(Err(error)) => return Err(format!("the watch is not JSON: {error}")),
            None => break,
        }
    }
    received.drain(..taken);
    match received.len() > LONGEST_MESSAGE {
        true => Err("a message of the watch is too long".into()),
        false => Ok(messages),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_do_not_align_with_pieces() {
        let text = "{\"result\":{\"a\":\"}\"}}\n{\"result\":{\"b\":2}}\n";
        for size in 1..text.len() {
            let mut received = Vec::new();
            let mut messages = Vec::new();
            for piece in text.as_bytes().chunks(size) {
                received.extend_from_slice(piece);
                messages.extend(take_messages(&mut received).unwrap());
            }
            assert_eq!(messages.len(), 2, "pieces of {size}");
            assert_eq!(messages[1]["result"]["b"], json!(2));
        }
        assert!(take_messages(&mut b"<html>".to_vec()).is_err());
    }
}
