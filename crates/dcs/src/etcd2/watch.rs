//! A watch made of requests that each wait for the next change.

use std::sync::Arc;
use std::time::Duration;

use primacy_model::Version;
use primacy_net::StatusCode;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::api::{KeysApi, Request, Unmet, cluster, index, read_error};
use super::foreign_lease;
use super::node::{Node, directory};
use crate::etcd::{Freshness, Header, Pool};
use crate::http::Repeat;
use crate::watch::{Events, RETRY_DELAY, Retries};
use crate::{Entry, WatchEvent};

/// Maximum time that one request waits for a change. Then another member is asked, since this one may hang.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time for response headers, and for a read.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(pool: Arc<Pool<KeysApi>>, prefix: String, events: Events) {
    let mut watch = Watch {
        pool,
        prefix,
        next: None,
        replacements: 0,
        // Requests go to the first endpoint. With the watch on another one, the failure of either is noticed.
        turn: 1,
    };
    let mut retries = Retries::new("etcd");
    loop {
        match watch.next_events().await {
            Ok(Some(event)) => events.report(event).await,
            Ok(None) => {}
            Err(reason) => {
                watch.turn += 1;
                retries.wait(&reason).await;
            }
        }
    }
}

struct Watch {
    pool: Arc<Pool<KeysApi>>,
    prefix: String,
    /// The index of the first change that was not reported. `None`: some were missed.
    next: Option<u64>,
    /// The count of store replacements when `next` was set.
    replacements: u64,
    /// Chooses the endpoint.
    turn: usize,
}

impl Watch {
    async fn next_events(&mut self) -> Result<Option<WatchEvent>, String> {
        let endpoints = &self.pool.endpoints;
        let replacements = endpoints.replacements();
        let Some(next) = self.next.filter(|_| self.replacements == replacements) else {
            let request = Request::read(directory(&self.prefix));
            let deadline = Instant::now() + ANSWER_TIMEOUT;
            let read = self.pool.send(&request, Repeat::Freely, deadline).await;
            self.next = Some(read.map_err(|error| error.to_string())?.index + 1);
            self.replacements = replacements;
            return Ok(Some(WatchEvent::Resync));
        };
        let order = endpoints.in_order();
        let Some(endpoint) = order.get(self.turn % order.len().max(1)) else {
            return Err("no endpoint is known yet".into());
        };
        let event = self.wait_at(endpoint, next).await;
        event.inspect_err(|_| self.pool.failed(endpoint))
    }

    /// Waits at one endpoint for the change with the index `next`.
    async fn wait_at(&mut self, endpoint: &str, next: u64) -> Result<Option<WatchEvent>, String> {
        let request = Request::wait(directory(&self.prefix), next);
        let asked = Instant::now();
        let limit = asked + ANSWER_TIMEOUT;
        let mut stream = self.pool.api.stream(endpoint, &request, limit).await?;
        let header = Header::of_cluster(cluster(&stream.headers).unwrap_or(0));
        if self.pool.endpoints.check_freshness(header) != Freshness::Fresh {
            return Err(format!("{endpoint} belongs to another store"));
        }
        let reached = index(&stream.headers);
        let mut body = Vec::new();
        let read = async {
            while let Some(piece) = stream.next().await {
                body.extend_from_slice(&piece.map_err(|error| error.to_string())?);
            }
            Ok::<(), String>(())
        };
        let is_silent = match timeout(WAIT_TIMEOUT, read).await {
            Ok(read) => read.map(|()| body.is_empty())?,
            Err(_) => true,
        };
        if is_silent && asked.elapsed() < RETRY_DELAY {
            let status = stream.status;
            return Err(format!(
                "{endpoint} answers {status}, and ends the watch at once"
            ));
        }
        if is_silent {
            // There was no change before the answer began. A store with a lower index was created again.
            self.next = Some(reached + 1).filter(|reached| *reached >= next);
            self.turn += 1;
            return Ok(None);
        }
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if stream.status == StatusCode::OK && body["node"].is_object() {
            let changed = body["node"]["modifiedIndex"].as_u64().unwrap_or(next);
            self.next = Some(next.max(changed + 1));
            return Ok(self.event(&body));
        }
        match read_error(&body) {
            Some((Ok(Unmet::IndexCleared), _)) => {
                self.next = None;
                Ok(None)
            }
            Some((_, text)) => Err(format!("{endpoint}: {text}")),
            None => Err(format!("{endpoint} answers {}", stream.status)),
        }
    }

    /// Returns what a change means for the keys with the prefix.
    fn event(&self, change: &Value) -> Option<WatchEvent> {
        let is_deletion = matches!(
            change["action"].as_str(),
            Some("delete" | "compareAndDelete" | "expire")
        );
        let Some(node) = Node::read(&change["node"]) else {
            // A directory was deleted with all its keys.
            return is_deletion.then_some(WatchEvent::Resync);
        };
        if !node.key.starts_with(&self.prefix) {
            return None;
        }
        Some(match is_deletion {
            true => WatchEvent::Delete { key: node.key },
            false => WatchEvent::Put(Entry {
                lease: foreign_lease(&node),
                version: Version(node.modified),
                key: node.key,
                value: node.value,
            }),
        })
    }
}
