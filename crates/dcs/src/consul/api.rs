//! Sends requests to one Consul address, retries them where that is safe, and classifies failures.

use std::time::Duration;

use parking_lot::Mutex;
use percent_encoding::utf8_percent_encode;
use primacy_config::Secret;
use primacy_config::local::ConsulSection;
use primacy_net::{
    Bytes, ClientOptions, HeaderMap, HeaderValue, HttpAnswer, HttpClient, Method, StatusCode,
    TlsClientOptions, Verify,
};
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::KIND;
use super::transaction::{Refusal, Transaction};
use crate::budget::{Attempts, Backoff, LAST_RESULTS_TIMEOUT, share};
use crate::http::{Failure, RESERVED, Repeat};
use crate::{Outcome, StoreError};

pub(super) const CHECK_TOKEN: &str = "check token in the section consul, and that its policy permits writing the cluster's keys, \
                                      sessions, and service";

/// Maximum time for a connection to the agent, which usually runs on the same host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

const TOKEN: &str = "x-consul-token";

/// On every response to a read of keys or sessions. Without it, another program listens at the address.
const INDEX: &str = "x-consul-index";

/// Errors after which nothing was written: the request did not reach a leader of Consul.
const NOT_DONE: [&str; 6] = [
    "No cluster leader",
    "No known Consul servers",
    "No path to datacenter",
    "node is not the leader",
    "rpc error getting client",
    "failed to get conn",
];

pub(super) struct Api {
    http: HttpClient,
    address: String,
    datacenter: Option<String>,
    token: Mutex<Option<HeaderValue>>,
}

impl Api {
    pub(super) fn new(section: &ConsulSection) -> Self {
        let verify = match section.verify {
            true => Verify::Full,
            false => Verify::None,
        };
        let ConsulSection {
            cacert, cert, key, ..
        } = section.clone();
        let options = ClientOptions {
            connect_timeout: CONNECT_TIMEOUT,
            tls: TlsClientOptions::of_files(cacert, cert, key, verify),
            ..ClientOptions::default()
        };
        let scheme = if section.tls { "https" } else { "http" };
        Api {
            http: HttpClient::new(options),
            address: format!("{scheme}://{}", section.address),
            datacenter: section.dc.clone(),
            token: Mutex::new(section.token.as_ref().and_then(header)),
        }
    }

    /// Makes requests with this token from now on.
    pub(super) fn use_token(&self, token: Option<Secret>) {
        *self.token.lock() = token.as_ref().and_then(header);
    }

    pub(super) async fn get(
        &self,
        path: &str,
        deadline: Instant,
    ) -> Result<HttpAnswer, StoreError> {
        self.call(Method::GET, path, &Value::Null, Repeat::Freely, deadline)
            .await
    }

    /// Sends a `PUT` request that is harmless to repeat.
    pub(super) async fn put(
        &self,
        path: &str,
        body: &Value,
        deadline: Instant,
    ) -> Result<HttpAnswer, StoreError> {
        self.call(Method::PUT, path, body, Repeat::Freely, deadline)
            .await
    }

    /// Sends a request until the deadline, or until it gets a definite response: 200, 404, or 409.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        repeat: Repeat,
        deadline: Instant,
    ) -> Result<HttpAnswer, StoreError> {
        let mut backoff = Backoff::new();
        let mut attempts = Attempts::new();
        let mut last = None;
        loop {
            let now = Instant::now();
            let left = deadline.saturating_duration_since(now);
            let (_, each) = share(left, 1);
            let (until, limit) = match repeat {
                Repeat::Freely => (now + each, deadline),
                // This attempt cannot be retried after a timeout, so it gets more time.
                Repeat::Never => (deadline, deadline.min(now + each.max(left / 2))),
            };
            attempts.add(self.ask(method.clone(), path, body, limit));
            // A slow attempt continues alongside the next one.
            let mut next_round = Some(until).filter(|until| *until < deadline);
            let mut wait_until = next_round.unwrap_or(deadline + LAST_RESULTS_TIMEOUT);
            while let Some(result) = attempts.next(wait_until).await {
                let reason = match result {
                    Ok(response) => return Ok(response),
                    Err(Failure::Refused(reason)) => {
                        return Err(StoreError::refused(KIND, reason));
                    }
                    Err(Failure::MaybeDone(reason)) if repeat == Repeat::Never => {
                        return Err(StoreError::unknown(KIND, reason));
                    }
                    Err(failure) => failure.reason(),
                };
                tracing::debug!(path, %reason, "Consul did not answer");
                // An attempt that the deadline has cut short says less than an earlier one.
                if last.is_none() || Instant::now() < deadline {
                    last = Some(reason);
                }
                next_round = backoff.next_round(deadline);
                wait_until = next_round.unwrap_or(deadline + LAST_RESULTS_TIMEOUT);
            }
            let Some(next_round) = next_round else {
                let reason = last.unwrap_or_else(|| "the deadline has passed".into());
                return Err(StoreError::unavailable(KIND, reason));
            };
            sleep_until(next_round).await;
        }
    }

    /// Applies a transaction, with [`Repeat::Never`] at most once.
    pub(super) async fn transact(
        &self,
        transaction: &Transaction,
        repeat: Repeat,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let body = transaction.body();
        let mut backoff = Backoff::new();
        loop {
            let response = self
                .call(Method::PUT, "/txn", &body, repeat, deadline)
                .await?;
            let at = |reason| format!("{}: {reason}", self.address);
            match transaction.outcome(&response.json()) {
                Ok(outcome) => return Ok(outcome),
                Err(Refusal::Locked(reason)) => match backoff.next_round(deadline) {
                    Some(next) => sleep_until(next).await,
                    None => return Err(StoreError::refused(KIND, at(reason))),
                },
                Err(Refusal::NoSession(reason)) => {
                    return Err(StoreError::lease_expired(KIND, at(reason)));
                }
                Err(Refusal::Other(reason)) => return Err(StoreError::refused(KIND, at(reason))),
            }
        }
    }

    /// Waits until the keys below a prefix are newer than `index`, or for `wait` at most.
    pub(super) async fn wait_for_change(
        &self,
        prefix: &str,
        index: u64,
        wait: Duration,
        limit: Instant,
    ) -> Result<HttpAnswer, String> {
        let path = format!(
            "/kv/{}?recurse&index={index}&wait={}s",
            percent_encode(prefix),
            wait.as_secs()
        );
        let asked = self.ask(Method::GET, &path, &Value::Null, limit).await;
        asked.map_err(Failure::reason)
    }

    async fn ask(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        limit: Instant,
    ) -> Result<HttpAnswer, Failure> {
        let mut url = format!("{}/v1{path}", self.address);
        if let Some(datacenter) = &self.datacenter
            && !path.starts_with("/agent/")
        {
            let separator = if path.contains('?') { '&' } else { '?' };
            url = format!("{url}{separator}dc={}", percent_encode(datacenter));
        }
        let mut headers = HeaderMap::new();
        if let Some(token) = self.token.lock().clone() {
            headers.insert(TOKEN, token);
        }
        let body = match body {
            Value::Null => Bytes::new(),
            body => Bytes::from(body.to_string()),
        };
        let has_index = path.starts_with("/kv/") || path.starts_with("/session/info/");
        let answer = self
            .http
            .request(method, &url, headers, body, limit)
            .await?;
        self.classify(answer, has_index)
    }

    fn classify(&self, answer: HttpAnswer, has_index: bool) -> Result<HttpAnswer, Failure> {
        let status = answer.status;
        if matches!(
            status,
            StatusCode::OK | StatusCode::NOT_FOUND | StatusCode::CONFLICT
        ) {
            return match has_index && index(&answer).is_none() {
                true => Err(Failure::MaybeDone(format!(
                    "{} does not answer like Consul",
                    self.address
                ))),
                false => Ok(answer),
            };
        }
        let text = String::from_utf8_lossy(&answer.body);
        let text = text.trim();
        let reason = format!("{} answers {status}: {text}", self.address);
        let is_refused = status.is_client_error() || text.contains("Invalid Session TTL");
        Err(match status {
            StatusCode::TOO_MANY_REQUESTS => Failure::NotDone(reason),
            StatusCode::FORBIDDEN => Failure::Refused(format!("{reason}; {CHECK_TOKEN}")),
            _ if is_refused => Failure::Refused(reason),
            _ if NOT_DONE.iter().any(|error| text.contains(error)) => Failure::NotDone(reason),
            _ => Failure::MaybeDone(reason),
        })
    }
}

/// Returns the index of what was read.
pub(super) fn index(answer: &HttpAnswer) -> Option<u64> {
    answer.headers.get(INDEX)?.to_str().ok()?.parse().ok()
}

fn header(token: &Secret) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(token.expose()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

pub(super) fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}
