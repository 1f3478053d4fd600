//! An HTTP/1.1 client whose errors state whether the request may have been sent.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderValue, USER_AGENT};
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::body::{CollectError, collect};
use crate::connect::{connect, connect_at_once};
use crate::tls::{CertificateSource, CurrentTls, Roots, refused_by_peer};
use crate::{KeepAlive, TlsClientOptions};

/// Sent as `User-Agent`.
const OUR_NAME: &str = concat!("primacy/", env!("CARGO_PKG_VERSION"));

/// Maximum idle time of a pooled connection. It spans several HA passes, so that a pass need not connect.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum idle connections per endpoint. An endpoint usually has one or two requests at a time.
const MAX_IDLE: usize = 2;

/// How an [`HttpClient`] behaves.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Maximum total time for name resolution, TCP, and TLS. A request's deadline may shorten it.
    pub connect_timeout: Duration,
    /// When to give up on silent connections.
    pub keep_alive: Option<KeepAlive>,
    /// Options for `https` URLs. Each new connection uses the current contents of the files.
    pub tls: TlsClientOptions,
    /// Default headers, which a request can override. `User-Agent` has a built-in default.
    pub headers: HeaderMap,
    /// The longest body that is accepted from a server.
    pub body_limit: usize,
}

impl Default for ClientOptions {
    fn default() -> Self {
        ClientOptions {
            connect_timeout: Duration::from_secs(5),
            keep_alive: None,
            tls: TlsClientOptions::default(),
            headers: HeaderMap::new(),
            body_limit: 16 * 1024 * 1024,
        }
    }
}

impl ClientOptions {
    /// Adds HTTP basic authentication to every request.
    pub fn with_basic_auth(mut self, username: &str, password: &str) -> Self {
        let credentials = STANDARD.encode(format!("{username}:{password}"));
        if let Ok(mut value) = HeaderValue::try_from(format!("Basic {credentials}")) {
            value.set_sensitive(true);
            self.headers.insert(AUTHORIZATION, value);
        }
        self
    }
}

/// A client that keeps connections for later requests. It follows no redirects and takes no proxy from
/// the environment. Clones share connections.
#[derive(Clone)]
pub struct HttpClient {
    shared: Arc<Shared>,
}

struct Shared {
    options: ClientOptions,
    tls: Arc<CurrentTls>,
    /// New connections use [`connect_at_once`].
    is_urgent: bool,
    /// Idle connections by endpoint, the most recently used last.
    idle: Mutex<HashMap<String, Vec<Idle>>>,
}

struct Idle {
    sender: Sender,
    since: Instant,
}

type Sender = SendRequest<Full<Bytes>>;

/// A new connection and the task that drives it.
type Opened = (Sender, JoinHandle<hyper::Result<()>>);

/// A complete response.
#[derive(Clone, Debug)]
pub struct HttpAnswer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpAnswer {
    /// Returns the body as JSON, or null if it is something else.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// Returns the server's time from the header `Date`.
    pub fn date(&self) -> Option<jiff::Timestamp> {
        let text = self.headers.get(hyper::header::DATE)?.as_bytes();
        jiff::fmt::rfc2822::DateTimeParser::new()
            .parse_timestamp(text)
            .ok()
    }
}

/// A response with a streamed body. Dropping it closes the connection.
pub struct HttpStream {
    pub status: StatusCode,
    pub headers: HeaderMap,
    body: Incoming,
    endpoint: String,
}

impl HttpStream {
    /// The next piece of the body, `None` at its end. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<Bytes, HttpError>> {
        loop {
            match self.body.frame().await? {
                Ok(frame) => match frame.into_data() {
                    Ok(piece) => return Some(Ok(piece)),
                    Err(_trailers) => {}
                },
                Err(error) => return Some(Err(no_answer(&self.endpoint, &error))),
            }
        }
    }
}

impl HttpClient {
    /// Creates a client without reading files or connecting.
    pub fn new(options: ClientOptions) -> Self {
        let tls = Arc::new(CurrentTls::new(options.tls.clone()));
        Self::create(options, tls, false)
    }

    /// Returns a client with the same options and connections of its own, which never waits for the resolver. Its caller keeps the names
    /// resolved with [`resolve_ahead`](crate::resolve_ahead).
    #[must_use]
    pub fn urgent(&self) -> Self {
        let Shared { options, tls, .. } = &*self.shared;
        Self::create(options.clone(), Arc::clone(tls), true)
    }

    /// Returns the subject of the first CA in the file that verifies servers, if it can be read by the deadline.
    pub async fn authority(&self, deadline: Instant) -> Option<String> {
        let Roots::File(path) = &self.shared.options.tls.roots else {
            return None;
        };
        let chain = CertificateSource::File(path.clone())
            .validities(&[], deadline)
            .await;
        Some(chain.ok()?.into_iter().next()?.subject)
    }

    fn create(options: ClientOptions, tls: Arc<CurrentTls>, is_urgent: bool) -> Self {
        let shared = Shared {
            is_urgent,
            tls,
            options,
            idle: Mutex::default(),
        };
        HttpClient {
            shared: Arc::new(shared),
        }
    }

    /// Sends a request and reads the whole answer, of whatever status.
    ///
    /// # Errors
    /// [`HttpError::was_sent`] returns whether the server may have acted on the request.
    pub async fn request(
        &self,
        method: Method,
        url: &str,
        headers: HeaderMap,
        body: Bytes,
        deadline: Instant,
    ) -> Result<HttpAnswer, HttpError> {
        let target = Target::parse(url)?;
        let request = self.build(method, &target, headers, body)?;
        let (response, sender) = self.send(&target, request, deadline).await?;
        let (head, body) = response.into_parts();
        let limit = self.shared.options.body_limit;
        let endpoint = target.endpoint;
        let body = match timeout_at(deadline, collect(body, limit)).await {
            Ok(Ok(body)) => body,
            Ok(Err(CollectError::TooLong)) => return Err(HttpError::TooLong { endpoint, limit }),
            Ok(Err(CollectError::Broken(error))) => return Err(no_answer(&endpoint, &error)),
            Err(_) => return Err(late(endpoint)),
        };
        self.shared.keep(endpoint, sender);
        Ok(HttpAnswer {
            status: head.status,
            headers: head.headers,
            body,
        })
    }

    /// Sends a `GET` request without further headers.
    pub async fn get(&self, url: &str, deadline: Instant) -> Result<HttpAnswer, HttpError> {
        self.request(Method::GET, url, HeaderMap::new(), Bytes::new(), deadline)
            .await
    }

    /// Sends a `POST` request without further headers.
    pub async fn post(
        &self,
        url: &str,
        body: Bytes,
        deadline: Instant,
    ) -> Result<HttpAnswer, HttpError> {
        self.request(Method::POST, url, HeaderMap::new(), body, deadline)
            .await
    }

    /// Sends a request and returns once the response headers arrive; the deadline covers only that.
    ///
    /// # Errors
    /// As [`HttpClient::request`].
    pub async fn stream(
        &self,
        method: Method,
        url: &str,
        headers: HeaderMap,
        body: Bytes,
        deadline: Instant,
    ) -> Result<HttpStream, HttpError> {
        let target = Target::parse(url)?;
        let request = self.build(method, &target, headers, body)?;
        let (response, _) = self.send(&target, request, deadline).await?;
        let (head, body) = response.into_parts();
        let Target { endpoint, .. } = target;
        Ok(HttpStream {
            status: head.status,
            headers: head.headers,
            body,
            endpoint,
        })
    }

    fn build(
        &self,
        method: Method,
        target: &Target,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Request<Full<Bytes>>, HttpError> {
        let mut request = Request::new(Full::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = target.path.clone();
        let own = request.headers_mut();
        own.insert(HOST, target.host_header.clone());
        own.insert(USER_AGENT, HeaderValue::from_static(OUR_NAME));
        for (name, value) in &self.shared.options.headers {
            own.insert(name, value.clone());
        }
        for (name, value) in &headers {
            own.insert(name, value.clone());
        }
        Ok(request)
    }

    /// Sends on a pooled or new connection. Retries only if a pooled connection was closed before anything was written.
    async fn send(
        &self,
        target: &Target,
        mut request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<(Response<Incoming>, Sender), HttpError> {
        loop {
            let (mut sender, fresh) = match self.shared.take(&target.endpoint) {
                Some(sender) => (sender, None),
                None => {
                    let (sender, connection) = self.connect(target, deadline).await?;
                    (sender, Some(connection))
                }
            };
            let mut error = match timeout_at(deadline, sender.try_send_request(request)).await {
                Ok(Ok(response)) => return Ok((response, sender)),
                Ok(Err(error)) => error,
                Err(_) => return Err(late(target.endpoint.clone())),
            };
            request = match (error.take_message(), fresh) {
                (Some(request), None) => request,
                (Some(_), Some(connection)) => {
                    // The connection has already ended, and its task has the more specific error.
                    let ended = timeout_at(deadline, connection).await;
                    let error = match ended {
                        Ok(Ok(Err(cause))) => cause,
                        _ => error.into_error(),
                    };
                    return Err(not_sent(&target.endpoint, &error));
                }
                (None, _) => return Err(no_answer(&target.endpoint, &error.into_error())),
            };
        }
    }

    async fn connect(&self, target: &Target, deadline: Instant) -> Result<Opened, HttpError> {
        let Shared { options, tls, .. } = &*self.shared;
        let endpoint = || target.endpoint.clone();
        let refused = |error: io::Error| HttpError::Connect {
            endpoint: target.endpoint.clone(),
            reason: chain(&error),
        };
        let deadline = deadline.min(Instant::now() + options.connect_timeout);
        let stream = match self.shared.is_urgent {
            true => connect_at_once(&target.host, target.port, deadline).await,
            false => connect(&target.host, target.port, options.keep_alive, deadline).await,
        };
        let stream = stream.map_err(refused)?;
        if !target.tls {
            return open(TokioIo::new(stream)).await.map_err(refused);
        }
        let bad = |reason: String| HttpError::Tls {
            endpoint: endpoint(),
            reason,
        };
        let tls = match timeout_at(deadline, tls.get()).await {
            Ok(tls) => tls.map_err(|error| bad(error.to_string()))?,
            Err(_) => return Err(bad("reading the certificates took too long".into())),
        };
        match timeout_at(deadline, tls.connect(&target.host, stream)).await {
            Ok(Ok(stream)) => open(TokioIo::new(stream)).await.map_err(refused),
            Ok(Err(error)) => Err(bad(chain(&error))),
            // The kernel of a frozen host accepts connections.
            Err(_) => Err(HttpError::Connect {
                endpoint: endpoint(),
                reason: "the TLS handshake took too long".into(),
            }),
        }
    }
}

impl Shared {
    /// Takes a pooled connection that appears to be open.
    fn take(&self, endpoint: &str) -> Option<Sender> {
        let mut idle = self.idle.lock();
        let kept = idle.get_mut(endpoint)?;
        while let Some(Idle { sender, since }) = kept.pop() {
            if sender.is_ready() && since.elapsed() < IDLE_TIMEOUT {
                return Some(sender);
            }
        }
        None
    }

    fn keep(&self, endpoint: String, sender: Sender) {
        if sender.is_closed() {
            return;
        }
        let mut idle = self.idle.lock();
        let kept = idle.entry(endpoint).or_default();
        kept.retain(|idle| !idle.sender.is_closed() && idle.since.elapsed() < IDLE_TIMEOUT);
        if kept.len() < MAX_IDLE {
            kept.push(Idle {
                sender,
                since: Instant::now(),
            });
        }
    }
}

/// The connection lives in a task of its own, which ends when the sender and the last body are dropped.
async fn open<T>(io: T) -> io::Result<Opened>
where
    T: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (sender, connection) = http1::handshake(io).await.map_err(io::Error::other)?;
    Ok((sender, tokio::spawn(connection)))
}

/// A parsed request URL.
struct Target {
    tls: bool,
    host: String,
    port: u16,
    host_header: HeaderValue,
    path: Uri,
    endpoint: String,
}

impl Target {
    fn parse(url: &str) -> Result<Self, HttpError> {
        let bad = |reason: &str| HttpError::BadRequest {
            url: without_credentials(url),
            reason: reason.to_owned(),
        };
        let uri: Uri = url.parse().map_err(|_| bad("it is not a URL"))?;
        let tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(bad("it does not begin with http:// or https://")),
        };
        let bracketed = uri.host().filter(|host| !host.is_empty());
        let bracketed = bracketed.ok_or_else(|| bad("it has no host"))?;
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let port = match (uri.port_u16(), authority.ends_with(bracketed)) {
            (Some(port), _) => port,
            (None, true) if tls => 443,
            (None, true) => 80,
            (None, false) => return Err(bad("its port is not a number")),
        };
        let host_header = match uri.port_u16() {
            Some(port) => format!("{bracketed}:{port}"),
            None => bracketed.to_owned(),
        };
        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let scheme = if tls { "https" } else { "http" };
        Ok(Target {
            tls,
            host: bracketed
                .trim_start_matches('[')
                .trim_end_matches(']')
                .to_owned(),
            port,
            host_header: HeaderValue::try_from(host_header).map_err(|_| bad("bad host"))?,
            path: path.parse().map_err(|_| bad("bad path"))?,
            endpoint: format!("{scheme}://{bracketed}:{port}"),
        })
    }
}

fn without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().unwrap_or(authority);
    format!("{scheme}://{host}{path}")
}

fn late(endpoint: String) -> HttpError {
    HttpError::NoAnswer {
        endpoint,
        reason: "timed out".into(),
    }
}

fn not_sent(endpoint: &str, error: &hyper::Error) -> HttpError {
    let endpoint = endpoint.to_owned();
    match refused_by_peer(error) {
        Some(reason) => HttpError::Tls { endpoint, reason },
        None => HttpError::Connect {
            endpoint,
            reason: chain(error),
        },
    }
}

fn no_answer(endpoint: &str, error: &hyper::Error) -> HttpError {
    let endpoint = endpoint.to_owned();
    match refused_by_peer(error) {
        Some(reason) => HttpError::Tls { endpoint, reason },
        None => HttpError::NoAnswer {
            endpoint,
            reason: chain(error),
        },
    }
}

/// An error and its causes in one line.
fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    text
}

/// Why a request has no answer. `endpoint` is scheme, host and port: never a path, a query or credentials.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The request is invalid; nothing was sent.
    #[error("cannot ask {url:?}: {reason}")]
    BadRequest {
        /// The URL, without credentials.
        url: String,
        reason: String,
    },
    /// Connecting failed; nothing was sent.
    #[error("cannot connect to {endpoint}: {reason}")]
    Connect { endpoint: String, reason: String },
    /// TLS setup failed; the server has not acted on the request.
    #[error("no TLS connection to {endpoint}: {reason}")]
    Tls { endpoint: String, reason: String },
    /// The request may have been sent, and no complete response arrived. The outcome is unknown.
    #[error("no answer from {endpoint}: {reason}")]
    NoAnswer { endpoint: String, reason: String },
    /// The answer was longer than allowed. The server has acted on the request.
    #[error("the answer of {endpoint} is longer than {limit} bytes")]
    TooLong { endpoint: String, limit: usize },
}

impl HttpError {
    /// Whether the server may have acted on the request.
    pub fn was_sent(&self) -> bool {
        matches!(self, HttpError::NoAnswer { .. } | HttpError::TooLong { .. })
    }
}
