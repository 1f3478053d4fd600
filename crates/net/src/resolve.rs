//! Resolves host names, and keeps the last result of each for outages of DNS.
//!
//! A working resolver always decides, so a changed address takes effect with the next connection. An old address may belong to another
//! host by now, as a configured address may. TLS still verifies the name.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use hyper::Uri;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// Maximum time to wait for the resolver if the name has known addresses. A working resolver responds within milliseconds.
const KNOWN_NAME_TIMEOUT: Duration = Duration::from_millis(500);

/// The names that this process has resolved at least once.
static KNOWN: Mutex<BTreeMap<String, Known>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Known {
    addresses: Vec<SocketAddr>,
    /// The last caller got no result from the resolver in time.
    is_failing: bool,
    /// Each running lookup holds a clone.
    lookups: Arc<()>,
}

impl Known {
    /// Returns whether another lookup would only block another thread.
    fn is_hanging(&self) -> bool {
        self.is_failing && Arc::strong_count(&self.lookups) > 1
    }
}

/// Returns the addresses of a host. If the lookup fails or is slow, it returns the result of the last successful one.
///
/// # Errors
/// The lookup fails or misses the deadline, and no earlier one has succeeded.
pub async fn resolve(host: &str, port: u16, deadline: Instant) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let mut addresses = current_or_known(host, deadline).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

/// Returns the addresses that the last successful lookup of a host has found, without asking the resolver.
pub fn known_addresses(host: &str, port: u16) -> Vec<SocketAddr> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse() {
        return vec![SocketAddr::new(address, port)];
    }
    let names = KNOWN.lock();
    let mut addresses = names
        .get(host)
        .map_or(Vec::new(), |it| it.addresses.clone());
    for address in &mut addresses {
        address.set_port(port);
    }
    addresses
}

/// Resolves the host of a URL in the background, so that its addresses are known if DNS fails before the first request.
pub fn resolve_ahead(url: &str) {
    if let Ok(url) = url.parse::<Uri>()
        && let Some(host) = url.host()
        && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
    {
        start_lookup(host);
    }
}

async fn current_or_known(host: &str, deadline: Instant) -> io::Result<Vec<SocketAddr>> {
    let now = Instant::now();
    let deadline = match KNOWN.lock().get(host) {
        None => deadline,
        Some(known) if known.is_hanging() => return Ok(known.addresses.clone()),
        // Leave half of the time for the connection.
        Some(_) => now + KNOWN_NAME_TIMEOUT.min(deadline.saturating_duration_since(now) / 2),
    };
    let found = match timeout_at(deadline, start_lookup(host)).await {
        Ok(finished) => finished?,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "timed out")),
    };
    let mut names = KNOWN.lock();
    let Some(known) = names.get_mut(host) else {
        return found;
    };
    match (&found, known.is_failing) {
        (Err(error), false) => {
            tracing::warn!("cannot resolve {host}, using its last known addresses: {error}");
        }
        (Ok(_), true) => tracing::info!("{host} can be resolved again"),
        _ => {}
    }
    known.is_failing = found.is_err();
    Ok(known.addresses.clone())
}

/// Starts a lookup. It records its result even if the caller has stopped waiting, so a slow resolver still updates the addresses.
fn start_lookup(host: &str) -> JoinHandle<io::Result<Vec<SocketAddr>>> {
    let running = KNOWN.lock().get(host).map(|it| Arc::clone(&it.lookups));
    let host = host.to_owned();
    tokio::task::spawn_blocking(move || {
        let _running = running;
        let addresses: Vec<SocketAddr> = (host.as_str(), 0).to_socket_addrs()?.collect();
        KNOWN.lock().entry(host).or_default().addresses = addresses.clone();
        Ok(addresses)
    })
}
