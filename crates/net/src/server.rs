//! Serving HTTP/1: the accept loop, its limits, and the drain at the end.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, DATE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use jiff::fmt::rfc2822::DateTimePrinter;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::body::{CollectError, collect};
use crate::connect::set_options;
use crate::{Certified, KeepAlive, Place, Places, TlsServer};

/// Maximum size of the request line and headers.
const MAX_HEAD_BYTES: usize = 64 * 1024;

/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Disconnects a client that does not read its response for 30 seconds.
const CLIENT_KEEP_ALIVE: KeepAlive = KeepAlive {
    idle: Duration::from_secs(30),
    interval: Duration::from_secs(10),
    probes: 3,
    user_timeout: Duration::from_secs(30),
};

tokio::task_local! {
    /// Set in the task of each connection.
    static SERVING: ();
}

/// Returns whether the current task serves a connection. A panic in such a task affects no other client.
pub fn is_serving_connection() -> bool {
    SERVING.try_with(|()| ()).is_ok()
}

/// Bounds that keep a server alive among slow and greedy clients.
#[derive(Clone, Copy, Debug)]
pub struct ServerLimits {
    /// Connections at the same time. Another one replaces the connection that has waited longest for its client, or waits for a place.
    pub connections: usize,
    /// Maximum time for the TLS handshake, and separately for each request's headers. The latter counts from the start of the connection or
    /// the end of the previous request, so it also disconnects idle clients.
    pub header_timeout: Duration,
    /// The longest body that a handler gets.
    pub body_limit: usize,
    /// Maximum time to read a request body.
    pub body_timeout: Duration,
    /// Maximum time for requests in progress to finish at shutdown.
    pub drain_timeout: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        ServerLimits {
            connections: 512,
            header_timeout: Duration::from_secs(10),
            body_limit: 1024 * 1024,
            body_timeout: Duration::from_secs(10),
            drain_timeout: Duration::from_secs(5),
        }
    }
}

/// The client of a request.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// Where the connection comes from.
    pub address: SocketAddr,
    /// The connection is encrypted.
    pub tls: bool,
    pub client_certificate: Certified,
}

/// The body of a request, not read yet.
pub struct RequestBody {
    body: Either<Incoming, Full<Bytes>>,
    limit: usize,
    timeout: Duration,
    place: Option<Arc<Place>>,
}

impl RequestBody {
    /// Replaces the server's limit for the size of the body.
    pub fn with_limit(self, limit: usize) -> Self {
        RequestBody { limit, ..self }
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// When it is longer than the server's limit, takes too long, or breaks off.
    pub async fn read(self) -> Result<Bytes, BodyError> {
        let RequestBody {
            body,
            limit,
            timeout,
            place,
        } = self;
        place.iter().for_each(|place| place.set_idle());
        let read = tokio::time::timeout(timeout, collect(body, limit)).await;
        place.iter().for_each(|place| place.set_busy());
        match read {
            Ok(Ok(body)) => Ok(body),
            Ok(Err(CollectError::TooLong)) => Err(BodyError::TooLong(limit)),
            Ok(Err(CollectError::Broken(_))) => Err(BodyError::Broken),
            Err(_) => Err(BodyError::TimedOut),
        }
    }
}

/// Wraps an in-memory body, to call a handler without a connection.
impl From<Bytes> for RequestBody {
    fn from(body: Bytes) -> Self {
        let ServerLimits {
            body_limit: limit,
            body_timeout: timeout,
            ..
        } = ServerLimits::default();
        RequestBody {
            body: Either::Right(Full::new(body)),
            limit,
            timeout,
            place: None,
        }
    }
}

/// A request's body cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// Answer 413.
    #[error("the request body is longer than {0} bytes")]
    TooLong(usize),
    /// Answer 408.
    #[error("the request body did not arrive in time")]
    TimedOut,
    /// Answer 400.
    #[error("the request body broke off")]
    Broken,
}

/// Answers requests: any `async fn(Request<RequestBody>, Peer) -> Response<Full<Bytes>>` that can be shared.
pub trait Handler: Clone + Send + Sync + 'static {
    /// Handles one request. The future is dropped if the client disconnects.
    fn handle(
        &self,
        request: Request<RequestBody>,
        peer: Peer,
    ) -> impl Future<Output = Response<Full<Bytes>>> + Send;
}

impl<F, R> Handler for F
where
    F: Fn(Request<RequestBody>, Peer) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Response<Full<Bytes>>> + Send,
{
    fn handle(
        &self,
        request: Request<RequestBody>,
        peer: Peer,
    ) -> impl Future<Output = Response<Full<Bytes>>> + Send {
        self(request, peer)
    }
}

/// Serves until `shutdown`, and then waits up to the drain timeout for requests in progress. Returns when all connections are closed.
/// HTTP/1.0 connections are closed after one response.
pub async fn serve<H: Handler>(
    listener: TcpListener,
    tls: Option<TlsServer>,
    limits: ServerLimits,
    handler: H,
    shutdown: CancellationToken,
) {
    let mut places = Places::new("the REST API", limits.connections);
    let connections = TaskTracker::new();
    loop {
        let accepted = async {
            let (stream, address) = listener.accept().await?;
            std::io::Result::Ok((stream, address, places.admit(address).await))
        };
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            accepted = accepted => accepted,
        };
        match accepted {
            Ok((stream, address, place)) => {
                let (tls, handler, shutdown) = (tls.clone(), handler.clone(), shutdown.clone());
                connections.spawn(SERVING.scope((), async move {
                    let served =
                        connection(stream, address, &place, tls, limits, handler, shutdown);
                    place.hold(served).await;
                }));
            }
            Err(error) => {
                // The client has disconnected, or file descriptors are exhausted. The latter takes time to clear.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}

/// Serves one client to the end.
async fn connection<H: Handler>(
    stream: TcpStream,
    address: SocketAddr,
    place: &Arc<Place>,
    tls: Option<TlsServer>,
    limits: ServerLimits,
    handler: H,
    shutdown: CancellationToken,
) {
    if let Err(error) = set_options(&stream, Some(CLIENT_KEEP_ALIVE)) {
        tracing::debug!(%address, %error, "the connection is gone before it began");
        return;
    }
    let Some(tls) = tls else {
        let peer = Peer {
            address,
            tls: false,
            client_certificate: Certified::No,
        };
        return requests(stream, peer, place, limits, handler, shutdown, || true).await;
    };
    let handshake = tokio::time::timeout(limits.header_timeout, tls.accept(stream));
    let handshake = tokio::select! {
        () = shutdown.cancelled() => return,
        handshake = handshake => handshake,
    };
    match handshake {
        Ok(Ok((stream, config))) => {
            let client_certificate = config.certified(&stream);
            let peer = Peer {
                address,
                tls: true,
                client_certificate,
            };
            // Force a new handshake after a reload, because the client's certificate may no longer be trusted.
            let is_current = || tls.is_current(&config);
            requests(stream, peer, place, limits, handler, shutdown, is_current).await;
        }
        Ok(Err(error)) => tracing::debug!(%address, %error, "no TLS connection"),
        Err(_) => tracing::debug!(%address, "the TLS handshake took too long"),
    }
}

/// A response extension that closes the connection without sending a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request is not answered")]
pub struct HangUp;

async fn requests<H: Handler>(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Peer,
    place: &Arc<Place>,
    limits: ServerLimits,
    handler: H,
    shutdown: CancellationToken,
    may_go_on: impl Fn() -> bool + Send + Sync,
) {
    let service = service_fn(|request: Request<Incoming>| {
        let handler = handler.clone();
        let old = request.version() < Version::HTTP_11;
        let last = old || !may_go_on();
        place.set_busy();
        async move {
            let request = request.map(|body| RequestBody {
                body: Either::Left(body),
                limit: limits.body_limit,
                timeout: limits.body_timeout,
                place: Some(Arc::clone(place)),
            });
            let mut response = handler.handle(request, peer).await;
            place.set_idle();
            if response.extensions().get::<HangUp>().is_some() {
                return Err(HangUp);
            }
            // hyper's cached date stands still after the clock was set back, and members compare their clocks by this header.
            let date = DateTimePrinter::new().timestamp_to_rfc9110_string(&jiff::Timestamp::now());
            if let Some(date) = date.ok().and_then(|it| HeaderValue::try_from(it).ok()) {
                response.headers_mut().entry(DATE).or_insert(date);
            }
            if old {
                // Otherwise a client that requested keep-alive gets `close, keep-alive`.
                *response.version_mut() = Version::HTTP_10;
            }
            if last {
                response
                    .headers_mut()
                    .insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.header_timeout)
        // Use title case like most servers, because scripts search curl's output for `Content-Type`.
        .title_case_headers(true)
        .max_buf_size(MAX_HEAD_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            match tokio::time::timeout(limits.drain_timeout, connection).await {
                Ok(ended) => ended,
                Err(_) => return tracing::debug!(address = %peer.address, "still answering at the end"),
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(address = %peer.address, %error, "a connection ended badly");
    }
}
