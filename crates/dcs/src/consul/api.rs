//! Sends requests to one Consul address, retries them where that is safe, and classifies failures.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use primacy_net::{
    Bytes, ClientCertificate, ClientOptions, HeaderMap, HeaderValue, HttpAnswer, HttpClient,
    Method, Roots, StatusCode, TlsClientOptions, Verify,
};
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::transaction::{Refusal, Transaction};
use super::{ConsulConfig, KIND};
use crate::budget::{Attempts, Backoff, LAST_RESULTS_TIMEOUT, share};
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

/// Leaves the slashes between the elements of a key.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

pub(super) struct Api {
    http: HttpClient,
    address: String,
    datacenter: Option<String>,
    token: Mutex<Option<HeaderValue>>,
}

/// Whether a request may be sent again if its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Repeat {
    /// A retry is harmless.
    Freely,
    /// A retry could apply the request twice.
    Never,
}

/// A definite response, with status 200, 404, or 409.
pub(super) struct Response {
    pub(super) status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

/// Why there is no definite response.
enum Failure {
    NotDone(String),
    MaybeDone(String),
    Refused(String),
}

impl Response {
    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// The index of what was read.
    pub(super) fn index(&self) -> Option<u64> {
        self.headers.get(INDEX)?.to_str().ok()?.parse().ok()
    }
}

impl Api {
    pub(super) fn new(config: ConsulConfig) -> Self {
        let certificate = config.cert.map(|cert| ClientCertificate {
            key: config.key.unwrap_or_else(|| cert.clone()),
            cert,
            passphrase: None,
        });
        let tls = TlsClientOptions {
            roots: config.cacert.map_or(Roots::System, Roots::File),
            certificate,
            verify: match config.insecure {
                true => Verify::None,
                false => Verify::Full,
            },
        };
        let options = ClientOptions {
            connect_timeout: CONNECT_TIMEOUT,
            tls,
            ..ClientOptions::default()
        };
        Api {
            http: HttpClient::new(options),
            address: config.address,
            datacenter: config.datacenter,
            token: Mutex::new(config.token.and_then(header)),
        }
    }

    /// Makes requests with this token from now on.
    pub(super) fn use_token(&self, token: Option<String>) {
        *self.token() = token.and_then(header);
    }

    /// Sends a request until it is answered or the deadline is reached.
    pub(super) async fn call(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        repeat: Repeat,
        deadline: Instant,
    ) -> Result<Response, StoreError> {
        let mut backoff = Backoff::new();
        let mut attempts = Attempts::new();
        let mut last = String::from("the deadline has passed");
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
                        return Err(StoreError::Refused {
                            store: KIND,
                            reason,
                            lease_expired: false,
                        });
                    }
                    Err(Failure::MaybeDone(reason)) if repeat == Repeat::Never => {
                        return Err(StoreError::Unknown {
                            store: KIND,
                            reason,
                        });
                    }
                    Err(Failure::NotDone(reason) | Failure::MaybeDone(reason)) => reason,
                };
                tracing::debug!(path, %reason, "Consul did not answer");
                last = reason;
                next_round = backoff.next_round(deadline);
                wait_until = next_round.unwrap_or(deadline + LAST_RESULTS_TIMEOUT);
            }
            let Some(next_round) = next_round else {
                return Err(StoreError::Unavailable {
                    store: KIND,
                    reason: last,
                });
            };
            sleep_until(next_round).await;
        }
    }

    /// Applies a transaction at most once.
    pub(super) async fn transact(
        &self,
        transaction: &Transaction,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let body = transaction.body();
        let mut backoff = Backoff::new();
        loop {
            let response = self
                .call(Method::PUT, "/txn", &body, Repeat::Never, deadline)
                .await?;
            let (reason, lease_expired) = match transaction.outcome(&response.json()) {
                Ok(outcome) => return Ok(outcome),
                Err(Refusal::Locked(reason)) => {
                    if let Some(next) = backoff.next_round(deadline) {
                        sleep_until(next).await;
                        continue;
                    }
                    (reason, false)
                }
                Err(Refusal::NoSession(reason)) => (reason, true),
                Err(Refusal::Other(reason)) => (reason, false),
            };
            return Err(StoreError::Refused {
                store: KIND,
                reason: format!("{}: {reason}", self.address),
                lease_expired,
            });
        }
    }

    /// Waits until the keys below a prefix are newer than `index`, or for `wait` at most.
    pub(super) async fn wait_for_change(
        &self,
        prefix: &str,
        index: u64,
        wait: Duration,
        limit: Instant,
    ) -> Result<Response, String> {
        let path = format!(
            "/kv/{}?recurse&index={index}&wait={}s",
            percent_encode(prefix),
            wait.as_secs()
        );
        let asked = self.ask(Method::GET, &path, &Value::Null, limit).await;
        asked.map_err(|failure| match failure {
            Failure::NotDone(reason) | Failure::MaybeDone(reason) | Failure::Refused(reason) => {
                reason
            }
        })
    }

    async fn ask(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        limit: Instant,
    ) -> Result<Response, Failure> {
        let mut url = format!("{}/v1{path}", self.address);
        if let Some(datacenter) = &self.datacenter
            && !path.starts_with("/agent/")
        {
            let separator = if path.contains('?') { '&' } else { '?' };
            url = format!("{url}{separator}dc={}", percent_encode(datacenter));
        }
        let mut headers = HeaderMap::new();
        if let Some(token) = self.token().clone() {
            headers.insert(TOKEN, token);
        }
        let body = match body {
            Value::Null => Bytes::new(),
            body => Bytes::from(body.to_string()),
        };
        let has_index = path.starts_with("/kv/") || path.starts_with("/session/info/");
        let sent = self.http.request(method, &url, headers, body, limit).await;
        let answer = sent.map_err(|error| match error.was_sent() {
            true => Failure::MaybeDone(error.to_string()),
            false => Failure::NotDone(error.to_string()),
        })?;
        self.classify(answer, has_index)
    }

    fn classify(&self, answer: HttpAnswer, has_index: bool) -> Result<Response, Failure> {
        let HttpAnswer {
            status,
            headers,
            body,
        } = answer;
        if matches!(
            status,
            StatusCode::OK | StatusCode::NOT_FOUND | StatusCode::CONFLICT
        ) {
            let response = Response {
                status,
                headers,
                body,
            };
            return match has_index && response.index().is_none() {
                true => Err(Failure::MaybeDone(format!(
                    "{} does not answer like Consul",
                    self.address
                ))),
                false => Ok(response),
            };
        }
        let text = String::from_utf8_lossy(&body);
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

    fn token(&self) -> MutexGuard<'_, Option<HeaderValue>> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn header(token: String) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(token).ok()?;
    value.set_sensitive(true);
    Some(value)
}

pub(super) fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}
