//! Opens the router's ports.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use primacy_config::HostPort;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

/// Connections that may wait to be accepted, as when all pools start at once. The kernel lowers it to `somaxconn`.
const BACKLOG: i32 = 4096;

/// Binds the first usable address of a host. For `*`, that is a dual-stack socket if the host has IPv6.
/// A socket of the previous process is used if it has such an address.
pub(crate) async fn listen(
    key: &str,
    listen: &HostPort,
    inherited: &mut Vec<std::net::TcpListener>,
) -> Result<TcpListener, String> {
    let failed = |error| format!("cannot listen on {listen} ({key}): {error}");
    let addresses: Vec<SocketAddr> = match listen.host.as_str() {
        "" | "*" => vec![
            (Ipv6Addr::UNSPECIFIED, listen.port).into(),
            (Ipv4Addr::UNSPECIFIED, listen.port).into(),
        ],
        host => {
            let found = tokio::net::lookup_host((host, listen.port)).await;
            let mut found: Vec<_> = found.map_err(failed)?.collect();
            found.sort_by_key(SocketAddr::is_ipv6);
            found
        }
    };
    if let Some(at) = inherited
        .iter()
        .position(|it| it.local_addr().is_ok_and(|own| addresses.contains(&own)))
    {
        return TcpListener::from_std(inherited.remove(at)).map_err(failed);
    }
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        result = bind(address);
        if result
            .as_ref()
            .err()
            .is_none_or(|error| error.kind() == io::ErrorKind::AddrInUse)
        {
            break;
        }
    }
    result.map_err(failed)
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
