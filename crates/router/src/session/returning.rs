//! Orders the logins after a change of server: clients that wait come first, and idle sessions follow. A new client waits only if it
//! could take the place of an existing session.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, sleep, timeout};

use super::Sessions;
use super::programs::Key;
use crate::login::Identity;
use crate::routes::{Port, Routes, Server};

/// Time for which sessions with a request have a new server to themselves. Each idle session also gives way to other logins for at most
/// this long, so a steady flow of them cannot keep it from its place.
const IDLE_LOGIN_DELAY: Duration = Duration::from_millis(200);
/// Maximum number of idle sessions that log in at a time.
const MAX_IDLE_LOGINS: usize = 4;
/// Maximum time for which a new client waits for them. A drain does not count, because they do not log in during it.
const NEWCOMER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two counts for a new client that waits. Each count visits all sessions.
const COUNT_INTERVAL: Duration = Duration::from_millis(100);
/// The part of `max_connections` that is left to superusers, the agent, and control connections.
pub(super) const RESERVED_CONNECTIONS: i32 = 10;

/// The limits of connections that apply to a login.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) server: i32,
    pub(crate) database: Option<i32>,
    pub(crate) role: Option<i32>,
}

/// Counts its owner until it is dropped.
pub(crate) type Ticket = watch::Receiver<()>;

/// Each array issues the tickets of the two ports.
pub(super) struct Returns {
    logins: Semaphore,
    /// The sessions without a server.
    absent: [watch::Sender<()>; 2],
    /// Those of them that have a request.
    urgent: [watch::Sender<()>; 2],
    /// The new clients that are logging in on a server.
    new: [watch::Sender<()>; 2],
}

impl Default for Returns {
    fn default() -> Self {
        Self {
            logins: Semaphore::new(MAX_IDLE_LOGINS),
            absent: Default::default(),
            urgent: Default::default(),
            new: Default::default(),
        }
    }
}

impl Returns {
    /// Keeps a session's place.
    pub(super) fn reserve(&self, port: Port) -> Ticket {
        self.absent[port as usize].subscribe()
    }

    /// Makes idle sessions give way.
    pub(super) fn go_first(&self, port: Port) -> Ticket {
        self.urgent[port as usize].subscribe()
    }

    /// Waits until an idle session may log in. It never does so on a server that is about to stop, and a reader never on the primary.
    pub(super) async fn turn(&self, routes: &Routes, port: Port) -> Option<SemaphorePermit<'_>> {
        let is_for_writers = |server: &Server| port == Port::Read && routes.is_primary(server);
        loop {
            let server = routes.ready_target(port).await;
            if is_for_writers(&server) {
                routes.dropped_target(port, &server).await;
                continue;
            }
            server.wait_for_drain(Option::is_none).await;
            // The references to a server count its sessions.
            drop(server);
            routes.ready_target(port).await;
            sleep(IDLE_LOGIN_DELAY).await;
            let permit = self.logins.acquire().await.ok();
            let _ = timeout(IDLE_LOGIN_DELAY, async {
                self.urgent[port as usize].closed().await;
                self.new[port as usize].closed().await;
            })
            .await;
            let target = routes.target(port).now_or_never();
            if target.is_some_and(|it| it.server.drain().is_none() && !is_for_writers(&it.server)) {
                return permit;
            }
        }
    }
}

impl Sessions {
    /// Waits until a new client cannot take the place of an existing session.
    pub(crate) async fn take_place(
        &self,
        client: &Identity,
        server: &Server,
        limits: Limits,
    ) -> Ticket {
        let (port, mut deadline) = (client.port as usize, Instant::now() + NEWCOMER_TIMEOUT);
        while self.returns.absent[port].receiver_count() > 0
            && self.lacks_places(client, server, limits)
            && Instant::now() < deadline
        {
            if server.drain().is_some() {
                deadline = Instant::now() + NEWCOMER_TIMEOUT;
            }
            sleep(COUNT_INTERVAL).await;
        }
        self.returns.new[port].subscribe()
    }

    /// Returns whether the sessions need all places under one of the limits, and one of these sessions has no backend.
    fn lacks_places(&self, client: &Identity, server: &Server, limits: Limits) -> bool {
        // The roles and databases of these sessions are not known, so they count under each limit.
        let others = match client.port {
            Port::Primary => server.report.lock().other_sessions,
            Port::Read => 0,
        };
        let others = others.saturating_add(self.returns.new[client.port as usize].receiver_count());
        let entries = self.entries.lock();
        let under = |limit: Option<i32>, applies: &dyn Fn(&Key) -> bool| {
            let Some(limit) = limit else { return false };
            let places = usize::try_from(limit).unwrap_or(0).saturating_sub(others);
            let mut sessions = entries
                .values()
                .filter(|it| it.program.key.port == client.port && applies(&it.program.key));
            sessions.clone().count() >= places && sessions.any(|it| it.backend.lock().is_none())
        };
        under(Some(limits.server - RESERVED_CONNECTIONS), &|_| true)
            || under(limits.database, &|it| it.database == client.database)
            || under(limits.role, &|it| it.user == client.user)
    }
}
