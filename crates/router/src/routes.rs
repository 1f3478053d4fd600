//! The servers that sessions may use, and what sessions must do on each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

pub(crate) use primacy_model::routing::Port;

/// What the sessions of one port must do on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Forward all requests.
    Relay,
    /// Forward no new transaction: the server is silent, may be deposed, or is not promoted yet.
    Hold,
    /// Hold, and probe each session: the server is about to stop.
    Drain { round: u64 },
    /// Move at the next boundary. A session that cannot move stays, unless `lags` is set.
    Leave { lags: bool },
    /// Write nothing more: the server has stopped or was deposed. This order is final.
    Gone,
    /// Close at the next boundary: the router is stopping.
    Close,
}

/// One run of a member's PostgreSQL. After [`Order::Gone`], the same member gets a new value.
pub(crate) struct Server {
    /// The member's name.
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) version_num: u32,
    /// The login's cache of this server's `pg_hba.conf`, and its pending lookups.
    pub(crate) admission: crate::login::Admission,
}

impl Server {
    pub(crate) fn orders(&self, _port: Port) -> watch::Receiver<Order> {
        todo!()
    }

    /// Records that the server sent bytes. Sessions call it for each read, so it takes no lock and reads no clock.
    pub(crate) fn note_contact(&self) {}

    /// Returns whether the server still runs and accepts logins. A session asks after its backend has ended, and gets `false` if the server is shutting down.
    pub(crate) async fn is_running(&self) -> bool {
        todo!()
    }

    /// Returns the control connection, in database `postgres`, or `None` while it is being opened again.
    pub(crate) fn control(&self) -> Option<Arc<tokio_postgres::Client>> {
        todo!()
    }

    /// Returns the router's address as this server sees it.
    pub(crate) fn local_address(&self) -> Option<std::net::IpAddr> {
        todo!()
    }

    /// Returns whether the member's agent found no quoted keyword in `pg_hba.conf`.
    pub(crate) fn is_hba_readable(&self) -> bool {
        todo!()
    }
}

/// A server for a session.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) server: Arc<Server>,
    /// The primary stands in for the replicas, so the session gets `default_transaction_read_only=on`.
    pub(crate) read_only: bool,
}

pub(crate) struct Routes {}

impl Routes {
    /// Waits for a server whose order is `Relay`, or `Hold` because it is being promoted. The caller limits the wait.
    pub(crate) async fn target(&self, _port: Port) -> Target {
        todo!()
    }

    /// Explains to a client why there is no target, naming the members that cannot be reached.
    pub(crate) fn why_no_target(&self, _port: Port) -> String {
        todo!()
    }

    /// Returns `router.hold_timeout`.
    pub(crate) fn hold_timeout(&self) -> Duration {
        todo!()
    }

    /// Returns the addresses of the other routers of the cluster.
    pub(crate) fn other_routers(&self) -> Vec<SocketAddr> {
        todo!()
    }
}
