//! Authenticates clients, and logs in on servers for them.

use std::sync::Arc;

use bytes::Bytes;
use tokio::net::TcpStream;

use crate::Router;
use crate::routes::{Port, Server, Target};
use crate::socket::Socket;

/// The request code of a cancel request that one router passes to another. It is never passed on again.
pub(crate) const PASSED_CANCEL_CODE: u32 = (1234 << 16) | 5900;

/// The certificates, limits, and counters of logins.
pub(crate) struct Logins {}

/// What logins know about one server.
#[derive(Default)]
pub(crate) struct Admission {}

/// What a new connection turned out to be.
pub(crate) enum Opening {
    /// The client is authenticated, and has received `AuthenticationOk` but nothing after it. The server's order was `Relay`.
    Session { client: Socket, identity: Identity, server: Arc<Server>, backend: Backend },
    /// `key` is the process id followed by the secret. The caller closes `client` when the request is done.
    Cancel { client: Socket, key: Vec<u8>, is_passed: bool },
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

/// Performs everything from the first byte of a connection to the first login on a server.
pub(crate) async fn accept(_router: &Router, _stream: TcpStream, _port: Port) -> Opening {
    todo!()
}

impl Identity {
    /// Logs in again, if the target's `pg_hba.conf` admits the client with the kept secret. The caller limits the wait.
    pub(crate) async fn log_in(&self, _router: &Router, _target: &Target) -> Result<Backend, LoginError> {
        todo!()
    }
}

/// Sends a cancel request with `key` to a server, and waits until the server has closed the connection.
pub(crate) async fn cancel(_router: &Router, _server: &Server, _key: &[u8]) -> std::io::Result<()> {
    todo!()
}
