//! The addresses of the servers, and the order in which they are tried.
//!
//! Each address of a name is a server of its own. Names are resolved again for each new session, in the background: if a lookup fails or
//! is slow, the last addresses stay in use.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use primacy_config::HostPort;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    /// The entry of `hosts`.
    pub(super) name: HostPort,
    pub(super) address: SocketAddr,
}

impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.host.parse::<IpAddr>() {
            Ok(_) => write!(f, "{}", self.name),
            Err(_) => write!(f, "{} ({})", self.name, self.address.ip()),
        }
    }
}

#[derive(Default)]
pub(super) struct Servers(watch::Sender<Known>);

#[derive(Default)]
struct Known {
    names: Vec<HostPort>,
    /// New sessions go to the first server. A server that fails moves to the end.
    servers: Vec<Server>,
    /// The names whose lookup has not ended.
    pending: Vec<HostPort>,
    /// Why the last failed lookup has failed.
    failure: Option<String>,
}

impl Known {
    fn of(&self, name: &HostPort) -> Vec<Server> {
        let servers = self.servers.iter().filter(|it| it.name == *name);
        servers.cloned().collect()
    }

    fn resolved(&mut self, name: &HostPort, result: std::io::Result<Vec<SocketAddr>>) {
        self.pending.retain(|it| it != name);
        let mut addresses = match result {
            Ok(_) if !self.names.contains(name) => return,
            Ok(addresses) => addresses,
            Err(error) => {
                self.failure = Some(format!("cannot resolve {name}: {error}"));
                return;
            }
        };
        self.servers
            .retain(|it| it.name != *name || addresses.contains(&it.address));
        addresses.shuffle(&mut rand::rng());
        for address in addresses {
            let name = name.clone();
            let server = Server { name, address };
            if !self.servers.contains(&server) {
                // A new address comes before those that have failed.
                self.servers.insert(0, server);
            }
        }
    }
}

impl Servers {
    pub(super) fn set_names(&self, mut names: Vec<HostPort>) {
        names.shuffle(&mut rand::rng());
        self.0.send_modify(|known| {
            known.servers.retain(|it| names.contains(&it.name));
            known.names = names;
        });
    }

    pub(super) fn count(&self) -> usize {
        self.0.borrow().servers.len()
    }

    /// Returns the server for a new session. Waits for a lookup only if no address is known.
    pub(super) async fn first(&self, deadline: Instant) -> Result<Server, String> {
        let is_ready = |known: &Known| !known.servers.is_empty() || known.pending.is_empty();
        self.resolve(is_ready, deadline).await;
        let known = self.0.borrow();
        known.servers.first().cloned().ok_or_else(|| {
            let slow = known.pending.first();
            let slow = slow.map(|name| format!("the lookup of {name} takes too long"));
            let reason = known.failure.clone().or(slow);
            reason.unwrap_or_else(|| "no server is known".into())
        })
    }

    /// Returns each name with its servers.
    pub(super) async fn all(&self, deadline: Instant) -> Vec<(HostPort, Vec<Server>)> {
        let is_ready = |known: &Known| known.pending.iter().all(|it| !known.of(it).is_empty());
        self.resolve(is_ready, deadline).await;
        let known = self.0.borrow();
        let names = known.names.iter();
        names.map(|name| (name.clone(), known.of(name))).collect()
    }

    /// Prefers all other servers from now on.
    pub(super) fn avoid(&self, server: &Server) {
        self.0
            .send_modify(|known| known.servers.sort_by_key(|it| it == server));
    }

    /// Begins a lookup for each name that has none pending, and waits until `is_ready` holds.
    async fn resolve(&self, is_ready: impl Fn(&Known) -> bool, deadline: Instant) {
        let mut names = Vec::new();
        self.0.send_modify(|known| {
            names.clone_from(&known.names);
            names.retain(|name| !known.pending.contains(name));
            known.pending.extend_from_slice(&names);
        });
        for name in names {
            let known = self.0.clone();
            tokio::spawn(async move {
                let result = tokio::net::lookup_host((name.host.as_str(), name.port)).await;
                known.send_modify(|known| known.resolved(&name, result.map(Iterator::collect)));
            });
        }
        let _ = timeout_at(deadline, self.0.subscribe().wait_for(is_ready)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_lookup_changes_the_addresses() {
        let name = HostPort::parse("hosts", "zk", 2181).unwrap();
        let [a, b, c] = [1, 2, 3].map(|host| SocketAddr::from(([127, 0, 0, host], 2181)));
        let mut known = Known {
            names: vec![name.clone()],
            ..Known::default()
        };
        for (result, expected) in [
            (Ok(vec![a]), vec![a]),
            (Ok(vec![a, b]), vec![b, a]),
            (Err(std::io::ErrorKind::NotFound.into()), vec![b, a]),
            (Ok(vec![a, c]), vec![c, a]),
        ] {
            known.resolved(&name, result);
            let addresses: Vec<_> = known.servers.iter().map(|it| it.address).collect();
            assert_eq!(addresses, expected);
        }
    }
}
