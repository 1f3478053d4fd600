//! Accepts connections for axum, which has neither TLS nor a limit of connections.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use primacy_config::ConsoleConfig;
use primacy_net::{ClientVerification, Duplex, Places, TlsServer, TlsServerOptions};
use tokio::io::{DuplexStream, copy_bidirectional, duplex};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::Failure;

/// Connections at the same time. Another one replaces the oldest, whose browser connects again.
const MAX_CONNECTIONS: usize = 256;
/// Maximum time for a TLS handshake, as in the REST API.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after a failed accept. A lack of file descriptors takes time to clear.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const BUFFER_BYTES: usize = 64 << 10;

type Connection = (DuplexStream, SocketAddr);

pub(super) struct Listener {
    address: SocketAddr,
    connections: mpsc::UnboundedReceiver<Connection>,
}

pub(super) async fn resolve(listen: &str) -> Result<SocketAddr, Failure> {
    let found = lookup_host(listen.replacen('*', "0.0.0.0", 1)).await;
    let first = found.ok().and_then(|mut addresses| addresses.next());
    first.ok_or_else(|| {
        Failure::refused(format!(
            "cannot listen on {listen}: give an address of this host and a port, such as 127.0.0.1:8010"
        ))
    })
}

pub(super) fn tls_options(config: &ConsoleConfig) -> Option<TlsServerOptions> {
    Some(TlsServerOptions {
        cert: config.certfile.clone()?,
        key: config.keyfile.clone(),
        passphrase: None,
        guest_ca: None,
        client_ca: None,
        client_verification: ClientVerification::None,
        ciphers: None,
    })
}

impl Listener {
    /// Starts to accept connections. Also returns the address, with the port that the system has chosen.
    pub(super) async fn bind(
        address: SocketAddr,
        tls: Option<TlsServer>,
    ) -> Result<(Self, SocketAddr), Failure> {
        let socket = TcpListener::bind(address).await.map_err(|error| {
            Failure::refused(format!(
                "cannot listen on {address}: {error}. Choose another address with --listen"
            ))
        })?;
        let address = socket.local_addr()?;
        let (sender, connections) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let mut places = Places::new("the console", MAX_CONNECTIONS);
            loop {
                let Ok((stream, client)) = socket.accept().await else {
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                let place = places.admit(client).await;
                let relayed = relay(stream, client, tls.clone(), sender.clone());
                tokio::spawn(async move { place.hold(relayed).await });
            }
        });
        Ok((
            Listener {
                address,
                connections,
            },
            address,
        ))
    }
}

/// Relays through a pipe, so that this task can end a connection that axum serves.
async fn relay(
    stream: TcpStream,
    client: SocketAddr,
    tls: Option<TlsServer>,
    connections: mpsc::UnboundedSender<Connection>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream: Box<dyn Duplex> = match tls {
        Some(tls) => timeout(HANDSHAKE_TIMEOUT, tls.upgrade(stream)).await??,
        None => Box::new(stream),
    };
    let (mut own, served) = duplex(BUFFER_BYTES);
    let _ = connections.send((served, client));
    copy_bidirectional(&mut stream, &mut own).await.map(drop)
}

impl axum::serve::Listener for Listener {
    type Io = DuplexStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> Connection {
        match self.connections.recv().await {
            Some(connection) => connection,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}
