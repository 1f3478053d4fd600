//! Watches by listing the objects and then following their changes. The watch itself reports an expired leader record as a deleted key,
//! because the API server does not.
//!
//! Keys in one object share a version, so a key is reported when its value or lease changes, not its version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use primacy_net::HttpStream;
use serde_json::Value;
use tokio::time::{Instant, sleep_until, timeout};

use super::Shared;
use super::api::{Interruption, Request, Verb};
use super::objects::{name, resource_version};
use crate::watch::{Events, RETRY_DELAY, Retries};
use crate::{Entry, WatchEvent};

/// Maximum time for response headers, and for a list.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which the API server ends a watch, in seconds. The next one goes on from there.
const WATCH_SECONDS: &str = "60";

/// Maximum silence of a watch. A connection that is cut off is noticed after it.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(70);

pub(super) async fn run(shared: Arc<Shared>, prefix: String, events: Events) {
    let follow = |resource| Watch {
        shared: &shared,
        resource,
        prefix: &prefix,
        events: &events,
        entries: BTreeMap::new(),
        version: String::new(),
    };
    let (mut objects, mut pods) = (follow(shared.resource()), follow("pods"));
    // List the pods first, so that their `Resync` precedes the first changes. If this fails, `run` retries it.
    let _ = pods.list().await;
    tokio::join!(objects.run(), pods.run());
}

/// The watch of one resource.
struct Watch<'a> {
    shared: &'a Shared,
    resource: &'static str,
    prefix: &'a str,
    events: &'a Events,
    /// By the name of their object.
    entries: BTreeMap<String, Vec<Entry>>,
    /// The resource version up to which changes were reported. If empty, the objects must be listed first.
    version: String,
}

impl Watch<'_> {
    async fn run(&mut self) {
        let mut retries = Retries::new(self.resource);
        loop {
            if let Err(end) = self.list_and_watch().await {
                if !end.may_resume {
                    self.version.clear();
                }
                retries.wait_at_least(&end.reason, end.delay).await;
            }
        }
    }

    async fn list(&mut self) -> Result<(), String> {
        let limit = Instant::now() + REQUEST_TIMEOUT;
        let list = self.shared.list(self.resource, self.prefix, limit).await;
        let list = list.map_err(|error| error.to_string())?;
        self.version = resource_version(&list).unwrap_or_default().to_owned();
        self.entries.clear();
        for object in list["items"].as_array().into_iter().flatten() {
            self.entries
                .insert(name(object).to_owned(), self.entries_of(object));
        }
        self.events.report(WatchEvent::Resync).await;
        Ok(())
    }

    async fn list_and_watch(&mut self) -> Result<(), Interruption> {
        if self.version.is_empty() {
            self.list().await?;
        }
        loop {
            let selector = self.shared.selector(self.prefix);
            let selector = selector.map_err(|error| error.to_string())?;
            let query = [
                ("watch", "true"),
                ("allowWatchBookmarks", "true"),
                ("timeoutSeconds", WATCH_SECONDS),
                ("resourceVersion", &self.version),
                ("labelSelector", &selector),
            ];
            let request = Request::selecting(Verb::Watch, self.resource, &query);
            let limit = Instant::now() + REQUEST_TIMEOUT;
            let mut stream = self.shared.api.watch(&request, limit).await?;
            let opened = Instant::now();
            self.follow(&mut stream).await?;
            if opened.elapsed() < RETRY_DELAY {
                return Err(Interruption {
                    may_resume: true,
                    ..String::from("the API server or a proxy ends the watch at once").into()
                });
            }
        }
    }

    /// Reports the changes of one response.
    async fn follow(&mut self, stream: &mut HttpStream) -> Result<(), String> {
        let mut buffer = Vec::new();
        loop {
            let expiry = self.next_expiry();
            let piece = tokio::select! {
                piece = timeout(SILENCE_TIMEOUT, stream.next()) => piece,
                () = sleep_until(expiry.unwrap_or_else(Instant::now)), if expiry.is_some() => {
                    self.report_expired().await;
                    continue;
                }
            };
            let piece = piece.map_err(|_| "it is silent".to_owned())?;
            let Some(piece) = piece else {
                return Ok(());
            };
            buffer.extend_from_slice(&piece.map_err(|error| error.to_string())?);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                let change: Value =
                    serde_json::from_slice(&line).map_err(|error| error.to_string())?;
                self.take(&change).await?;
            }
        }
    }

    async fn take(&mut self, change: &Value) -> Result<(), String> {
        let object = &change["object"];
        let entries = match change["type"].as_str() {
            Some("ADDED" | "MODIFIED") => self.entries_of(object),
            Some("DELETED") => Vec::new(),
            Some("BOOKMARK") => {
                self.version = resource_version(object).unwrap_or_default().to_owned();
                return Ok(());
            }
            // The version is too old: list again.
            _ => return Err(object["message"].as_str().unwrap_or_default().to_owned()),
        };
        self.version = resource_version(object).unwrap_or_default().to_owned();
        let before = self
            .entries
            .insert(name(object).to_owned(), entries.clone());
        for event in changes(&before.unwrap_or_default(), entries) {
            self.events.report(event).await;
        }
        Ok(())
    }

    fn entries_of(&self, object: &Value) -> Vec<Entry> {
        let mut entries = match self.resource {
            "pods" => self.shared.member(object).into_iter().collect(),
            _ => self.shared.entries(object),
        };
        entries.retain(|entry: &Entry| entry.key.starts_with(self.prefix));
        entries
    }

    /// Returns when the next leader expires unless its record changes.
    fn next_expiry(&self) -> Option<Instant> {
        let leases = &self.shared.leases;
        let entries = self.entries.values().flatten();
        let leased = entries.filter(|entry| entry.lease.is_some());
        leased.filter_map(|entry| leases.expiry(&entry.key)).min()
    }

    async fn report_expired(&mut self) {
        let now = Instant::now();
        let leases = &self.shared.leases;
        let is_expired = |entry: &mut Entry| {
            entry.lease.is_some() && leases.expiry(&entry.key).is_some_and(|at| at <= now)
        };
        let objects = self.entries.values_mut();
        let expired: Vec<Entry> = objects
            .flat_map(|entries| entries.extract_if(.., is_expired))
            .collect();
        for Entry { key, .. } in expired {
            self.events.report(WatchEvent::Delete { key }).await;
        }
    }
}

fn changes(before: &[Entry], now: Vec<Entry>) -> Vec<WatchEvent> {
    let gone = before
        .iter()
        .filter(|entry| now.iter().all(|other| other.key != entry.key));
    let mut events: Vec<WatchEvent> = gone
        .map(|entry| WatchEvent::Delete {
            key: entry.key.clone(),
        })
        .collect();
    let is_same = |a: &Entry, b: &Entry| a.key == b.key && a.value == b.value && a.lease == b.lease;
    let is_new = |entry: &Entry| before.iter().all(|other| !is_same(other, entry));
    // Without another difference, a key was written again with the same value, or a lease was renewed.
    let is_rewritten = events.is_empty()
        && !now.iter().any(is_new)
        && now.iter().all(|entry| entry.lease.is_none());
    let changed = now
        .into_iter()
        .filter(|entry| is_rewritten || is_new(entry));
    events.extend(changed.map(WatchEvent::Put));
    events
}
