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
mod origin;
mod passage;
mod places;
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

pub(crate) use self::admission::Admission;
use self::admission::Role;
use self::backend::Outcome;
use self::hba::{Applicant, Rule, Selection};
pub(crate) use self::opening::accept;
use self::origin::Origin;
use self::places::Places;
use self::refusal::{Reason, Refusal, shown};
use self::secret::{Secret, Verifier};
use self::startup::Replication;
use crate::Router;
use crate::lineage::Durability;
use crate::routes::{Order, Port, Server, Target};
use crate::session::Ticket;
use crate::socket::Socket;

/// The request code of a cancel request that one router passes to another. It is never passed on again.
pub(crate) const PASSED_CANCEL_CODE: u32 = (1234 << 16) | 5900;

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
    fn read_certificates(&self) -> Result<Tls, TlsError> {
        let files = self
            .certfile
            .as_deref()
            .map(|cert| (cert, self.keyfile.as_deref().unwrap_or(cert)));
        Ok(Tls {
            clients: RelayAcceptor::new(files)?,
            servers: self.server_tls.anonymous_client()?,
            settings: Arc::new(self.server_tls.clone()),
        })
    }
}

struct Tls {
    clients: RelayAcceptor,
    servers: TlsClient,
    /// If these require TLS, connections to servers are encrypted even if the client's is not.
    settings: Arc<SessionTls>,
}

/// The certificates, limits, and counters of logins.
pub(crate) struct Logins {
    options: LoginOptions,
    tls: RwLock<Tls>,
    /// The last answer to a request for TLS.
    has_tls: Mutex<Option<bool>>,
    places: Places,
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
            places: Places::new(),
            decoy_seed: rand::random(),
            refused: Default::default(),
        })
    }

    /// Reads the certificates again, for new connections. After an error, the previous ones remain. Blocks.
    pub(crate) fn reload(&self, options: &LoginOptions) -> Result<(), TlsError> {
        let tls = options.read_certificates()?;
        *self.tls.write() = tls;
        Ok(())
    }

    /// Reads the authorities of the servers again. After an error, the previous ones remain.
    async fn renew_authorities(&self) {
        let settings = self.tls.read().settings.clone();
        let used = settings.clone();
        if let Ok(Ok(servers)) = tokio::task::spawn_blocking(move || used.anonymous_client()).await
        {
            let mut tls = self.tls.write();
            // A reload may have named other files meanwhile.
            if Arc::ptr_eq(&tls.settings, &settings) {
                tls.servers = servers;
            }
        }
    }

    fn encrypts(&self, identity: &Identity) -> bool {
        identity.is_encrypted || self.tls.read().settings.is_required()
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
    has_old_tls: bool,
    /// The client has connected to `localhost` on the router's host.
    is_local: bool,
    /// It is absent until the first login has succeeded.
    origin: Option<Arc<Origin>>,
    pub(crate) port: Port,
    secret: Secret,
}

/// A session on a server, read exactly up to the end of its first `ReadyForQuery`.
pub(crate) struct Backend {
    pub(crate) socket: Socket,
    /// The complete `ParameterStatus` and `NoticeResponse` messages after `AuthenticationOk`, in order.
    pub(crate) greeting: Vec<Bytes>,
    /// The body of `BackendKeyData`: the process id followed by the secret.
    pub(crate) key: Vec<u8>,
    /// A trigger may have changed settings during the login.
    pub(crate) has_login_trigger: bool,
    /// Counts a new client until it has a session.
    _place: Option<Ticket>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    /// A network error, 57P03, 53300, or a control connection that is not ready.
    #[error("{0}")]
    Retry(String),
    #[error("{0}")]
    Refused(String),
    /// The session cannot have the role, database, or defaults of its first login.
    #[error("{0}")]
    Changed(String),
}

/// Why one attempt to log in has failed.
enum Failure {
    Retry(String),
    /// The server, the role, or the database has no free connection.
    Full(Refusal),
    Refused(Refusal),
    Changed(String),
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
            Self::Retry(why) | Self::Changed(why) => why,
            Self::Full(refusal) | Self::Refused(refusal) => &refusal.message,
            Self::NeedsSecret(_) => {
                "pg_hba.conf requires a password, and the client logged in without one"
            }
        })
    }
}

impl Identity {
    /// Returns the `synchronous_commit` of the client, its role, or its database, if one of them overrides the server's.
    pub(crate) fn durability(&self) -> Option<Durability> {
        Durability::in_parameters(&self.parameters).or_else(|| self.origin.as_ref()?.durability())
    }

    /// Logs in again, if the target's `pg_hba.conf` admits the client with the kept secret. The caller limits the wait.
    pub(crate) async fn log_in(
        &self,
        router: &Router,
        target: &Target,
    ) -> Result<Backend, LoginError> {
        self.attempt(router, target)
            .await
            .map(|(backend, _)| backend)
            .map_err(|failure| match failure {
                // A released session must not end because of a server that it would have left anyway.
                _ if target.server.drain().is_some() => LoginError::Retry(failure.to_string()),
                Failure::Changed(why) => LoginError::Changed(why),
                Failure::Retry(_) | Failure::Full(_) => LoginError::Retry(failure.to_string()),
                Failure::Refused(_) | Failure::NeedsSecret(_) => {
                    LoginError::Refused(failure.to_string())
                }
            })
    }

    /// Returns whether the session's present server would authenticate it again, with the same defaults, as far as that shows without a login.
    pub(crate) async fn can_return(&self, router: &Router, server: &Server) -> bool {
        let lookup = server.admission.look_up(server, &self.user, &self.database);
        let Ok((role, versions)) = lookup.await else {
            return false;
        };
        for rules in &versions {
            // Only a login shows whether LDAP or PAM still accepts the password.
            if !matches!(
                self.check(&router.logins, server, &role, rules).await,
                Ok((false, _))
            ) {
                return false;
            }
        }
        // A login trigger may refuse the login, or record it.
        !role.has_login_trigger
            && self.origin.as_ref() == Some(&role.origin)
            && server.trials.fault().is_none()
    }

    /// Checks the client and logs in, unless the server is lost first.
    async fn attempt(
        &self,
        router: &Router,
        target: &Target,
    ) -> Result<(Backend, Arc<Origin>), Failure> {
        target.server.trials.note_attempt(self.port);
        let mut orders = target.server.orders(self.port);
        let lost = async {
            let _ = orders.wait_for(|order| order.is_unresponsive()).await;
        };
        tokio::select! {
            biased;
            () = lost => Err(Failure::Retry("the server has stopped, is unresponsive, or is no longer the primary".into())),
            result = self.connect_when_promoted(router, target) => result,
        }
    }

    /// A moving session logs in during the promotion, which shortens its pause. That login counts only if the promoted server would have
    /// given the same. A new client waits, because it reads from its greeting whether the server is a standby.
    async fn connect_when_promoted(
        &self,
        router: &Router,
        target: &Target,
    ) -> Result<(Backend, Arc<Origin>), Failure> {
        let server = &*target.server;
        let look_up = || server.admission.look_up(server, &self.user, &self.database);
        let mut early = None;
        if self.origin.is_some()
            && server.order(self.port) == Order::Hold
            && let Ok((role, rules)) = look_up().await
            && !role.has_login_trigger
        {
            early = self
                .connect(router, target, &role, &rules)
                .await
                .ok()
                .zip(Some(role));
        }
        let order = server
            .orders(self.port)
            .wait_for(|order| *order != Order::Hold)
            .await
            .map(|order| *order);
        let may_pass = self.origin.is_some() && server.lets_requests_pass();
        if !matches!(order, Ok(Order::Relay)) && !may_pass {
            return Err(Failure::Retry("the server takes no new sessions".into()));
        }
        let (role, rules) = look_up().await?;
        if let Some((backend, earlier)) = early
            && earlier.origin == role.origin
            && !role.has_login_trigger
        {
            return Ok((backend, role.origin.clone()));
        }
        let backend = self.connect(router, target, &role, &rules).await?;
        if look_up().await?.0.origin != role.origin {
            return Err(Failure::Retry(
                "the defaults of the role have changed during the login".into(),
            ));
        }
        Ok((backend, role.origin.clone()))
    }

    async fn connect(
        &self,
        router: &Router,
        target: &Target,
        role: &Role,
        versions: &[Arc<[Rule]>],
    ) -> Result<Backend, Failure> {
        let (logins, server) = (&router.logins, &*target.server);
        if self.has_old_tls && server.admission.needs_tls13() {
            return Err(Refusal::unsupported(
                "PostgreSQL requires TLS 1.3 (ssl_min_protocol_version), and the client uses 1.2",
            )
            .into());
        }
        let (mut is_delegated, mut challenge) = (false, Challenge::Cleartext);
        for rules in versions {
            let (delegates, verifier) = self.check(logins, server, role, rules).await?;
            (is_delegated, challenge) = (is_delegated || delegates, Challenge::Hashed(verifier));
        }
        let mut reader_turn = None;
        if self.port == Port::Read && router.routes.is_primary(server) {
            let control = admission::control(server)?;
            let turn = router.sessions.reader_turn(server, &control, self);
            reader_turn = Some(turn.await?.map_err(|limit| {
                let message = format!(
                    "each replica is unavailable or lags by more than router.max_lag, and the remaining connections of {limit} on the primary {} are reserved for writers",
                    server.name
                );
                Failure::Full(Refusal::new(Reason::Overload, "53300", message))
            })?);
        }
        let mut place = None;
        let options = match &self.origin {
            Some(origin) => {
                origin
                    .options(&role.origin, &*admission::control(server)?)
                    .await?
            }
            // Idle readers keep no place on the primary.
            None if reader_turn.is_some() => Vec::new(),
            None => {
                place = Some(router.sessions.take_place(self, server, role.limits).await);
                Vec::new()
            }
        };
        let outcome = backend::log_in(logins, self, target, is_delegated, &options).await;
        if let (Port::Primary, Ok(Outcome::Ready(_)) | Err(Failure::Full(_))) =
            (self.port, &outcome)
        {
            router.sessions.note_writer(self, outcome.is_err());
        }
        if let Err(Failure::Refused(refusal)) = &outcome {
            server
                .admission
                .note_refusal(server, &self.applicant(role), refusal);
        }
        match outcome {
            Ok(Outcome::Ready(mut backend)) => {
                backend._place = place;
                backend.has_login_trigger = role.has_login_trigger;
                server.trials.note_login();
                server.admission.note_login(&self.applicant(role));
                Ok(backend)
            }
            Ok(Outcome::NeedsPassword { is_cleartext: true }) => {
                Err(Failure::NeedsSecret(Challenge::Cleartext))
            }
            Ok(Outcome::NeedsPassword { .. }) => Err(Failure::NeedsSecret(challenge)),
            Err(Failure::Refused(refusal)) if !options.is_empty() => {
                Err(Failure::Changed(format!(
                    "it cannot log in with the former defaults of its role and database: {}",
                    refusal.message
                )))
            }
            Err(failure) => Err(failure),
        }
    }

    fn applicant<'a>(&'a self, role: &'a Role) -> Applicant<'a> {
        Applicant {
            address: self.address.ip(),
            is_encrypted: self.is_encrypted,
            user: &self.user,
            database: (self.replication != Replication::Physical).then_some(&self.database),
            roles: &role.roles,
        }
    }

    /// Applies `pg_hba.conf`. Returns whether the server must still check the password, and the role's verifier.
    async fn check(
        &self,
        logins: &Logins,
        server: &Server,
        role: &Role,
        rules: &[Rule],
    ) -> Result<(bool, Verifier), Failure> {
        let mut applicant = self.applicant(role);
        // A direct connection from the router's host would have the router's address. A usable line for the loopback still comes first,
        // because a local proxy may forward other hosts.
        if self.is_local && hba::ignores(rules, &applicant) {
            applicant.address = server.local_address().unwrap_or(applicant.address);
        }
        let (index, rule) = self.select(rules, &applicant)?;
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
                rules,
                &Applicant {
                    address,
                    is_encrypted: logins.encrypts(self),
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
        Ok((is_delegated, verifier))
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
pub(crate) async fn cancel(server: &Server, key: &[u8]) -> io::Result<()> {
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
