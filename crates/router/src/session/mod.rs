//! Relays one client's session, and moves it to another server.

use std::sync::Arc;
use std::time::Duration;

use primacy_model::routing::SessionSummary;
use tokio::net::TcpStream;

use crate::Router;
use crate::routes::{Port, Server};

/// All sessions of a router.
#[derive(Default)]
pub(crate) struct Sessions {}

/// The sessions on one server.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    pub(crate) sessions: usize,
    /// The age of the oldest open transaction or request.
    pub(crate) oldest: Duration,
    /// The sessions that have not yet stopped and been probed for the given round of a drain.
    pub(crate) busy: usize,
}

impl Sessions {
    /// Visits all sessions, so it is too slow to be called for each request.
    pub(crate) fn activity(&self, _server: &Server, _round: Option<u64>) -> Activity {
        todo!()
    }

    pub(crate) fn summary(&self) -> SessionSummary {
        todo!()
    }
}

/// Serves a connection until it ends. The future is `Send`, and should stay on one thread.
pub(crate) async fn serve(_router: Arc<Router>, _stream: TcpStream, _port: Port) {
    todo!()
}
