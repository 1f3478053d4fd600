//! Mutual authentication of a connection.
//!
//! ```text
//! client                                    server
//! Hello { nonce, sender, recipient, … }  ->
//!                                      <-   Challenge { nonce }
//! Proof { client's MAC }               ->   verifies the MAC
//! verifies the MAC                     <-   Welcome { server's MAC } | Refused
//! ```
//!
//! Both MACs cover `Hello` and `Challenge`, with a key derived from the password. The password is never sent. The client connects only to
//! known addresses and authenticates first, so a port scanner gets no material for guessing the password. The nonces yield one key per
//! direction, which authenticates every later frame. Frames are encrypted if [`crate::tls`] is configured.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use primacy_net::Duplex;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::RaftConfig;
use crate::command::Blob;
use crate::config::canonical;
use crate::frame::{FrameError, Key, Receiver, Sender};
#[cfg(not(test))]
use crate::level::LEVEL;
use crate::tls::{self, Tls};

/// Slows down guessing the password from a recorded handshake.
const KEY_ROUNDS: u32 = 4096;

/// The local end's identity and credentials.
pub(crate) struct Identity {
    /// The member's address; `None` for a client.
    pub(crate) addr: Option<String>,
    /// The configured members. All initial members of a group must have the same list.
    configured: Vec<String>,
    /// The members of the group, once it is established.
    group: Mutex<Option<Vec<String>>>,
    /// The origin of the store that this end's requests are meant for; see [`crate::lineage`].
    origin: Mutex<Option<String>>,
    key: Key,
    has_password: bool,
    timeout: Duration,
    /// This end's feature level; see [`crate::level`].
    pub(crate) level: u32,
    tls: Option<Arc<Tls>>,
}

/// An authenticated connection.
pub(crate) struct Link {
    pub(crate) receiver: Receiver,
    pub(crate) sender: Sender,
    /// The other end, if it is a member.
    pub(crate) member: Option<String>,
    /// The peer's feature level; see [`crate::level`].
    pub(crate) level: u32,
}

/// Why there is no connection.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The peer is unreachable or closed the connection.
    #[error("{0}")]
    Lost(String),
    /// One end rejected the other. A retry succeeds only after the configuration is corrected.
    #[error("{0}")]
    Refused(String),
}

#[derive(Serialize, Deserialize)]
struct Hello {
    nonce: String,
    #[serde(rename = "who")]
    sender: Option<String>,
    #[serde(rename = "whom")]
    recipient: String,
    members: Vec<String>,
    has_password: bool,
    #[serde(default)]
    level: u32,
    /// Whether `members` comes from an established group rather than from the configuration.
    #[serde(default)]
    is_at_work: bool,
}

#[derive(Serialize, Deserialize)]
struct Challenge {
    nonce: String,
    #[serde(default)]
    level: u32,
}

#[derive(Serialize, Deserialize)]
struct Proof {
    code: Blob,
}

#[derive(Serialize, Deserialize)]
enum Verdict {
    Welcome { code: Blob },
    Refused { reason: String },
}

impl Identity {
    pub(crate) fn new(config: &RaftConfig, addr: Option<&str>) -> Identity {
        let password = config.password();
        Identity {
            addr: addr.map(canonical),
            configured: config.members(),
            // Hosts that never create a group need not have the same partners.
            group: Mutex::new((!config.create).then(|| config.members())),
            origin: Mutex::default(),
            key: stretch(password),
            has_password: !password.is_empty(),
            timeout: config.timings.connection_timeout,
            #[cfg(test)]
            level: config.level,
            #[cfg(not(test))]
            level: LEVEL,
            tls: None,
        }
    }

    pub(crate) fn with_tls(self, tls: Option<Arc<Tls>>) -> Identity {
        Identity { tls, ..self }
    }

    /// Records the members of the established group.
    pub(crate) fn set_group(&self, members: Vec<String>) {
        *self.group.lock() = Some(members);
    }

    pub(crate) fn set_origin(&self, group: Option<&str>) {
        *self.origin.lock() = group.map(|it| crate::lineage::origin(it).to_owned());
    }

    pub(crate) fn origin(&self) -> Option<String> {
        self.origin.lock().clone()
    }

    /// Returns the members, and whether they come from an established group.
    fn members(&self) -> (Vec<String>, bool) {
        let group = self.group.lock();
        match &*group {
            Some(members) => (members.clone(), true),
            None => (self.configured.clone(), false),
        }
    }

    /// Connects to a member.
    pub(crate) async fn dial(&self, addr: &str) -> Result<Link, HandshakeError> {
        timeout(self.timeout, self.client_handshake(addr))
            .await
            .unwrap_or_else(|_| {
                Err(HandshakeError::Lost(format!(
                    "no answer within {:?}",
                    self.timeout
                )))
            })
    }

    /// Opens a connection, without the handshake.
    async fn open(&self, addr: &str) -> Result<(Receiver, Sender), HandshakeError> {
        let connect = async |addr: &str| {
            let connected = primacy_net::connect_to(addr, self.timeout).await;
            connected.map_err(|error| HandshakeError::Lost(error.to_string()))
        };
        let stream = connect(addr).await?;
        let Some(tls) = &self.tls else {
            return Ok(halves(stream));
        };
        match tls.connect(addr, stream).await {
            Ok(stream) => Ok(secure_halves(stream)),
            Err(_) if tls.allows_unencrypted() => Ok(halves(connect(addr).await?)),
            Err(error) => Err(tls_error(&error)),
        }
    }

    /// Starts TLS on an accepted connection if the peer requests it. Also returns whether TLS is in use.
    async fn secure(
        &self,
        stream: TcpStream,
    ) -> Result<((Receiver, Sender), bool), HandshakeError> {
        let lost = |error: std::io::Error| HandshakeError::Lost(error.to_string());
        stream.set_nodelay(true).map_err(lost)?;
        if !tls::is_requested(&stream).await.map_err(lost)? {
            return Ok((halves(stream), false));
        }
        let Some(tls) = &self.tls else {
            return Err(HandshakeError::Refused(
                "it uses TLS, and this member does not: set raft.cacert, raft.cert, and raft.key"
                    .into(),
            ));
        };
        let stream = tls.accept(stream).await;
        let stream = stream.map_err(|error| tls_error(&error))?;
        Ok((secure_halves(stream), true))
    }

    async fn client_handshake(&self, addr: &str) -> Result<Link, HandshakeError> {
        let (mut receiver, mut sender) = self.open(addr).await?;
        let (members, is_at_work) = self.members();
        let hello = serde_json::to_vec(&Hello {
            nonce: nonce(),
            sender: self.addr.clone(),
            recipient: canonical(addr),
            members,
            is_at_work,
            has_password: self.has_password,
            level: self.level,
        })
        .map_err(FrameError::from)?;
        sender.send_bytes(&hello).await?;
        let challenge = receiver.receive_bytes().await?;
        let Challenge { level, .. } =
            serde_json::from_slice(&challenge).map_err(FrameError::from)?;
        let code = Blob(self.key.sign(&[b"asker", &hello, &challenge]).to_vec());
        sender.send(&Proof { code }).await?;
        match receiver.receive().await? {
            Verdict::Refused { reason } => return Err(HandshakeError::Refused(reason)),
            Verdict::Welcome { code } => {
                if !self.key.verify(&[b"answerer", &hello, &challenge], &code.0) {
                    return Err(HandshakeError::Refused(
                        "it has another password than we have".into(),
                    ));
                }
            }
        }
        let [asks, answers] = self.session_keys(&hello, &challenge);
        sender.prove(asks);
        receiver.demand(answers);
        Ok(Link {
            receiver,
            sender,
            member: Some(canonical(addr)),
            level,
        })
    }

    /// Performs the server side of the handshake.
    pub(crate) async fn welcome(&self, stream: TcpStream) -> Result<Link, HandshakeError> {
        timeout(self.timeout, self.server_handshake(stream))
            .await
            .unwrap_or_else(|_| {
                Err(HandshakeError::Lost(format!(
                    "it did not introduce itself within {:?}",
                    self.timeout
                )))
            })
    }

    async fn server_handshake(&self, stream: TcpStream) -> Result<Link, HandshakeError> {
        let ((mut receiver, mut sender), is_secure) = self.secure(stream).await?;
        let greeting = receiver.receive_bytes().await?;
        let hello: Hello = serde_json::from_slice(&greeting).map_err(FrameError::from)?;
        let challenge = Challenge {
            nonce: nonce(),
            level: self.level,
        };
        let challenge = serde_json::to_vec(&challenge).map_err(FrameError::from)?;
        sender.send_bytes(&challenge).await?;
        let proof: Proof = receiver.receive().await?;
        let proved = self
            .key
            .verify(&[b"asker", &greeting, &challenge], &proof.code.0);
        let is_too_open = !is_secure
            && self
                .tls
                .as_ref()
                .is_some_and(|tls| !tls.allows_unencrypted());
        let objection = match is_too_open {
            true => Some((
                "it does not use TLS, which this member requires".to_owned(),
                "the member requires TLS: set raft.cacert, raft.cert, and raft.key".to_owned(),
            )),
            false => self.objection(&hello, proved),
        };
        if let Some((here, there)) = objection {
            sender.send(&Verdict::Refused { reason: there }).await?;
            return Err(HandshakeError::Refused(here));
        }
        let code = Blob(
            self.key
                .sign(&[b"answerer", &greeting, &challenge])
                .to_vec(),
        );
        sender.send(&Verdict::Welcome { code }).await?;
        let [asks, answers] = self.session_keys(&greeting, &challenge);
        sender.prove(answers);
        receiver.demand(asks);
        Ok(Link {
            receiver,
            sender,
            level: hello.level,
            member: hello.sender,
        })
    }

    /// Returns why the peer is rejected: one message for the local log, and one for the peer.
    fn objection(&self, hello: &Hello, proved: bool) -> Option<(String, String)> {
        let same = |reason: String| Some((reason.clone(), reason));
        if !proved {
            let (here, there) = match (self.has_password, hello.has_password) {
                (true, false) => (
                    "it has no raft password, this member has one",
                    "a raft password is required",
                ),
                (false, true) => (
                    "it has a raft password, this member has none",
                    "the member has no raft password",
                ),
                _ => (
                    "it has another raft password than this member",
                    "wrong raft password",
                ),
            };
            return Some((here.to_owned(), there.to_owned()));
        }
        let sender = hello.sender.as_ref()?;
        let (own_members, is_at_work) = self.members();
        let members = own_members.join(", ");
        // The membership of an established group may change and differ from the configuration. Release 0.1.0 does not support that.
        if hello.level > 0 && (is_at_work || hello.is_at_work) {
            return self.wrong_address(sender, hello);
        }
        if hello.members != own_members {
            let theirs = hello.members.join(", ");
            return same(format!(
                "the members must be configured alike: {sender} has {theirs}; {} has {members}",
                self.addr.as_deref().unwrap_or_default()
            ));
        }
        if !own_members.contains(sender) {
            return same(format!("{sender} is not one of the members {members}"));
        }
        self.wrong_address(sender, hello)
    }

    fn wrong_address(&self, sender: &str, hello: &Hello) -> Option<(String, String)> {
        let addr = self.addr.as_deref().unwrap_or_default();
        let reason = format!("{sender} wants {}, but this is {addr}", hello.recipient);
        (addr != hello.recipient).then(|| (reason.clone(), reason))
    }

    fn session_keys(&self, hello: &[u8], challenge: &[u8]) -> [Key; 2] {
        [b"frames of the asker".as_slice(), b"frames of the answerer"]
            .map(|label| Key::new(&self.key.sign(&[label, hello, challenge])))
    }
}

impl From<FrameError> for HandshakeError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Io(error) => HandshakeError::Lost(tls::explain(&error)),
            error => HandshakeError::Refused(error.to_string()),
        }
    }
}

/// Distinguishes a TLS rejection from a broken connection, which says nothing about the certificates.
fn tls_error(error: &std::io::Error) -> HandshakeError {
    match error.kind() {
        ErrorKind::InvalidData | ErrorKind::InvalidInput | ErrorKind::Other => {
            HandshakeError::Refused(format!("TLS: {}", tls::explain(error)))
        }
        _ => HandshakeError::Lost(format!("TLS: {error}; does the other end use it?")),
    }
}

fn halves(stream: TcpStream) -> (Receiver, Sender) {
    let (read, write) = stream.into_split();
    (Receiver::new(read), Sender::new(write))
}

fn secure_halves(stream: Box<dyn Duplex>) -> (Receiver, Sender) {
    let (read, write) = tokio::io::split(stream);
    (Receiver::new(read), Sender::new(write))
}

fn nonce() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Derives a key from the password, in the manner of PBKDF2.
fn stretch(password: &str) -> Key {
    let key = Key::new(password.as_bytes());
    let mut round = key.sign(&[b"primacy-raft"]);
    let mut mixed = round;
    for _ in 1..KEY_ROUNDS {
        round = key.sign(&[&round]);
        mixed
            .iter_mut()
            .zip(round)
            .for_each(|(mixed, byte)| *mixed ^= byte);
    }
    Key::new(&mixed)
}
