//! Sends requests to the API server: selects the server, retries, and classifies failures.
//!
//! Every change either names the object's version or creates the object, so a retry is applied at most once. If an earlier attempt got no
//! response, that attempt itself may cause a conflict; see [`Answer::is_repeated`].

use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use primacy_net::{
    Bytes, ClientOptions, HeaderMap, HeaderValue, HttpAnswer, HttpClient, HttpStream, Method,
    StatusCode,
};
use serde_json::Value;
use tokio::time::{Instant, sleep_until};

use super::KIND;
use super::access::Login;
use super::servers::Servers;
use crate::StoreError;
use crate::budget::{Attempts, Backoff, LAST_RESULTS_TIMEOUT};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum time for one attempt. A shorter one only adds load.
const SHORTEST_ATTEMPT: Duration = Duration::from_secs(1);

/// Maximum number of unanswered attempts of a read. If one etcd member is frozen, most attempts hang, and the others take 3 s.
const READ_ATTEMPTS: u32 = 10;

/// Maximum delay that a server can request with `Retry-After`.
const MAX_REQUESTED_DELAY: Duration = Duration::from_secs(60);

pub(super) struct Api {
    http: HttpClient,
    login: Login,
    namespace: String,
    servers: Servers,
    retriable: Vec<u16>,
}

/// A request's RBAC verb.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Get,
    List,
    Watch,
    Create,
    Patch,
    DeleteCollection,
}

#[derive(Clone, Debug)]
pub(super) struct Request<'a> {
    pub(super) verb: Verb,
    /// `pods`, `endpoints`, `configmaps`, or `services`.
    pub(super) resource: &'static str,
    /// The name of an existing object.
    pub(super) name: Option<&'a str>,
    pub(super) query: &'a [(&'a str, &'a str)],
    pub(super) body: Value,
}

/// A definite response: 2xx, 404, 409, or 410.
#[derive(Debug)]
pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) body: Value,
    /// Another attempt may have been applied.
    pub(super) is_repeated: bool,
}

/// Why a watch has ended, or has not begun.
pub(super) struct Interruption {
    pub(super) reason: String,
    /// The delay that the server has requested.
    pub(super) delay: Duration,
    /// Whether the watch can continue at its version. After a lost connection it cannot, because etcd may have been restored.
    pub(super) may_resume: bool,
}

impl From<String> for Interruption {
    fn from(reason: String) -> Self {
        Interruption {
            reason,
            delay: Duration::ZERO,
            may_resume: false,
        }
    }
}

enum Failure {
    NotDone(String),
    MaybeDone(String),
    /// The server names the time after which to try again.
    Later {
        reason: String,
        delay: Duration,
        may_be_done: bool,
    },
    Unauthorized(String),
    Refused(String),
}

impl<'a> Request<'a> {
    pub(super) fn new(
        verb: Verb,
        resource: &'static str,
        name: Option<&'a str>,
        body: Value,
    ) -> Self {
        Request {
            verb,
            resource,
            name,
            query: &[],
            body,
        }
    }

    /// Creates a request for all objects that the query selects.
    pub(super) fn selecting(
        verb: Verb,
        resource: &'static str,
        query: &'a [(&'a str, &'a str)],
    ) -> Self {
        Request {
            query,
            ..Request::new(verb, resource, None, Value::Null)
        }
    }

    fn is_change(&self) -> bool {
        self.verb.method() != Method::GET
    }
}

impl Verb {
    fn name(self) -> &'static str {
        match self {
            Verb::Get => "get",
            Verb::List => "list",
            Verb::Watch => "watch",
            Verb::Create => "create",
            Verb::Patch => "patch",
            Verb::DeleteCollection => "deletecollection",
        }
    }

    fn method(self) -> Method {
        match self {
            Verb::Get | Verb::List | Verb::Watch => Method::GET,
            Verb::Create => Method::POST,
            Verb::Patch => Method::PATCH,
            Verb::DeleteCollection => Method::DELETE,
        }
    }

    fn content_type(self) -> &'static str {
        match self {
            Verb::Patch => "application/strategic-merge-patch+json",
            _ => "application/json",
        }
    }
}

impl Api {
    pub(super) fn new(
        login: Login,
        namespace: String,
        bypass_service: bool,
        retriable: Vec<u16>,
    ) -> Self {
        let options = |tls| ClientOptions {
            connect_timeout: CONNECT_TIMEOUT,
            tls,
            ..ClientOptions::default()
        };
        Api {
            http: HttpClient::new(options(login.tls.clone())),
            servers: Servers::new(&login, bypass_service, options),
            login,
            namespace,
            retriable,
        }
    }

    pub(super) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Sends a request until it is answered or the deadline is reached.
    pub(super) async fn call(
        &self,
        request: &Request<'_>,
        deadline: Instant,
    ) -> Result<Answer, StoreError> {
        self.servers.refresh(&self.http, &self.login).await;
        let mut backoff = Backoff::new();
        let mut attempts = Attempts::new();
        // Whether an attempt that has failed may have been applied.
        let mut may_be_applied = false;
        let mut has_new_token = false;
        let read_interval = deadline.saturating_duration_since(Instant::now()) / READ_ATTEMPTS;
        loop {
            let (http, server) = self.servers.current(&self.http);
            attempts.add(self.send(request, http, server.clone(), deadline));
            // This attempt continues when the next one starts. A repeated write has an unknown outcome more often, so it waits longer.
            let now = Instant::now();
            let delay = SHORTEST_ATTEMPT.max(match request.is_change() {
                true => deadline.saturating_duration_since(now) / 2,
                false => read_interval,
            });
            let mut next = Some(now + delay).filter(|next| *next < deadline);
            let mut failure = None;
            while let Some(result) = attempts
                .next(next.unwrap_or(deadline + LAST_RESULTS_TIMEOUT))
                .await
            {
                let is_repeated = may_be_applied || !attempts.is_empty();
                let reason;
                (reason, next) = match result {
                    Ok((status, body)) => {
                        return Ok(Answer {
                            status,
                            body,
                            is_repeated,
                        });
                    }
                    Err(Failure::Unauthorized(reason))
                        if !has_new_token && self.login.renew_token() =>
                    {
                        has_new_token = true;
                        (reason, Some(Instant::now()))
                    }
                    // The refusal applies only to this attempt; another may have been applied.
                    Err(Failure::Refused(reason) | Failure::Unauthorized(reason)) => {
                        return Err(match is_repeated && request.is_change() {
                            true => unknown(reason),
                            false => refused(reason),
                        });
                    }
                    Err(Failure::Later {
                        reason,
                        delay,
                        may_be_done,
                    }) => {
                        may_be_applied |= may_be_done;
                        let next = Some(Instant::now() + delay).filter(|next| *next < deadline);
                        (reason, next)
                    }
                    Err(Failure::NotDone(reason)) => (reason, backoff.next_round(deadline)),
                    Err(Failure::MaybeDone(reason)) => {
                        may_be_applied = true;
                        (reason, backoff.next_round(deadline))
                    }
                };
                tracing::debug!(verb = request.verb.name(), resource = request.resource, %reason, "no answer from Kubernetes");
                failure = Some(reason);
            }
            let reason = failure.unwrap_or_else(|| {
                self.servers.fail(&server);
                format!("{server} did not respond in time")
            });
            let Some(next) = next else {
                may_be_applied |= !attempts.is_empty();
                return Err(match may_be_applied && request.is_change() {
                    true => unknown(reason),
                    false => StoreError::unavailable(KIND, reason),
                });
            };
            sleep_until(next).await;
        }
    }

    pub(super) async fn watch(
        &self,
        request: &Request<'_>,
        limit: Instant,
    ) -> Result<HttpStream, Interruption> {
        let (http, server) = self.servers.current(&self.http);
        let url = format!("{server}{}", self.path(request));
        let headers = self.headers(request).await;
        let stream = http
            .stream(Method::GET, &url, headers, Bytes::new(), limit)
            .await
            .map_err(|error| error.to_string())?;
        let status = stream.status;
        if status == StatusCode::OK {
            return Ok(stream);
        }
        if status == StatusCode::UNAUTHORIZED {
            self.login.renew_token();
        }
        let reason = format!("{server} answers {status}");
        let (reason, delay) = match self.failure(request, status, &stream.headers, reason) {
            Failure::Later { reason, delay, .. } => (reason, delay),
            Failure::NotDone(reason)
            | Failure::MaybeDone(reason)
            | Failure::Unauthorized(reason)
            | Failure::Refused(reason) => (reason, Duration::ZERO),
        };
        Err(Interruption {
            reason,
            delay,
            // Both mean that the server does not have the version: it is too old, or too new.
            may_resume: !matches!(status, StatusCode::GONE | StatusCode::GATEWAY_TIMEOUT),
        })
    }

    async fn send(
        &self,
        request: &Request<'_>,
        http: &HttpClient,
        server: String,
        limit: Instant,
    ) -> Result<(StatusCode, Value), Failure> {
        let url = format!("{server}{}", self.path(request));
        let headers = self.headers(request).await;
        let body = match &request.body {
            Value::Null => Bytes::new(),
            body => Bytes::from(body.to_string()),
        };
        let sent = http.request(request.verb.method(), &url, headers, body, limit);
        let answer = sent.await.map_err(|error| {
            self.servers.fail(&server);
            match error.was_sent() {
                true => Failure::MaybeDone(error.to_string()),
                false => Failure::NotDone(error.to_string()),
            }
        })?;
        self.classify(request, &server, &answer)
    }

    fn classify(
        &self,
        request: &Request<'_>,
        server: &str,
        answer: &HttpAnswer,
    ) -> Result<(StatusCode, Value), Failure> {
        let status = answer.status;
        let body = answer.json();
        let is_final = matches!(
            status,
            StatusCode::NOT_FOUND | StatusCode::CONFLICT | StatusCode::GONE
        );
        if status.is_success() || is_final {
            // The field `kind` distinguishes Kubernetes from other programs.
            if body["kind"].is_string() {
                return Ok((status, body));
            }
            let reason = format!("{server} does not answer like Kubernetes");
            return Err(match status.is_success() && request.is_change() {
                true => Failure::MaybeDone(reason),
                false => Failure::Refused(reason),
            });
        }
        let text = body["message"].as_str().unwrap_or_default();
        let reason = format!("{server} answers {status}: {text}");
        Err(self.failure(request, status, &answer.headers, reason))
    }

    fn failure(
        &self,
        request: &Request<'_>,
        status: StatusCode,
        headers: &HeaderMap,
        reason: String,
    ) -> Failure {
        let retry_after = headers.get("retry-after");
        let retry_after = retry_after.and_then(|value| value.to_str().ok()?.parse().ok());
        match (status, retry_after) {
            (_, Some(seconds)) => Failure::Later {
                reason,
                delay: Duration::from_secs(seconds).min(MAX_REQUESTED_DELAY),
                may_be_done: status.is_server_error(),
            },
            // A proxy that has lost the API server also responds this way.
            _ if status.is_server_error() || self.retriable.contains(&status.as_u16()) => {
                Failure::MaybeDone(reason)
            }
            (StatusCode::FORBIDDEN, _) => {
                let (verb, resource) = (request.verb.name(), request.resource);
                Failure::Refused(format!(
                    "{reason}; add the verb {verb} for {resource} in the namespace {} to the Role of the agent's service account",
                    self.namespace
                ))
            }
            (StatusCode::UNAUTHORIZED, _) => Failure::Unauthorized(format!(
                "{reason}; the token is not valid: check that the service account of the pod exists, or renew the token in the kubeconfig file"
            )),
            _ => Failure::Refused(reason),
        }
    }

    /// Returns the error for a status that is invalid for this request.
    pub(super) fn unexpected(&self, request: &Request<'_>, status: StatusCode) -> StoreError {
        let (verb, resource) = (request.verb.name(), request.resource);
        refused(format!(
            "the API server answers {status} to {verb} {resource} in the namespace {}",
            self.namespace
        ))
    }

    fn path(&self, request: &Request<'_>) -> String {
        let mut path = format!(
            "/api/v1/namespaces/{}/{}",
            percent_encode(&self.namespace),
            request.resource
        );
        if let Some(name) = request.name {
            path = format!("{path}/{}", percent_encode(name));
        }
        for (index, (key, value)) in request.query.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            path = format!("{path}{separator}{key}={}", percent_encode(value));
        }
        path
    }

    async fn headers(&self, request: &Request<'_>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert("accept", HeaderValue::from_static("application/json"));
        let content_type = HeaderValue::from_static(request.verb.content_type());
        headers.insert("content-type", content_type);
        if let Some(value) = self.login.authorization().await {
            headers.insert("authorization", value);
        }
        headers
    }
}

fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

pub(super) fn refused(reason: String) -> StoreError {
    StoreError::refused(KIND, reason)
}

pub(super) fn unknown(reason: String) -> StoreError {
    StoreError::unknown(KIND, reason)
}
