//! Read-only endpoints: status, health checks, metrics, and cluster documents.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use primacy_model::{Observation, cluster_document, json_line};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::answer::{Answer, ErrorPage, JSON};
use super::made::ResponseCache;
use super::route::Query;
use super::status::{Status, may_respond};
use super::{Api, health, metrics};
use crate::journal::JournalQuery;
use crate::published::StatusSnapshot;
use crate::request::Request;

/// Maximum age of the observation for health checks and metrics. Load balancers that poll every second or two share one observation.
const HEALTH_MAX_AGE: Duration = Duration::from_secs(1);
/// Maximum age of the observation for `/patroni` if the caller is not a member. Scripts compare its WAL positions with those that they have
/// just read from PostgreSQL.
const STATUS_MAX_AGE: Duration = Duration::from_millis(100);
/// Maximum time that a health check waits for an observation. Load balancers give up after one to a few seconds, and the state of the
/// leader lock is known without an observation.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that `/patroni` waits for an observation. In a leader race, members wait 2 s for the whole response.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
/// Header with an upper bound on the age of the observation. Only in Primacy.
const OBSERVED_AGO: &str = "X-Primacy-Observed-Ago-Ms";

/// Default `limit` of `GET /journal`.
const JOURNAL_LIMIT: usize = 1000;

/// The OpenAPI description. The tests validate responses against it.
pub(super) const DESCRIPTION: &str = include_str!("openapi.json");

/// A snapshot, with an observation if a sufficiently recent one is available.
struct ObservedStatus {
    published: Arc<StatusSnapshot>,
    fresh: Option<Arc<Observation>>,
    /// The age of `fresh`, or else of the snapshot's observation.
    age: Duration,
}

impl ObservedStatus {
    /// Returns whether `fresh` is the snapshot's own observation, in which case the response can be cached.
    fn is_last(&self) -> bool {
        let last = &self.published.observation;
        self.fresh
            .as_ref()
            .is_some_and(|observation| Arc::ptr_eq(observation, last))
    }

    /// Adds the header with the age of the observation.
    fn with_age_header(&self, answer: Answer) -> Answer {
        answer.with_header(OBSERVED_AGO, self.age.as_millis().to_string())
    }
}

impl Api {
    /// `GET /patroni`. A member gets an observation that starts after its request, because the leader race needs WAL positions from after
    /// the expiry of the lease.
    pub(super) async fn status(&self, for_member: bool) -> Answer {
        let observed = match for_member {
            true => self.observe(STATUS_TIMEOUT).await,
            false => {
                self.recent_observation(STATUS_MAX_AGE, STATUS_TIMEOUT)
                    .await
            }
        };
        self.respond_cached(&self.status_cache, &observed, JSON, |status| {
            let mut document = status.document();
            document.writes = self.writes(status);
            json_line(&document.to_json())
        })
    }

    /// A health check; `document` is false for HEAD and OPTIONS.
    pub(super) async fn health(&self, path: &str, query: &Query, document: bool) -> Answer {
        let doubt = &self.standbys.doubt;
        let was_doubted = doubt.remains().await;
        let observed = self.observe_for_health().await;
        self.respond(&observed, |status| {
            let mut checked = status.clone();
            checked.is_doubted = was_doubted || doubt.is_doubted();
            let code = health::check(path, query, &checked);
            if document {
                Answer::json(code, status.document().to_json())
            } else {
                Answer::Status(code)
            }
        })
    }

    /// `GET /journal`: the newest `limit` entries between `since` and `until` (RFC 3339), oldest first.
    pub(super) fn journal(&self, query: &Query) -> Result<Answer, Answer> {
        let query = journal_query(query).map_err(|text| Answer::text(400, text))?;
        self.journal.keep_clock_jump(&self.published().name);
        let answer = Answer::new(200, JSON, self.journal.to_json(query));
        Ok(answer.with_header(
            primacy_model::JournalRecord::CLOCK_HEADER,
            jiff::Timestamp::now().to_string(),
        ))
    }

    pub(super) async fn metrics(&self) -> Answer {
        let observed = self.observe_for_health().await;
        self.respond_cached(&self.metrics_cache, &observed, "text/plain", metrics::text)
    }

    pub(super) async fn readiness(&self, query: &Query) -> Answer {
        let published = self.published();
        let observed = if health::readiness_needs_status(&published, Instant::now()) {
            self.observe_for_health().await
        } else {
            ObservedStatus {
                published,
                fresh: None,
                age: Duration::ZERO,
            }
        };
        self.respond(&observed, |status| match health::readiness(query, status) {
            Ok(()) => Answer::Status(200),
            Err(reason) => {
                tracing::debug!("not ready: {reason}");
                Answer::Status(503)
            }
        })
    }

    /// `GET /cluster`. Always reads the store.
    pub(super) async fn cluster(&self) -> Result<Answer, Answer> {
        let cluster = self.read_cluster().await?;
        Ok(Answer::json(
            200,
            cluster_document(&cluster, &self.published().scope),
        ))
    }

    pub(super) async fn history(&self) -> Result<Answer, Answer> {
        let published = self.published();
        let history = match published.view(Instant::now()) {
            Some(view) => view.history.clone(),
            None => self.read_cluster().await?.history,
        };
        let text = history.unwrap_or_default().to_json();
        Ok(Answer::json(
            200,
            serde_json::from_str::<Value>(&text).unwrap_or_default(),
        ))
    }

    pub(super) async fn config(&self) -> Result<Answer, Answer> {
        let published = self.published();
        let config = match published.view(Instant::now()) {
            Some(view) => view.config.clone(),
            None => self.read_cluster().await?.config,
        };
        match config {
            Some(config) => Ok(Answer::json(200, config.value)),
            None => Err(Answer::Page(ErrorPage::BadGateway)),
        }
    }

    pub(super) fn failsafe(&self) -> Result<Answer, Answer> {
        match &self.published().failsafe_map {
            Some(map @ Value::Object(_)) => Ok(Answer::json(200, map.clone())),
            _ => Err(Answer::Page(ErrorPage::BadGateway)),
        }
    }

    fn respond(
        &self,
        observed: &ObservedStatus,
        answer: impl FnOnce(&Status<'_>) -> Answer,
    ) -> Answer {
        let status = Status::new(
            &observed.published,
            observed.fresh.as_deref(),
            self.log.status(),
            Instant::now(),
        );
        observed.with_age_header(answer(&status))
    }

    /// Like [`Api::respond`], but reuses a cached response for the same observation.
    fn respond_cached(
        &self,
        cache: &ResponseCache,
        observed: &ObservedStatus,
        content_type: &'static str,
        make: impl FnOnce(&Status<'_>) -> String,
    ) -> Answer {
        let answer = |text: Bytes| Answer::new(200, content_type, text);
        if observed.is_last() {
            observed.with_age_header(answer(cache.get(
                &observed.published,
                self.log.status(),
                make,
            )))
        } else {
            self.respond(observed, |status| answer(make(status).into()))
        }
    }

    async fn observe_for_health(&self) -> ObservedStatus {
        self.recent_observation(HEALTH_MAX_AGE, HEALTH_TIMEOUT)
            .await
    }

    /// Returns the latest observation if it is younger than `max_age`, or else waits for a new one. After half of that time, it requests
    /// a new observation in the background, so frequent callers never wait.
    async fn recent_observation(&self, max_age: Duration, timeout: Duration) -> ObservedStatus {
        let published = self.published();
        let age = published.observed_at.elapsed();
        // An observation from before the end of a start says nothing about a server that now responds.
        let may_have_started = published.observation.wal.is_none() && may_respond(published.state);
        if age >= max_age || may_have_started {
            return self.observe(timeout).await;
        }
        if age >= max_age / 2 {
            self.refresh(published.observed_at);
        }
        let fresh = Some(Arc::clone(&published.observation));
        ObservedStatus {
            published,
            fresh,
            age,
        }
    }

    /// Requests a new observation, at most once for each `observed_at`.
    fn refresh(&self, observed_at: Instant) {
        let mut refreshed = self.refreshed.lock();
        if *refreshed != Some(observed_at) {
            let (reply, _) = oneshot::channel();
            // If the channel is full, a later caller waits for the observation instead.
            let _ = self.requests.try_send(Request::Observe { reply });
            *refreshed = Some(observed_at);
        }
    }

    /// Requests a new observation. After a timeout, it returns only the snapshot, so that no stale WAL position is reported.
    async fn observe(&self, timeout: Duration) -> ObservedStatus {
        let asked = Instant::now();
        let observed = tokio::time::timeout(timeout, async {
            let (reply, answer) = oneshot::channel();
            self.requests.send(Request::Observe { reply }).await.ok()?;
            answer.await.ok()
        });
        let fresh = observed.await.ok().flatten();
        let published = self.published();
        let age = match fresh {
            Some(_) => asked.elapsed(),
            None => published.observed_at.elapsed(),
        };
        ObservedStatus {
            published,
            fresh,
            age,
        }
    }
}

fn journal_query(query: &Query) -> Result<JournalQuery, String> {
    let time = |name: &str| match query.get(name) {
        None => Ok(None),
        Some(text) => text.parse::<Timestamp>().map(Some).map_err(|_| {
            format!("{name} is {text:?}: write a time as 2026-11-21T02:13:05Z, with its offset")
        }),
    };
    let limit = match query.get("limit") {
        None => JOURNAL_LIMIT,
        Some(text) => text
            .parse()
            .map_err(|_| format!("limit is {text:?}: write a number"))?,
    };
    Ok(JournalQuery {
        since: time("since")?,
        until: time("until")?,
        limit,
    })
}
