//! Talks to a client that is not authenticated yet, within limits of size and time.
//!
//! Nothing is read ahead, so no unencrypted byte can pass as encrypted, and the session gets the first byte after the login.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::FutureExt;
use subtle::ConstantTimeEq;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use zeroize::Zeroizing;

use super::refusal::{Reason, Refusal};
use super::scram::{self, Invalid, ServerExchange};
use super::secret::{Secret, Verifier};
use super::startup::{self, Packet};
use super::{Challenge, Logins, request};
use crate::socket::Socket;
use crate::wire;

/// Maximum time that a client may take for its part of a login. It is PostgreSQL's default `authentication_timeout`.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to deliver a refusal, and to wait for the client to close. A client that reads needs one round trip.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of a message before authentication. It is PostgreSQL's limit for a startup packet.
const MAX_MESSAGE_BYTES: usize = 10_000;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// The end of a login without a session.
pub(super) enum Ended {
    /// The client has closed the connection. Health checks do so, and `psql` before it prompts for a password.
    Left,
    Refused(Refusal),
}

impl From<Refusal> for Ended {
    fn from(refusal: Refusal) -> Self {
        Ended::Refused(refusal)
    }
}

impl From<io::Error> for Ended {
    fn from(_: io::Error) -> Self {
        Ended::Left
    }
}

impl From<Invalid> for Ended {
    fn from(Invalid(why): Invalid) -> Self {
        Refusal::protocol(why).into()
    }
}

pub(super) struct Client {
    /// `None` during the TLS handshake, and after it has failed.
    socket: Option<Socket>,
    pub(super) address: SocketAddr,
    binding: Option<Vec<u8>>,
    pub(super) has_old_tls: bool,
    pub(super) is_local: bool,
    /// The caller adds the time for which the client waits for the router.
    pub(super) deadline: Instant,
}

async fn within<T>(
    deadline: Instant,
    work: impl Future<Output = io::Result<T>>,
) -> Result<T, Ended> {
    let late = |_| {
        let message = format!("the login took more than {} s", LOGIN_TIMEOUT.as_secs());
        Refusal::new(Reason::Timeout, "08P01", message)
    };
    Ok(timeout_at(deadline, work).await.map_err(late)??)
}

impl Client {
    pub(super) fn new(stream: TcpStream, peer: SocketAddr) -> Self {
        Client {
            socket: Some(Socket::Plain(stream)),
            // A listener for both families shows IPv4 clients as IPv6 addresses. PostgreSQL's listeners never do.
            address: (peer.ip().to_canonical(), peer.port()).into(),
            binding: None,
            has_old_tls: false,
            is_local: [
                IpAddr::from(Ipv4Addr::LOCALHOST),
                Ipv6Addr::LOCALHOST.into(),
            ]
            .contains(&peer.ip().to_canonical()),
            deadline: Instant::now() + LOGIN_TIMEOUT,
        }
    }

    pub(super) fn take_socket(&mut self) -> Result<Socket, Ended> {
        self.socket.take().ok_or(Ended::Left)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self.socket, Some(Socket::Tls(_)))
    }

    async fn fill(&mut self, buffer: &mut [u8]) -> Result<(), Ended> {
        let socket = self.socket.as_mut().ok_or(Ended::Left)?;
        within(self.deadline, socket.read_exact(buffer))
            .await
            .map(drop)
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> Result<(), Ended> {
        let socket = self.socket.as_mut().ok_or(Ended::Left)?;
        within(self.deadline, socket.write_all(bytes)).await?;
        within(self.deadline, socket.flush()).await
    }

    /// Waits for the next byte of an unencrypted connection, and leaves it unread.
    async fn peek(&mut self) -> Result<u8, Ended> {
        let Some(Socket::Plain(stream)) = &self.socket else {
            return Err(Ended::Left);
        };
        let mut byte = [0];
        match within(self.deadline, stream.peek(&mut byte)).await? {
            0 => Err(Ended::Left),
            _ => Ok(byte[0]),
        }
    }

    /// Waits until a client that should wait for the router closes the connection, or sends something.
    pub(super) async fn interruption(&mut self) -> Ended {
        let Some(socket) = &mut self.socket else {
            return Ended::Left;
        };
        match socket.read_u8().await {
            Ok(b'X') | Err(_) => Ended::Left,
            Ok(_) => {
                Refusal::protocol("the client sent data while its login waited for a server").into()
            }
        }
    }

    /// Reads a PROXY header if one comes, and returns whether it did.
    pub(super) async fn read_proxy_header(&mut self) -> Result<bool, Ended> {
        if self.peek().await? != ppp::v2::PROTOCOL_PREFIX[0] {
            return Ok(false);
        }
        let mut header = vec![0; 16];
        self.fill(&mut header).await?;
        let length = usize::from(u16::from_be_bytes([header[14], header[15]]));
        if length > MAX_MESSAGE_BYTES || !header.starts_with(ppp::v2::PROTOCOL_PREFIX) {
            return Err(startup::missing_proxy_header().into());
        }
        header.resize(16 + length, 0);
        self.fill(&mut header[16..]).await?;
        self.is_local = false;
        self.address = startup::proxied_address(&header, self.address)?;
        Ok(true)
    }

    pub(super) async fn begins_with_tls(&mut self) -> Result<bool, Ended> {
        Ok(self.peek().await? == TLS_HANDSHAKE)
    }

    /// Performs the TLS handshake. Unless `is_direct`, it first answers `SSLRequest`.
    pub(super) async fn encrypt(&mut self, logins: &Logins, is_direct: bool) -> Result<(), Ended> {
        if !is_direct {
            if let Some(Ok(_)) = self.peek().now_or_never() {
                return Err(
                    Refusal::protocol("received unencrypted data after SSL request").into(),
                );
            }
            self.send(b"S").await?;
        }
        let Socket::Plain(stream) = self.take_socket()? else {
            return Err(Ended::Left);
        };
        let acceptor = logins.tls.read().clients.clone();
        let handshake = within(self.deadline, acceptor.accept(stream, is_direct).map(Ok)).await?;
        let encrypted = handshake
            .map_err(|error| Refusal::protocol(format!("the TLS handshake failed: {error}")))?;
        self.socket = Some(Socket::Tls(encrypted.stream));
        self.binding = encrypted.binding;
        self.has_old_tls = !encrypted.is_tls13;
        Ok(())
    }

    /// Reads a length, and the bytes that it announces.
    async fn read_sized(&mut self, what: &str) -> Result<Zeroizing<Vec<u8>>, Ended> {
        let mut length = [0; 4];
        self.fill(&mut length).await?;
        let length = (u32::from_be_bytes(length) as usize).checked_sub(4);
        let Some(length @ ..=MAX_MESSAGE_BYTES) = length else {
            return Err(Refusal::protocol(format!(
                "invalid length of {what}: the limit is {MAX_MESSAGE_BYTES} bytes"
            ))
            .into());
        };
        let mut body = Zeroizing::new(vec![0; length]);
        self.fill(&mut body).await?;
        Ok(body)
    }

    pub(super) async fn read_packet(&mut self) -> Result<Packet, Ended> {
        Ok(startup::parse(&self.read_sized("startup packet").await?)?)
    }

    /// Sends an authentication request that needs no response.
    pub(super) async fn announce(&mut self, code: u32, data: &[u8]) -> Result<(), Ended> {
        let mut message = Vec::new();
        wire::put(&mut message, b'R', &[&code.to_be_bytes(), data]);
        self.send(&message).await
    }

    /// Sends an authentication request, and returns the body of the response.
    async fn ask(&mut self, code: u32, data: &[u8]) -> Result<Zeroizing<Vec<u8>>, Ended> {
        self.announce(code, data).await?;
        let mut tag = [0];
        self.fill(&mut tag).await?;
        match tag {
            [b'p'] => self.read_sized("password message").await,
            [b'X'] => Err(Ended::Left),
            [tag] => Err(Refusal::protocol(format!(
                "expected password response, got message type {tag}"
            ))
            .into()),
        }
    }

    /// Obtains the client's secret. Returns `None` if the client's response is wrong. A cleartext password is not checked here.
    pub(super) async fn authenticate(
        &mut self,
        challenge: &Challenge,
    ) -> Result<Option<Secret>, Ended> {
        match challenge {
            Challenge::Cleartext => match wire::string(&self.ask(request::CLEARTEXT, b"").await?) {
                // LDAP servers take an empty password as an anonymous login.
                Some((b"", b"")) => Ok(None),
                Some((password, b"")) => Ok(Some(Secret::Password(password.to_vec().into()))),
                _ => Err(Refusal::protocol("invalid password packet size").into()),
            },
            Challenge::Hashed(Verifier::Md5(hash)) => {
                let salt: [u8; 4] = rand::random();
                let response = self.ask(request::MD5, &salt).await?;
                Ok(bool::from(response.ct_eq(&hash.response(&salt)))
                    .then(|| Secret::Md5(hash.clone())))
            }
            Challenge::Hashed(Verifier::Scram(verifier)) => self.exchange_scram(verifier).await,
        }
    }

    async fn exchange_scram(
        &mut self,
        verifier: &scram::Verifier,
    ) -> Result<Option<Secret>, Ended> {
        let offer = match self.binding {
            Some(_) => format!("{}\0{}\0\0", scram::PLUS, scram::PLAIN),
            None => format!("{}\0\0", scram::PLAIN),
        };
        let response = self.ask(request::SASL, offer.as_bytes()).await?;
        let malformed = || Invalid("malformed SASL response");
        let (mechanism, rest) = wire::string(&response).ok_or_else(malformed)?;
        let (length, first) = rest.split_first_chunk().ok_or_else(malformed)?;
        let first = match i32::from_be_bytes(*length) {
            // The client may leave its first message for a second round.
            -1 if first.is_empty() => self.ask(request::SASL_CONTINUE, b"").await?.to_vec(),
            length if usize::try_from(length) == Ok(first.len()) => first.to_vec(),
            _ => return Err(malformed().into()),
        };
        let exchange = ServerExchange::new(
            verifier,
            self.binding.as_deref(),
            mechanism,
            &first,
            &scram::nonce(),
        )?;
        let last = self
            .ask(request::SASL_CONTINUE, exchange.server_first.as_bytes())
            .await?;
        let Some((keys, signature)) = exchange.finish(&last)? else {
            return Ok(None);
        };
        self.announce(request::SASL_FINAL, signature.as_bytes())
            .await?;
        Ok(Some(Secret::Scram(keys)))
    }

    /// Sends the error, and closes the connection.
    pub(super) async fn refuse(self, refusal: &Refusal) {
        let Some(mut socket) = self.socket else {
            return;
        };
        let deliver = async {
            socket.write_all(&refusal.response).await?;
            socket.shutdown().await?;
            // Closing with unread data resets the connection, and the client could lose the error.
            tokio::io::copy(&mut socket.take(1 << 20), &mut tokio::io::sink()).await
        };
        let _ = timeout(REFUSAL_TIMEOUT, deliver).await;
    }
}
