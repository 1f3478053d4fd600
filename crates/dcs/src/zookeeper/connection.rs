//! One connection to a server, and the session on it.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use primacy_config::Secret;
use primacy_config::local::ZookeeperSection;
use primacy_net::{Bytes, Duplex, TlsClient, TlsClientOptions, Verify};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, interval_at, timeout, timeout_at};
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use super::sasl;
use super::servers::Server;
use super::wire::{Decoder, Encoder, error, operation};

/// Reserved request numbers (xids).
const EVENT: i32 = -1;
const PING: i32 = -2;
const AUTHENTICATION: i32 = -4;

/// Maximum size of a response. ZooKeeper's own limit is 1 MiB for each node.
const MAX_RESPONSE: usize = 64 << 20;

/// Maximum time to send a request, which only fills a buffer, or to end a session that nothing depends on.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time between two pings. A server that has not responded to a ping when the next is due is abandoned.
const PING_INTERVAL: Duration = Duration::from_millis(3333);

type Stream = Framed<Box<dyn Duplex>, LengthDelimitedCodec>;

/// A session's id and password.
#[derive(Clone, Default)]
pub(super) struct SessionKey {
    pub(super) id: i64,
    password: Vec<u8>,
    /// A server that has not applied this transaction refuses to continue the session.
    pub(super) required_transaction: i64,
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Reads and writes. The session is kept alive, and ends with the connection.
    Requests,
    /// The session owns keys. It gets no pings, and outlives the connection.
    Lease,
}

/// How long an attempt may take.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    /// When to give up the attempt.
    pub(super) deadline: Instant,
    /// Maximum time to wait for each response. A server that takes longer is abandoned.
    pub(super) silence: Duration,
}

impl Limit {
    /// Returns when to give up a response that is requested now.
    pub(super) fn response(&self) -> Instant {
        self.deadline.min(Instant::now() + self.silence)
    }

    pub(super) fn is_over(&self) -> bool {
        self.deadline <= Instant::now()
    }
}

/// Why there is no connection.
#[derive(Debug)]
pub(super) enum OpenError {
    /// The server says that the session has ended.
    Expired,
    /// The credentials are wrong.
    Refused(String),
    Failed(String),
}

/// Requests without a response.
pub(super) struct Lost {
    pub(super) reason: String,
    pub(super) was_sent: bool,
}

pub(super) struct Response {
    /// The last transaction that the server had applied.
    pub(super) transaction: i64,
    /// 0 is success.
    pub(super) error: i32,
    pub(super) body: Bytes,
}

struct Request {
    operation: i32,
    body: Vec<u8>,
    response: oneshot::Sender<Response>,
}

pub(super) struct Connection {
    pub(super) address: Server,
    /// The chroot path, or empty.
    pub(super) root: String,
    pub(super) session: SessionKey,
    /// The time to live that the server grants.
    pub(super) timeout: Duration,
    /// The first transaction id of the server's leader, once a commit has shown it. A server that loses its leader closes its connections.
    pub(super) epoch_start: OnceLock<i64>,
    requests: mpsc::UnboundedSender<Request>,
}

/// How to connect and log in.
pub(super) struct Connector {
    tls: Option<TlsClientOptions>,
    /// The chroot path, or empty.
    root: String,
    /// Scheme and credential.
    auth: Vec<(String, Secret)>,
}

impl Connector {
    pub(super) fn new(section: &ZookeeperSection) -> Self {
        // Like Patroni, skip the host name check: many ZooKeeper certificates have no matching name.
        let verify = match section.verify {
            true => Verify::Chain,
            false => Verify::None,
        };
        let ZookeeperSection {
            cacert, cert, key, ..
        } = section.clone();
        let tls = TlsClientOptions::of_files(cacert, cert, key, verify)
            .with_passphrase(section.key_password.as_ref().map(Secret::expose));
        Connector {
            tls: section.tls.then_some(tls),
            root: section.root.clone(),
            auth: section.auth.clone(),
        }
    }

    /// Connects, and begins a session or continues one. `events` gets a message whenever a watch is triggered.
    pub(super) async fn open(
        &self,
        address: &Server,
        session: Option<&SessionKey>,
        ttl: Duration,
        purpose: Purpose,
        events: Option<mpsc::UnboundedSender<()>>,
        limit: Limit,
    ) -> Result<Connection, OpenError> {
        let late = |_| OpenError::Failed(format!("{address} does not respond"));
        let connected = timeout_at(limit.response(), self.connect(address)).await;
        let mut stream = connected
            .map_err(late)?
            .map_err(|error| match error.kind() {
                ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof => {
                    closed(address)
                }
                _ => OpenError::Failed(format!("cannot connect to {address}: {error}")),
            })?;
        let greeting = greet(&mut stream, address, session, ttl);
        let greeted = timeout_at(limit.response(), greeting).await;
        let (session, timeout) = greeted.map_err(late)??;
        for (scheme, credential) in &self.auth {
            let login = async {
                match scheme.as_str() {
                    "sasl" => log_in_by_sasl(&mut stream, address, credential.expose()).await,
                    _ => log_in(&mut stream, address, scheme, credential.expose()).await,
                }
            };
            timeout_at(limit.response(), login).await.map_err(late)??;
        }
        let (requests, receiver) = mpsc::unbounded_channel();
        tokio::spawn(serve(stream, receiver, events, purpose, timeout));
        Ok(Connection {
            address: address.clone(),
            root: self.root.clone(),
            session,
            timeout,
            epoch_start: OnceLock::new(),
            requests,
        })
    }

    pub(super) async fn dial(&self, server: &Server) -> io::Result<Box<dyn Duplex>> {
        let stream = TcpStream::connect(server.address).await?;
        stream.set_nodelay(true)?;
        let Some(options) = self.tls.clone() else {
            return Ok(Box::new(stream));
        };
        // The files may have changed since the last connection.
        let tls = tokio::task::spawn_blocking(move || TlsClient::new(&options));
        let tls = tls.await.map_err(io::Error::other)?;
        let tls = tls.map_err(io::Error::other)?;
        tls.upgrade(&server.name.host, stream).await
    }

    async fn connect(&self, address: &Server) -> io::Result<Stream> {
        let stream = self.dial(address).await?;
        let codec = LengthDelimitedCodec::builder()
            .max_frame_length(MAX_RESPONSE)
            .new_codec();
        Ok(Framed::new(stream, codec))
    }
}

fn closed(address: &Server) -> OpenError {
    OpenError::Failed(format!(
        "{address} closes the connection: it has no quorum, this host has reached maxClientCnxns, or use_ssl is wrong"
    ))
}

async fn greet(
    stream: &mut Stream,
    address: &Server,
    session: Option<&SessionKey>,
    ttl: Duration,
) -> Result<(SessionKey, Duration), OpenError> {
    let new = SessionKey::default();
    let key = session.unwrap_or(&new);
    let greeting = Encoder::default()
        .int(0)
        .long(key.required_transaction)
        .int(i32::try_from(ttl.as_millis()).unwrap_or(i32::MAX))
        .long(key.id)
        .bytes(&key.password)
        .bool(false);
    let answer = exchange(stream, greeting).await;
    let answer = answer.ok_or_else(|| closed(address))?;
    let mut decoder = Decoder(&answer);
    let mut read = || {
        decoder.int()?;
        let timeout = Duration::from_millis(u64::try_from(decoder.int()?).ok()?);
        let id = decoder.long()?;
        let password = decoder.bytes()?.to_vec();
        // A lagging server is acceptable, because reads wait for it to catch up.
        let required_transaction = 0;
        Some((
            SessionKey {
                id,
                password,
                required_transaction,
            },
            timeout,
        ))
    };
    match read() {
        Some((_, Duration::ZERO)) if session.is_some() => Err(OpenError::Expired),
        Some((session, timeout)) if !timeout.is_zero() => Ok((session, timeout)),
        _ => Err(OpenError::Failed(format!(
            "{address} does not answer like ZooKeeper"
        ))),
    }
}

async fn log_in(
    stream: &mut Stream,
    address: &Server,
    scheme: &str,
    credential: &str,
) -> Result<(), OpenError> {
    let request = Encoder::default()
        .int(AUTHENTICATION)
        .int(operation::AUTHENTICATE)
        .int(0)
        .text(scheme)
        .text(credential);
    login_step(stream, address, scheme, request).await.map(drop)
}

async fn log_in_by_sasl(
    stream: &mut Stream,
    address: &Server,
    credential: &str,
) -> Result<(), OpenError> {
    let Some((user, password)) = credential.split_once(':') else {
        let reason = "auth_data.sasl must have the form USER:PASSWORD";
        return Err(OpenError::Refused(reason.into()));
    };
    let request = |token: &str| Encoder::default().int(0).int(operation::SASL).text(token);
    let challenge = login_step(stream, address, "sasl", request("")).await?;
    let (response, acceptance) = sasl::respond(&challenge, user, password).ok_or_else(|| {
        OpenError::Refused(format!(
            "{address} offers no SASL login with DIGEST-MD5: configure it on the server, or remove sasl from auth_data"
        ))
    })?;
    // A server with `allowSaslFailedClients` reports no error for a wrong password.
    match login_step(stream, address, "sasl", request(&response)).await? == acceptance {
        true => Ok(()),
        false => Err(wrong_credential(address, "sasl")),
    }
}

/// Sends one request of a login, and returns the token in the response, if it has one.
async fn login_step(
    stream: &mut Stream,
    address: &Server,
    scheme: &str,
    request: Encoder,
) -> Result<String, OpenError> {
    let answer = exchange(stream, request).await.unwrap_or_default();
    let mut decoder = Decoder(&answer);
    let (_number, _transaction) = (decoder.int(), decoder.long());
    match decoder.int() {
        Some(0) => Ok(decoder.text().unwrap_or_default()),
        Some(_) => Err(wrong_credential(address, scheme)),
        None => Err(OpenError::Failed(format!(
            "{address} closes the connection during the login"
        ))),
    }
}

fn wrong_credential(address: &Server, scheme: &str) -> OpenError {
    OpenError::Refused(format!(
        "{address} does not accept the credential for the scheme {scheme}: check auth_data"
    ))
}

async fn exchange(stream: &mut Stream, request: Encoder) -> Option<Bytes> {
    stream.send(Bytes::from(request.0)).await.ok()?;
    Some(stream.next().await?.ok()?.freeze())
}

/// Sends requests and pings, and distributes the responses, until the connection breaks or is no longer needed.
async fn serve(
    mut stream: Stream,
    mut requests: mpsc::UnboundedReceiver<Request>,
    events: Option<mpsc::UnboundedSender<()>>,
    purpose: Purpose,
    session_timeout: Duration,
) {
    let mut pending: VecDeque<(i32, oneshot::Sender<Response>)> = VecDeque::new();
    let mut last_number = 0;
    let interval = PING_INTERVAL.min(session_timeout / 3);
    let mut ping = interval_at(Instant::now() + interval, interval);
    let mut is_answered = true;
    loop {
        let message = tokio::select! {
            message = stream.next() => {
                let Some(Ok(message)) = message else { return };
                is_answered = true;
                let mut decoder = Decoder(&message);
                let mut header = || Some((decoder.int()?, decoder.long()?, decoder.int()?));
                let Some((number, transaction, error)) = header() else { return };
                let body = message.len() - decoder.0.len();
                match number {
                    PING => {}
                    // An error means that the watch has ended, and the connection with it.
                    EVENT => drop(events.as_ref().map(|events| events.send(()))),
                    _ => {
                        let Some((_, response)) = pending.pop_front().filter(|(expected, _)| *expected == number) else {
                            return;
                        };
                        let body = message.freeze().slice(body..);
                        // The request may have been given up.
                        let _ = response.send(Response { transaction, error, body });
                    }
                }
                continue;
            }
            request = requests.recv() => match request {
                None if purpose == Purpose::Lease => return,
                None => {
                    let farewell = Encoder::default().int(i32::MAX).int(operation::CLOSE_SESSION);
                    let _ = timeout(SEND_TIMEOUT, exchange(&mut stream, farewell)).await;
                    return;
                }
                Some(request) => {
                    last_number = (last_number + 1) % i32::MAX;
                    pending.push_back((last_number, request.response));
                    let mut message = Encoder::default().int(last_number).int(request.operation);
                    message.0.extend(request.body);
                    message
                }
            },
            _ = ping.tick(), if purpose == Purpose::Requests => {
                if !std::mem::take(&mut is_answered) {
                    return;
                }
                Encoder::default().int(PING).int(operation::PING)
            }
        };
        let sent = timeout(SEND_TIMEOUT, stream.send(Bytes::from(message.0))).await;
        if !matches!(sent, Ok(Ok(()))) {
            return;
        }
    }
}

impl Connection {
    pub(super) fn is_open(&self) -> bool {
        !self.requests.is_closed()
    }

    /// Sends requests together, and returns their responses.
    pub(super) async fn call_all(
        &self,
        requests: Vec<(i32, Vec<u8>)>,
        limit: Limit,
    ) -> Result<Vec<Response>, Lost> {
        let mut pending = Vec::with_capacity(requests.len());
        for (operation, body) in requests {
            let (response, receiver) = oneshot::channel();
            let request = Request {
                operation,
                body,
                response,
            };
            self.requests.send(request).map_err(|_| Lost {
                reason: format!("the connection to {} is lost", self.address),
                was_sent: !pending.is_empty(),
            })?;
            pending.push(receiver);
        }
        let mut responses = Vec::with_capacity(pending.len());
        for receiver in pending {
            let reason = match timeout_at(limit.response(), receiver).await {
                // The server closes the connection after this error, and ignores the other requests.
                Ok(Ok(response)) if response.error == error::SASL_REQUIRED => {
                    return Ok(vec![response]);
                }
                Ok(Ok(response)) => {
                    responses.push(response);
                    continue;
                }
                Ok(Err(_)) => format!("the connection to {} is lost", self.address),
                Err(_) => format!("{} does not respond", self.address),
            };
            return Err(Lost {
                reason,
                was_sent: true,
            });
        }
        Ok(responses)
    }

    pub(super) async fn call(
        &self,
        operation: i32,
        body: Vec<u8>,
        limit: Limit,
    ) -> Result<Response, Lost> {
        let mut responses = self.call_all(vec![(operation, body)], limit).await?;
        responses.pop().ok_or_else(|| Lost {
            reason: "no response".into(),
            was_sent: true,
        })
    }
}
