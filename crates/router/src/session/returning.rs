//! Orders the logins after a change of server: sessions with a request first, then idle ones, and new clients if places are scarce.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit, watch};

use super::Sessions;
use crate::routes::{Port, Routes};

/// Time for which sessions with a request have a new server to themselves.
const IDLE_LOGIN_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of idle sessions that log in at a time.
const MAX_IDLE_LOGINS: usize = 4;
/// Maximum time for which a new client waits for them.
const NEWCOMER_TIMEOUT: Duration = Duration::from_secs(5);
/// A limit of connections is scarce below this multiple of the router's sessions, because other routers share it.
const SCARCITY_FACTOR: usize = 4;

pub(super) struct Returns {
    logins: Semaphore,
    /// Each session without a server holds a receiver of its port.
    absent: [watch::Sender<()>; 2],
}

impl Default for Returns {
    fn default() -> Self {
        Self {
            logins: Semaphore::new(MAX_IDLE_LOGINS),
            absent: Default::default(),
        }
    }
}

impl Returns {
    /// Keeps a session's place until the result is dropped.
    pub(super) fn reserve(&self, port: Port) -> watch::Receiver<()> {
        self.absent[port as usize].subscribe()
    }

    /// Waits until an idle session may log in.
    pub(super) async fn turn(&self, routes: &Routes, port: Port) -> Option<SemaphorePermit<'_>> {
        routes.ready_target(port).await;
        tokio::time::sleep(IDLE_LOGIN_DELAY).await;
        self.logins.acquire().await.ok()
    }
}

impl Sessions {
    /// Waits until a new client cannot take the place of an existing session. `limit` is that of its server, role, or database.
    pub(crate) async fn wait_for_returns(&self, port: Port, limit: usize) {
        if limit < SCARCITY_FACTOR * self.entries.lock().len() {
            let _ = tokio::time::timeout(
                NEWCOMER_TIMEOUT,
                self.returns.absent[port as usize].closed(),
            )
            .await;
        }
    }
}
