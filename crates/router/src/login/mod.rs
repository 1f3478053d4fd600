//! Authenticates clients, and logs in on servers for them.
//!
//! A server sees only the router's address, so the router itself applies `pg_hba.conf` to the client's. It refuses what it cannot evaluate.
//! The first login and each move pass through the same check, [`Identity::attempt`].

mod admission;
mod backend;
mod client;
#[cfg(test)]
mod fuzz;
mod hba;
mod opening;
mod refusal;
mod scram;
mod secret;
mod startup;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use primacy_net::{RelayAcceptor, SessionTls, TlsClient, TlsError};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

pub(crate) use self::admission::Admission;
use self::backend::Outcome;
use self::hba::{Applicant, Rule, Selection};
pub(crate) use self::opening::accept;
use self::refusal::{Reason, Refusal, shown};
use self::secret::{Secret, Verifier};
use self::startup::Replication;
use crate::Router;
use crate::routes::{Order, Port, Server, Target};
use crate::socket::Socket;

/// The request code of a cancel request that one router passes to another. It is never passed on again.
pub(crate) const PASSED_CANCEL_CODE: u32 = (1234 << 16) | 5900;

/// Maximum number of unauthenticated clients for whose messages the router waits. It bounds the memory that they can occupy.
const MAX_OPEN_LOGINS: usize = 1024;

/// The codes of the authentication requests.
mod request {
    pub(super) const OK: u32 = 0;
    pub(super) const CLEARTEXT: u32 = 3;
    pub(super) const MD5: u32 = 5;
    pub(super) const SASL: u32 = 10;
    pub(super) const SASL_CONTINUE: u32 = 11;
    pub(super) const SASL_FINAL: u32 = 12;
}

pub(crate) struct LoginOptions {
    /// The certificate for clients. `None` creates a self-signed one.
    pub(crate) certfile: Option<PathBuf>,
    /// `None` if the key is in `certfile`.
    pub(crate) keyfile: Option<PathBuf>,
    /// The networks that must send the PROXY protocol.
    pub(crate) proxy_from: Vec<ipnet::IpNet>,
    /// The settings of the router's role, which say how servers are verified.
    pub(crate) server_tls: SessionTls,
}

impl LoginOptions {
    fn read_certificates(&self) -> Result<(RelayAcceptor, TlsClient), TlsError> {
        let files = self
            .certfile
            .as_deref()
            .map(|cert| (cert, self.keyfile.as_deref().unwrap_or(cert)));
        Ok((
            RelayAcceptor::new(files)?,
            self.server_tls.anonymous_client()?,
        ))
    }
}

/// The certificates, limits, and counters of logins.
pub(crate) struct Logins {
    options: LoginOptions,
    /// TLS with clients, and with servers.
    tls: RwLock<(RelayAcceptor, TlsClient)>,
    /// The last answer to a request for TLS.
    has_tls: Mutex<Option<bool>>,
    places: Semaphore,
    /// The source of the salts of unknown roles.
    decoy_seed: [u8; 32],
    refused: [AtomicU64; Reason::LABELS.len()],
}

impl Logins {
    /// Reads the certificates. Blocks.
    pub(crate) fn new(options: LoginOptions) -> Result<Self, TlsError> {
        Ok(Logins {
            tls: RwLock::new(options.read_certificates()?),
            options,
            has_tls: Mutex::default(),
            places: Semaphore::new(MAX_OPEN_LOGINS),
            decoy_seed: rand::random(),
            refused: Default::default(),
        })
    }

    /// Reads the certificates again, for new connections. After an error, the previous ones remain. Blocks.
    pub(crate) fn reload(&self) -> Result<(), TlsError> {
        let tls = self.options.read_certificates()?;
        *self.tls.write() = tls;
        Ok(())
    }

    /// Returns the number of refused logins for each reason.
    pub(crate) fn refused(&self) -> Vec<(&'static str, u64)> {
        let counts = self
            .refused
            .iter()
            .map(|count| count.load(Ordering::Relaxed));
        Reason::LABELS.into_iter().zip(counts).collect()
    }
}

/// What a new connection turned out to be.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
pub(crate) enum Opening {
    /// The client is authenticated, and has received `AuthenticationOk` but nothing after it. The server's order was `Relay`.
    Session {
        client: Socket,
        identity: Identity,
        server: Arc<Server>,
        backend: Backend,
    },
    /// `key` is the process id followed by the secret. The caller closes `client` when the request is done.
    Cancel {
        client: Socket,
        key: Vec<u8>,
        is_passed: bool,
    },
    /// The client was refused and knows why, or has left.
    Closed,
}

/// The startup packet and the secret of an authenticated client.
pub(crate) struct Identity {
    pub(crate) user: Vec<u8>,
    pub(crate) database: Vec<u8>,
    pub(crate) address: std::net::SocketAddr,
    /// The minor version of the protocol that the client uses: 0 or 2.
    pub(crate) minor_version: u16,
    pub(crate) is_replication: bool,
    replication: Replication,
    /// The other names and values of the startup packet.
    parameters: Box<[u8]>,
    is_encrypted: bool,
    port: Port,
    secret: Secret,
}

/// A session on a server, read exactly up to the end of its first `ReadyForQuery`.
pub(crate) struct Backend {
    pub(crate) socket: Socket,
    /// The complete `ParameterStatus` and `NoticeResponse` messages after `AuthenticationOk`, in order.
    pub(crate) greeting: Vec<Bytes>,
    /// The body of `BackendKeyData`: the process id followed by the secret.
    pub(crate) key: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    /// A network error, 57P03, 53300, or a control connection that is not ready.
    #[error("{0}")]
    Retry(String),
    #[error("{0}")]
    Refused(String),
}

/// Why one attempt to log in has failed.
enum Failure {
    Retry(String),
    /// The server, the role, or the database has no free connection.
    Full(Refusal),
    Refused(Refusal),
    /// The client has not been asked for its password yet.
    NeedsSecret(Challenge),
}

/// How to ask a client for its password.
enum Challenge {
    Cleartext,
    Hashed(Verifier),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Failure::Refused(refusal)
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Retry(why) => why,
            Self::Full(refusal) | Self::Refused(refusal) => &refusal.message,
            Self::NeedsSecret(_) => {
                "pg_hba.conf requires a password, and the client logged in without one"
            }
        })
    }
}

impl Identity {
    /// Logs in again, if the target's `pg_hba.conf` admits the client with the kept secret. The caller limits the wait.
    pub(crate) async fn log_in(
        &self,
        router: &Router,
        target: &Target,
    ) -> Result<Backend, LoginError> {
        self.attempt(&router.logins, target)
            .await
            .map_err(|failure| match failure {
                Failure::Retry(_) | Failure::Full(_) => LoginError::Retry(failure.to_string()),
                Failure::Refused(_) | Failure::NeedsSecret(_) => {
                    LoginError::Refused(failure.to_string())
                }
            })
    }

    /// Checks the client and logs in, unless the server is lost first.
    async fn attempt(&self, logins: &Logins, target: &Target) -> Result<Backend, Failure> {
        let mut orders = target.server.orders(self.port);
        let lost = async {
            let _ = orders.wait_for(|order| *order == Order::Gone).await;
        };
        tokio::select! {
            biased;
            () = lost => Err(Failure::Retry("the server has stopped, or is no longer the primary".into())),
            result = self.check_and_connect(logins, target) => result,
        }
    }

    async fn check_and_connect(
        &self,
        logins: &Logins,
        target: &Target,
    ) -> Result<Backend, Failure> {
        let server = &*target.server;
        let (role, rules) = server.admission.look_up(server, &self.user).await?;
        let applicant = Applicant {
            address: self.address.ip(),
            is_encrypted: self.is_encrypted,
            user: &self.user,
            database: (self.replication != Replication::Physical).then_some(&self.database),
            roles: &role.roles,
        };
        let (index, rule) = self.select(&rules, &applicant)?;
        let method = rule.method.as_str();
        // An MD5 hash does not satisfy a line that requires SCRAM.
        let verifier = role
            .verifier
            .clone()
            .filter(|verifier| method != "scram-sha-256" || matches!(verifier, Verifier::Scram(_)));
        let verifier = verifier.unwrap_or_else(|| {
            Verifier::Scram(scram::Verifier::decoy(&logins.decoy_seed, &self.user))
        });
        let is_delegated = matches!(method, "ldap" | "pam");
        if is_delegated {
            let address = server
                .local_address()
                .ok_or_else(|| Failure::Retry("the control connection is not open".into()))?;
            if hba::select(
                &rules,
                &Applicant {
                    address,
                    ..applicant
                },
            ) != Selection::Line(index)
            {
                let message = format!(
                    "the router supports {method} only if its own address selects the same line of pg_hba.conf as the client's"
                );
                return Err(Refusal::unsupported(message).noting(&rule.place).into());
            }
        }
        match (method, &self.secret) {
            ("trust", _) | ("ldap" | "pam", Secret::Password(_)) => {}
            ("password" | "ldap" | "pam", Secret::None) => {
                return Err(Failure::NeedsSecret(Challenge::Cleartext));
            }
            ("md5" | "scram-sha-256", Secret::None) => {
                return Err(Failure::NeedsSecret(Challenge::Hashed(verifier)));
            }
            ("password" | "md5" | "scram-sha-256", secret) => {
                if !verifier.accepts(&self.user, secret).await {
                    return Err(Refusal::password(&self.user).noting(&rule.place).into());
                }
            }
            _ => {
                let message = format!(
                    "the router cannot authenticate this client with the method {method} of pg_hba.conf. Connect directly"
                );
                return Err(Refusal::unsupported(message).noting(&rule.place).into());
            }
        }
        match backend::log_in(logins, self, target, is_delegated).await? {
            Outcome::Ready(backend) => Ok(backend),
            Outcome::NeedsPassword { is_cleartext: true } => {
                Err(Failure::NeedsSecret(Challenge::Cleartext))
            }
            Outcome::NeedsPassword { .. } => Err(Failure::NeedsSecret(Challenge::Hashed(verifier))),
        }
    }

    /// Returns the client's line and its index, unless that line refuses the client. The messages are PostgreSQL's where it has one.
    fn select<'a>(
        &self,
        rules: &'a [Rule],
        applicant: &Applicant<'_>,
    ) -> Result<(usize, &'a Rule), Refusal> {
        let client = || {
            let database = applicant
                .database
                .map(|name| format!(", database \"{}\"", shown(name)));
            let encryption = if self.is_encrypted {
                "SSL encryption"
            } else {
                "no encryption"
            };
            let (address, user) = (applicant.address, shown(&self.user));
            format!(
                "host \"{address}\", user \"{user}\"{}, {encryption}",
                database.unwrap_or_default()
            )
        };
        let (connection, from) = match applicant.database {
            Some(_) => ("connection", ""),
            None => ("replication connection", "replication connection from "),
        };
        let refuse = |message: String| Refusal::new(Reason::Hba, "28000", message);
        let (index, refusal) = match hba::select(rules, applicant) {
            Selection::None => {
                return Err(refuse(format!(
                    "no pg_hba.conf entry for {from}{}",
                    client()
                )));
            }
            Selection::Undecidable(index) => {
                let why = "a line has a host name, samehost, samenet, or a regular expression. Put a line with an address range before it";
                (
                    index,
                    Refusal::unsupported(format!(
                        "the router cannot evaluate pg_hba.conf for {}: {why}",
                        client()
                    )),
                )
            }
            Selection::Line(index) if rules[index].method == "reject" => (
                index,
                refuse(format!("pg_hba.conf rejects {connection} for {}", client())),
            ),
            Selection::Line(index) if rules[index].needs_certificate => {
                let message = "pg_hba.conf requires a client certificate, which the router cannot pass on. Connect directly";
                (index, Refusal::unsupported(message))
            }
            Selection::Line(index) => return Ok((index, &rules[index])),
        };
        Err(refusal.noting(&rules[index].place))
    }
}

/// Sends a cancel request with `key` to a server, and waits until the server has closed the connection.
pub(crate) async fn cancel(_router: &Router, server: &Server, key: &[u8]) -> io::Result<()> {
    let mut stream = backend::connect(server).await?;
    stream
        .write_all(&startup::packet(startup::CANCEL_CODE, key))
        .await?;
    stream.read(&mut [0]).await.map(drop)
}

/// Sets `TCP_NODELAY`, and keepalives that end a connection to a lost host after two minutes. There is no limit on unacknowledged data,
/// because a client may stop reading for as long as it likes.
fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let probes = TcpKeepalive::new()
        .with_time(Duration::from_secs(60))
        .with_interval(Duration::from_secs(10))
        .with_retries(6);
    SockRef::from(stream).set_tcp_keepalive(&probes)
}
