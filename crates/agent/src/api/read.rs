//! Read-only endpoints: status, health checks, metrics, and cluster documents.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{Observation, cluster_document, json_line};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::answer::{Answer, ErrorPage, Headers};
use super::made::Made;
use super::route::Query;
use super::status::Status;
use super::{Api, health, metrics};
use crate::journal::JournalQuery;
use crate::published::Published;
use crate::request::Request;

/// Maximum age of the observation for health checks and metrics. Load balancers that poll every second or two share one observation.
const HEALTH_FRESHNESS: Duration = Duration::from_secs(1);
/// Maximum age of the observation for `/patroni` if the caller is not a member. Scripts compare its WAL positions with those that they have
/// just read from PostgreSQL.
const STATUS_FRESHNESS: Duration = Duration::from_millis(100);
/// Maximum time that a health check waits for an observation. Load balancers give up after one to a few seconds, and the state of the
/// leader lock is known without an observation.
const HEALTH_PATIENCE: Duration = Duration::from_secs(1);
/// Maximum time that `/patroni` waits for an observation. In a leader race, members wait 2 s for the whole response.
const STATUS_PATIENCE: Duration = Duration::from_millis(1500);
/// Header with an upper bound on the age of the observation. Only in Primacy.
const OBSERVED_AGO: &str = "X-Primacy-Observed-Ago-Ms";

/// Default `limit` of `GET /journal`.
const JOURNAL_LIMIT: usize = 1000;

/// The OpenAPI description. The tests validate responses against it.
const DESCRIPTION: &str = include_str!("openapi.json");

pub(super) fn description() -> Answer {
    Answer::Text {
        code: 200,
        text: DESCRIPTION.into(),
        content_type: "application/json",
        headers: Headers::new(),
    }
}

/// A snapshot, with an observation if a sufficiently recent one is available.
struct Sight {
    published: Arc<Published>,
    fresh: Option<Arc<Observation>>,
    /// The age of `fresh`, or else of the snapshot's observation.
    age: Duration,
}

impl Sight {
    /// Returns whether `fresh` is the snapshot's own observation, in which case the response can be cached.
    fn is_last(&self) -> bool {
        let last = &self.published.observation;
        self.fresh
            .as_ref()
            .is_some_and(|look| Arc::ptr_eq(look, last))
    }

    /// Adds the header with the age of the observation.
    fn date(&self, answer: Answer) -> Answer {
        answer.with_header(OBSERVED_AGO, self.age.as_millis().to_string())
    }
}

impl Api {
    /// `GET /patroni`. A member gets an observation that starts after its request, because the leader race needs WAL positions from after
    /// the expiry of the lease.
    pub(super) async fn status(&self, for_member: bool) -> Answer {
        let sight = match for_member {
            true => self.look(STATUS_PATIENCE).await,
            false => self.recent_look(STATUS_FRESHNESS, STATUS_PATIENCE).await,
        };
        self.tell_made(&self.status_made, &sight, "application/json", |status| {
            json_line(&status.to_json())
        })
    }

    /// A health check; `document` is false for HEAD and OPTIONS.
    pub(super) async fn health(&self, path: &str, query: &Query, document: bool) -> Answer {
        let sight = self.look_for_health().await;
        self.tell(&sight, |status| {
            let code = health::check(path, query, status);
            if document {
                Answer::json(code, status.to_json())
            } else {
                Answer::Status(code)
            }
        })
    }

    /// `GET /journal`: the newest `limit` entries between `since` and `until` (RFC 3339), oldest first.
    pub(super) fn journal(&self, query: &Query) -> Result<Answer, Answer> {
        let query = journal_query(query).map_err(|text| Answer::text(400, text))?;
        Ok(Answer::Text {
            code: 200,
            text: self.journal.to_json(query).into(),
            content_type: "application/json",
            headers: Headers::new(),
        })
    }

    pub(super) async fn metrics(&self) -> Answer {
        let sight = self.look_for_health().await;
        self.tell_made(&self.metrics_made, &sight, "text/plain", metrics::text)
    }

    pub(super) async fn readiness(&self, query: &Query) -> Answer {
        let published = self.published();
        let sight = if health::readiness_needs_status(&published, Instant::now()) {
            self.look_for_health().await
        } else {
            Sight {
                published,
                fresh: None,
                age: Duration::ZERO,
            }
        };
        self.tell(&sight, |status| match health::readiness(query, status) {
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

    fn tell(&self, sight: &Sight, answer: impl FnOnce(&Status<'_>) -> Answer) -> Answer {
        let status = Status::new(
            &sight.published,
            sight.fresh.as_deref(),
            self.log.status(),
            Instant::now(),
        );
        sight.date(answer(&status))
    }

    /// Like [`Api::tell`], but reuses a cached response for the same observation.
    fn tell_made(
        &self,
        made: &Made,
        sight: &Sight,
        content_type: &'static str,
        make: impl FnOnce(&Status<'_>) -> String,
    ) -> Answer {
        let answer = |text| Answer::Made {
            text,
            content_type,
            headers: Headers::new(),
        };
        if sight.is_last() {
            sight.date(answer(made.get(&sight.published, self.log.status(), make)))
        } else {
            self.tell(sight, |status| answer(make(status).into()))
        }
    }

    async fn look_for_health(&self) -> Sight {
        self.recent_look(HEALTH_FRESHNESS, HEALTH_PATIENCE).await
    }

    /// Returns the latest observation if it is younger than `freshness`, or else waits for a new one. After half of that time, it requests
    /// a new observation in the background, so frequent callers never wait.
    async fn recent_look(&self, freshness: Duration, patience: Duration) -> Sight {
        let published = self.published();
        let age = published.observed_at.elapsed();
        if age >= freshness {
            return self.look(patience).await;
        }
        if age >= freshness / 2 {
            self.refresh(published.observed_at);
        }
        let fresh = Some(Arc::clone(&published.observation));
        Sight {
            published,
            fresh,
            age,
        }
    }

    /// Requests a new observation, at most once for each `observed_at`.
    fn refresh(&self, observed_at: Instant) {
        let mut refreshed = self
            .refreshed
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if *refreshed != Some(observed_at) {
            let (reply, _) = oneshot::channel();
            // If the channel is full, a later caller waits for the observation instead.
            let _ = self.requests.try_send(Request::Observe { reply });
            *refreshed = Some(observed_at);
        }
    }

    /// Requests a new observation. After a timeout, it returns only the snapshot, so that no stale WAL position is reported.
    async fn look(&self, patience: Duration) -> Sight {
        let asked = Instant::now();
        let observed = tokio::time::timeout(patience, async {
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
        Sight {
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
