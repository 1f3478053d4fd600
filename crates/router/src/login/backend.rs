//! Logs in on a server with a client's secret.
//!
//! The router always requests protocol 3.0, which every server supports. Version 3.2 differs only in the length of the cancel key, and
//! clients never see the server's key.

use std::io;
use std::time::Duration;

use subtle::ConstantTimeEq;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use zeroize::Zeroizing;

use super::refusal::Refusal;
use super::scram::{self, ClientExchange};
use super::secret::Secret;
use super::startup::{self, Replication};
use super::{Backend, Failure, Identity, Logins, request, set_options};
use crate::routes::{Port, Server, Target};
use crate::socket::Socket;
use crate::wire;

/// Maximum time to open a TCP connection. It allows for two lost packets; then the login begins again.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a server's message during a login. Only a notice from a login trigger could come near it.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

pub(super) enum Outcome {
    Ready(Backend),
    /// The server asked for a password, and the router has none.
    NeedsPassword {
        is_cleartext: bool,
    },
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::Unsupported | io::ErrorKind::InvalidData => Refusal::unsupported(
                format!("the router cannot use TLS with the server: {error}"),
            )
            .into(),
            _ => Failure::Retry(format!("the connection to the server failed: {error}")),
        }
    }
}

pub(super) async fn connect(server: &Server) -> io::Result<TcpStream> {
    let address = format!("{}:{}", server.host, server.port);
    let stream = primacy_net::connect_to(&address, CONNECT_TIMEOUT).await?;
    set_options(&stream)?;
    Ok(stream)
}

/// Returns a connection, and its data for channel binding.
async fn open(
    logins: &Logins,
    identity: &Identity,
    target: &Target,
) -> io::Result<(Socket, Option<Vec<u8>>)> {
    let stream = connect(&target.server).await?;
    // Dropping a writer's socket resets it, so that nothing in its queue reaches a deposed primary later. A reader leaves its server during
    // an interruption of the network, and the kernel repeats only an orderly close. Without that, the backend would stay for hours.
    if identity.port == Port::Primary {
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    }
    Ok(if logins.encrypts(identity) {
        let tls = logins.tls.read().servers.clone();
        let encrypted = tls.request_tls(&target.server.host, stream).await?;
        (Socket::Tls(encrypted.stream), encrypted.binding)
    } else {
        (Socket::Plain(stream), None)
    })
}

/// Logs in. With `is_delegated`, nobody has checked the password yet, so the server must ask for it as LDAP and PAM do.
pub(super) async fn log_in(
    logins: &Logins,
    identity: &Identity,
    target: &Target,
    is_delegated: bool,
    options: &[u8],
) -> Result<Outcome, Failure> {
    let (mut socket, binding) = match open(logins, identity, target).await {
        // The router's own login reads `sslrootcert` each time. So it may have accepted a new authority before the reload.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            logins.renew_authorities().await;
            open(logins, identity, target).await?
        }
        opened => opened?,
    };
    socket
        .write_all(&startup_packet(identity, target.read_only, options))
        .await?;
    socket.flush().await?;

    let (code, data) = read_request(&mut socket).await?;
    let lacks_secret = || {
        let message = "the server demands an authentication method from the router that the client's login cannot satisfy. \
            In pg_hba.conf, give the router's address the method of its clients";
        Failure::Refused(Refusal::unsupported(message))
    };
    match (code, &identity.secret) {
        (request::CLEARTEXT, Secret::Password(password)) => {
            send(&mut socket, &[password, b"\0"]).await?
        }
        _ if is_delegated => return Err(lacks_secret()),
        (request::OK, _) => return read_greeting(socket).await.map(Outcome::Ready),
        (request::CLEARTEXT | request::MD5 | request::SASL, Secret::None) => {
            // The server would log a reset.
            socket.shutdown().await?;
            return Ok(Outcome::NeedsPassword {
                is_cleartext: code == request::CLEARTEXT,
            });
        }
        (request::MD5, secret) => {
            let hash = secret.md5(&identity.user).ok_or_else(lacks_secret)?;
            send(&mut socket, &[&hash.response(&data)]).await?;
        }
        (request::SASL, secret) => {
            let exchange = ClientExchange::new(&data, binding.as_deref(), &scram::nonce())
                .ok_or_else(lacks_secret)?;
            let first = exchange.first();
            let length = (first.len() as u32).to_be_bytes();
            send(
                &mut socket,
                &[
                    exchange.mechanism.as_bytes(),
                    b"\0",
                    &length,
                    first.as_bytes(),
                ],
            )
            .await?;
            let server_first = expect(&mut socket, request::SASL_CONTINUE).await?;
            let (nonce, salt) = exchange.read(&server_first).ok_or_else(unexpected)?;
            let keys = secret.keys(&salt).await.ok_or_else(lacks_secret)?;
            let (last, signature) = exchange.finish(&keys, nonce, &server_first);
            send(&mut socket, &[last.as_bytes()]).await?;
            let server_last = expect(&mut socket, request::SASL_FINAL).await?;
            if !bool::from(server_last.ct_eq(signature.as_bytes())) {
                return Err(Refusal::unsupported(
                    "the server sent the router an incorrect SCRAM signature",
                )
                .into());
            }
        }
        _ => return Err(lacks_secret()),
    }
    expect(&mut socket, request::OK).await?;
    read_greeting(socket).await.map(Outcome::Ready)
}

fn startup_packet(identity: &Identity, read_only: bool, options: &[u8]) -> Vec<u8> {
    // The server reads only the last `options`, in which the client's own must come last.
    let texts: Vec<_> = identity.parameters.split(|byte| *byte == 0).collect();
    let (pairs, _) = texts.as_chunks();
    let own = pairs
        .iter()
        .rfind(|[name, _]| *name == b"options")
        .map_or(&b""[..], |[_, value]| value);
    let options = if options.is_empty() {
        Vec::new()
    } else {
        [b"options\0", options, own, b"\0"].concat()
    };
    let replication: &[u8] = match identity.replication {
        Replication::None => b"",
        Replication::Logical => b"replication\0database\0",
        Replication::Physical => b"replication\0true\0",
    };
    // The last value of a setting applies.
    let read_only: &[u8] = if read_only {
        b"default_transaction_read_only\0on\0"
    } else {
        b""
    };
    let (user, database) = (&identity.user[..], &identity.database[..]);
    let body = [
        b"user\0",
        user,
        b"\0database\0",
        database,
        b"\0",
        replication,
        &identity.parameters,
        &options,
        read_only,
        b"\0",
    ];
    startup::packet(startup::PROTOCOL_3, &body.concat())
}

async fn send(socket: &mut Socket, parts: &[&[u8]]) -> io::Result<()> {
    // A buffer that grows would leave copies of the password behind.
    let length = 5 + parts.iter().map(|part| part.len()).sum::<usize>();
    let mut message = Zeroizing::new(Vec::with_capacity(length));
    wire::put(&mut message, b'p', parts);
    socket.write_all(&message).await?;
    socket.flush().await
}

fn unexpected() -> Failure {
    Refusal::unsupported("the server sent the router an unexpected message during the login").into()
}

/// Reads exactly one message, with its header. An `ErrorResponse` is a failure.
async fn read(socket: &mut Socket) -> Result<Vec<u8>, Failure> {
    let mut header = [0; 5];
    socket.read_exact(&mut header).await?;
    let [tag, length @ ..] = header;
    let length = u32::from_be_bytes(length) as usize;
    if !(4..=MAX_MESSAGE_BYTES).contains(&length) {
        // A postmaster that cannot fork sends an error in the format of protocol 2, which has no length.
        return Err(if tag == b'E' {
            Failure::Retry("the server could not start a process".into())
        } else {
            unexpected()
        });
    }
    let mut message = header.to_vec();
    message.resize(1 + length, 0);
    socket.read_exact(&mut message[5..]).await?;
    if tag != b'E' {
        return Ok(message);
    }
    let refusal = Refusal::of_server(&message[5..]);
    Err(match wire::field(&message[5..], b'C') {
        // The server is starting, stopping, or has crashed.
        b"57P01" | b"57P02" | b"57P03" => Failure::Retry(refusal.message),
        b"53300" => Failure::Full(refusal),
        _ => Failure::Refused(refusal),
    })
}

/// Reads an authentication request, and returns its code and data.
async fn read_request(socket: &mut Socket) -> Result<(u32, Vec<u8>), Failure> {
    loop {
        let message = read(socket).await?;
        match (message[0], message[5..].split_first_chunk()) {
            (b'R', Some((code, data))) => return Ok((u32::from_be_bytes(*code), data.to_vec())),
            (b'N', _) => {}
            _ => return Err(unexpected()),
        }
    }
}

async fn expect(socket: &mut Socket, expected: u32) -> Result<Vec<u8>, Failure> {
    let (code, data) = read_request(socket).await?;
    (code == expected).then_some(data).ok_or_else(unexpected)
}

async fn read_greeting(mut socket: Socket) -> Result<Backend, Failure> {
    let (mut greeting, mut key) = (Vec::new(), Vec::new());
    loop {
        let message = read(&mut socket).await?;
        match message[0] {
            b'S' | b'N' => greeting.push(message.into()),
            b'K' => key = message[5..].to_vec(),
            b'Z' if key.len() >= 8 => {
                return Ok(Backend {
                    socket,
                    greeting,
                    key,
                    has_login_trigger: false,
                    _place: None,
                });
            }
            _ => return Err(unexpected()),
        }
    }
}
