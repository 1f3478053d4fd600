//! Opens TCP connections that detect a dead peer.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::{Staggered, known_addresses, resolve};

/// TCP keepalive settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeepAlive {
    /// Silence before the first probe.
    pub idle: Duration,
    /// Time between probes.
    pub interval: Duration,
    /// Probes without an answer until the connection is dead.
    pub probes: u32,
    /// How long sent bytes may stay unacknowledged (`TCP_USER_TIMEOUT`).
    pub user_timeout: Duration,
}

/// Connects to `host:port` as an HTTP client does: with [`resolve`], to each address in turn, and with `TCP_NODELAY`.
pub async fn connect_to(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "expected host:port");
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse().map_err(|_| invalid())?;
    let host = host.trim_matches(['[', ']']);
    connect(host, port, None, Instant::now() + timeout).await
}

/// Connects to the first address of the name that answers.
pub(crate) async fn connect(
    host: &str,
    port: u16,
    keep_alive: Option<KeepAlive>,
    deadline: Instant,
) -> io::Result<TcpStream> {
    let late = || io::Error::new(io::ErrorKind::TimedOut, "timed out");
    let addresses = resolve(host, port, deadline).await?;
    let attempts = Staggered::new(addresses.iter().copied().map(TcpStream::connect));
    match timeout_at(deadline, attempts.first_success()).await {
        Ok(Ok(stream)) => set_options(&stream, keep_alive).map(|()| stream),
        Ok(Err(mut failures)) => Err(failures
            .pop()
            .unwrap_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the name has no address"))),
        Err(_) => Err(late()),
    }
}

/// Connects to all known addresses of the name in parallel, and returns the first connection. Neither the resolver nor a dead address
/// delays it.
pub async fn connect_at_once(host: &str, port: u16, deadline: Instant) -> io::Result<TcpStream> {
    let addresses = known_addresses(host, port).into_iter();
    let mut attempts: JoinSet<_> = addresses.map(TcpStream::connect).collect();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no known address");
    while let Some(attempt) = timeout_at(deadline, attempts.join_next()).await? {
        match attempt? {
            Ok(stream) => return set_options(&stream, None).map(|()| stream),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Sets `TCP_NODELAY` and the keepalive options.
pub(crate) fn set_options(stream: &TcpStream, keep_alive: Option<KeepAlive>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if let Some(keep_alive) = keep_alive {
        let socket = SockRef::from(stream);
        let probes = TcpKeepalive::new()
            .with_time(keep_alive.idle)
            .with_interval(keep_alive.interval)
            .with_retries(keep_alive.probes);
        socket.set_tcp_keepalive(&probes)?;
        socket.set_tcp_user_timeout(Some(keep_alive.user_timeout))?;
    }
    Ok(())
}
