//! The members that the agents have listed, their addresses, and why the router cannot use them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use primacy_config::GlobalConfig;
use primacy_model::ConnUrl;
use primacy_model::routing::{RouterSetup, RoutingResponse};

use crate::server::Report;

/// Time after which a member that no agent lists is forgotten. It outlasts a restart of its host.
const LISTING_MAX_AGE: Duration = Duration::from_secs(300);

/// Maximum number of different errors that are logged in one outage.
const LOGGED_ERRORS_MAX: usize = 8;

/// The state of the connection to an agent or a server.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) is_up: bool,
    pub(crate) error: Option<String>,
    logged: BTreeSet<String>,
}

impl Link {
    /// Records the result of an attempt. It logs each error once per outage, and the end of the outage.
    pub(super) fn record(&mut self, peer: std::fmt::Arguments<'_>, error: Option<String>) {
        match &error {
            None if !std::mem::take(&mut self.logged).is_empty() => {
                tracing::info!("{peer} can be used again");
            }
            Some(error)
                if self.logged.len() < LOGGED_ERRORS_MAX && self.logged.insert(error.clone()) =>
            {
                tracing::warn!("cannot use {peer}: {error}");
            }
            _ => {}
        }
        self.is_up = error.is_none();
        self.error = error;
    }
}

pub(crate) struct Entry {
    /// The URL of the REST API, without a path.
    pub(super) api_url: Option<String>,
    pub(super) conn_url: Option<ConnUrl>,
    pub(crate) agent: Link,
    pub(crate) postgresql: Link,
    /// Why the router ignores the responses of the agent.
    pub(super) refusal: Option<String>,
    listed_at: Instant,
    report: Report,
    routers: Vec<SocketAddr>,
}

pub(crate) struct Directory {
    pub(super) scope: Option<String>,
    pub(crate) setup: RouterSetup,
    pub(crate) members: BTreeMap<String, Entry>,
    /// The addresses in `router.members`.
    pub(super) seeds: BTreeMap<String, Link>,
    /// The members that no task follows yet.
    new: Vec<String>,
    /// The time of the last response that listed members.
    listed_at: Option<Instant>,
    pub(crate) drain_timeout: Duration,
    /// In a pause, all agents may be stopped on purpose.
    is_paused: bool,
    /// The last member that an agent has reported as a running primary, and when.
    pub(super) seen_primary: Option<(String, Instant)>,
}

impl Directory {
    pub(crate) fn new(scope: Option<String>) -> Self {
        Directory {
            scope,
            members: BTreeMap::new(),
            seeds: BTreeMap::new(),
            setup: RouterSetup::default(),
            new: Vec::new(),
            listed_at: None,
            is_paused: false,
            seen_primary: None,
            drain_timeout: GlobalConfig::default().drain_timeout,
        }
    }

    /// Learns from an agent's response.
    ///
    /// # Errors
    /// The agent belongs to another cluster.
    pub(super) fn learn(&mut self, report: &RoutingResponse, now: Instant) -> Result<(), String> {
        let scope = self.scope.get_or_insert_with(|| report.scope.clone());
        if *scope != report.scope {
            return Err(format!(
                "it belongs to the cluster {:?}, not to {scope:?}",
                report.scope
            ));
        }
        for listed in &report.members {
            let entry = self.members.entry(listed.name.clone()).or_insert_with(|| {
                self.new.push(listed.name.clone());
                Entry {
                    api_url: None,
                    conn_url: None,
                    agent: Link::default(),
                    postgresql: Link::default(),
                    refusal: None,
                    listed_at: now,
                    report: Report::default(),
                    routers: Vec::new(),
                }
            });
            entry.listed_at = now;
            self.listed_at = Some(now);
            // Another agent's view may be old, so it counts only while the member cannot speak for itself.
            if listed.name == report.name || !entry.agent.is_up || entry.conn_url.is_none() {
                let api_url = listed
                    .api_url
                    .as_deref()
                    .map(|url| url.trim_end_matches("/patroni").to_owned());
                let conn_url = listed.conn_url.as_deref().and_then(ConnUrl::parse);
                entry.api_url = api_url.or(entry.api_url.take());
                entry.conn_url = conn_url.or(entry.conn_url.take());
            }
        }
        if let Some(entry) = self.members.get_mut(&report.name) {
            entry.listed_at = now;
            entry.report = Report {
                is_hba_readable: report.hba_ok,
                hba_history: report.hba_history.clone(),
                proves_outcomes: report.outcomes,
                restored_at: report.restored_at,
                is_discarded: report.discarded,
                other_sessions: usize::try_from(report.other_sessions).unwrap_or(usize::MAX),
            };
            entry.routers = report
                .routers
                .iter()
                .filter_map(|it| it.parse().ok())
                .collect();
        }
        if let Some(name) = &report.primary {
            self.seen_primary = Some((name.clone(), now));
        }
        // An agent without `/routing` reports no version and no settings.
        if report.v > 0 {
            self.is_paused = report.paused;
            self.drain_timeout = Duration::from_millis(report.drain_timeout_ms);
        }
        Ok(())
    }

    /// Returns whether agents have long listed the members without this one. A router that reaches no agent forgets no member.
    pub(super) fn has_left(&self, name: &str) -> bool {
        let entry = self.members.get(name);
        entry.is_none_or(|entry| Some(entry.listed_at + LISTING_MAX_AGE) < self.listed_at)
    }

    pub(super) fn has_new(&self) -> bool {
        !self.new.is_empty()
    }

    pub(super) fn take_new(&mut self) -> Vec<String> {
        std::mem::take(&mut self.new)
    }

    /// Returns whether the router would not learn of a failover, and has not for `delay`.
    pub(crate) fn is_uninformed(&self, delay: Duration) -> bool {
        !self.is_paused
            && !self.reaches_an_agent()
            && self
                .members
                .values()
                .all(|it| it.listed_at.elapsed() > delay)
    }

    pub(crate) fn reaches_an_agent(&self) -> bool {
        self.members.values().any(|entry| entry.agent.is_up)
    }

    pub(crate) fn report(&self, name: &str) -> Report {
        self.members
            .get(name)
            .map(|entry| entry.report.clone())
            .unwrap_or_default()
    }

    pub(crate) fn routers(&self) -> Vec<SocketAddr> {
        let current = self.members.values().filter(|entry| entry.agent.is_up);
        let routers: BTreeSet<_> = current.flat_map(|entry| &entry.routers).copied().collect();
        routers.into_iter().collect()
    }

    /// Names the agents and servers that the router cannot use.
    pub(crate) fn unreachable(&self) -> Vec<String> {
        let mut peers = Vec::new();
        if self.members.is_empty() {
            let failed = self.seeds.iter().filter(|(_, link)| link.error.is_some());
            peers.extend(failed.map(|(url, _)| format!("the agent at {url}")));
        }
        for (name, entry) in &self.members {
            peers.extend(
                entry
                    .agent
                    .error
                    .as_ref()
                    .map(|_| format!("the agent of {name}")),
            );
            peers.extend(
                entry
                    .postgresql
                    .error
                    .as_ref()
                    .map(|_| format!("PostgreSQL on {name}")),
            );
        }
        peers
    }
}
