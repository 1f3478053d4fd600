//! Relays one client's session, and moves it to another server.
//!
//! A session continues with exactly its state, or is closed with an error. No request is written to a server twice, except for a `BEGIN`
//! that got no response. `frame`, `tracker`, `words`, `state`, `statements`, `snapshot`, `routines`, and `script` do no I/O.

mod cancel;
mod databases;
mod frame;
mod link;
mod moving;
mod obstacle;
mod pipe;
mod probe;
mod registry;
mod relay;
mod routines;
mod script;
mod snapshot;
mod state;
mod statements;
#[cfg(test)]
mod tests;
mod tracker;
mod words;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use tokio::net::TcpStream;

use self::databases::Database;
use self::link::{Broken, Link};
use self::obstacle::Obstacle;
use self::pipe::{Outgoing, Pipe};
use self::registry::Entry;
pub(crate) use self::registry::Sessions;
use self::relay::Stop;
use self::tracker::{Loss, Tracker};
use crate::login::{self, Backend, Identity, Opening};
use crate::routes::{Order, Port, Server};
use crate::socket::Socket;
use crate::{Router, wire};

const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// Serves a connection until it ends. The future should stay on one thread.
pub(crate) async fn serve(router: Arc<Router>, stream: TcpStream, port: Port) {
    // Rare steps have their futures on the heap, so that an idle session is small.
    match Box::pin(login::accept(&router, stream, port)).await {
        Opening::Session {
            client,
            identity,
            server,
            backend,
        } => {
            let (mut session, link) =
                Session::open(router, port, client, identity, server, backend);
            let end = session.run(link).await;
            Box::pin(session.close(end)).await;
        }
        Opening::Cancel {
            client,
            key,
            is_passed,
        } => {
            Box::pin(cancel::deliver(&router, &key, is_passed)).await;
            drop(client);
        }
        Opening::Closed => {}
    }
}

/// How a session ends.
enum End {
    /// The client has left, or the server has ended the session for reasons of its own.
    Left,
    /// The router closes the session. `reason` is the label in the metrics. Without a code, the client gets no message.
    Closed {
        reason: &'static str,
        code: Option<&'static str>,
        message: String,
    },
}

impl End {
    fn immovable(place: &str, reason: &'static str, why: impl Display) -> Self {
        Self::Closed {
            reason,
            code: Some("57P01"),
            message: format!("the session could not move {place}: {why}"),
        }
    }

    fn obstructed(place: &str, obstacle: Obstacle) -> Self {
        Self::immovable(place, obstacle.id(), obstacle)
    }

    fn stopping() -> Self {
        Self::Closed {
            reason: "router_stopped",
            code: Some("57P01"),
            message: "the router is shutting down".into(),
        }
    }
}

struct Session {
    router: Arc<Router>,
    port: Port,
    identity: Identity,
    /// The value of `session_authorization` after the login.
    first_user: Option<Vec<u8>>,
    client: Socket,
    requests: Pipe,
    responses: Pipe,
    tracker: Tracker,
    database: Arc<Database>,
    /// The version of the database's routines that the tracker uses. It is absent until the first request may begin.
    routines_version: Option<u64>,
    probed: Option<Instant>,
    /// The number of transactions at the last probe, if that has failed.
    failed_probe: Option<u64>,
    idle_since: Instant,
    held_since: Option<Instant>,
    entry: Arc<Entry>,
    /// The values from which `entry` was last updated.
    transactions: u64,
    obstacle: Option<Obstacle>,
}

impl Session {
    fn open(
        router: Arc<Router>,
        port: Port,
        client: Socket,
        identity: Identity,
        server: Arc<Server>,
        backend: Backend,
    ) -> (Self, Link) {
        let secret_bytes = if identity.minor_version == 0 { 4 } else { 32 };
        let entry =
            router
                .sessions
                .add(port, backend.key.get(..4).unwrap_or(&[0; 4]), secret_bytes);
        let mut responses = Pipe::default();
        let greeting = responses.outgoing.queue();
        greeting.extend(backend.greeting.concat());
        wire::put(greeting, b'K', &[&entry.key]);
        wire::put(greeting, b'Z', &[b"I"]);
        let (link, parameters) = Link::new(server, backend, port);
        let first_user = parameters.get(b"session_authorization").map(<[u8]>::to_vec);
        let mut tracker = Tracker::default();
        tracker.exchange.state.parameters = parameters;
        if identity.is_replication {
            tracker.exchange.give_up(Obstacle::Replication);
        }
        let session = Self {
            database: router.sessions.databases.get(port, &identity.database),
            router,
            port,
            identity,
            first_user,
            client,
            requests: Pipe::default(),
            responses,
            tracker,
            routines_version: None,
            probed: None,
            failed_probe: None,
            idle_since: Instant::now(),
            held_since: None,
            entry,
            transactions: 0,
            obstacle: None,
        };
        (session, link)
    }

    async fn run(&mut self, mut link: Link) -> End {
        loop {
            *self.entry.backend.lock() = Some((link.server.clone(), std::mem::take(&mut link.key)));
            let result = self.follow_orders(link).await;
            *self.entry.backend.lock() = None;
            if let Err(end) = result {
                return end;
            }
            link = match Box::pin(self.attach()).await {
                Ok(link) => link,
                Err(end) => return end,
            };
        }
    }

    /// Relays until the session ends, or has left its server and can move.
    async fn follow_orders(&mut self, mut link: Link) -> Result<(), End> {
        let mut settled = None;
        let result = loop {
            let order = *link.orders.borrow_and_update();
            settled = settled.filter(|settled| *settled == order);
            self.entry.set_drained(match settled {
                Some(Order::Drain { round }) => Some(round),
                _ => None,
            });
            match self.relay(&mut link, order, settled.is_some()).await {
                Stop::NewOrder => continue,
                Stop::Cancel => {
                    self.cancel_held();
                    continue;
                }
                Stop::ClientLeft => {
                    Box::pin(link.close(b"")).await;
                    return Err(End::Left);
                }
                Stop::ServerEnded => return Box::pin(self.survive(link)).await,
                Stop::LostStatement => break Err(self.lost_statement(&link.server.name)),
                Stop::HoldTimeout => break Err(self.hold_timeout(None)),
                Stop::Boundary if order == Order::Close => break Err(End::stopping()),
                Stop::Boundary => {}
            }
            let timeout = self.router.routes.hold_timeout();
            match Box::pin(tokio::time::timeout(
                timeout,
                self.examine(&mut link, order != Order::Relay),
            ))
            .await
            {
                Ok(Ok(())) => settled = Some(order).filter(|order| *order != Order::Relay),
                Ok(Err(Broken::Lost)) => return Box::pin(self.survive(link)).await,
                Ok(Err(Broken::Damaged)) | Err(_) => {
                    let message = format!(
                        "the router could not read the state of the session on {}",
                        link.server.name
                    );
                    break Err(End::Closed {
                        reason: "probe",
                        code: Some("57P01"),
                        message,
                    });
                }
            }
            match (order, self.tracker.exchange.state.obstacle()) {
                (Order::Leave { .. }, None) => break Ok(()),
                (Order::Leave { lags: true }, Some(obstacle)) => {
                    break Err(End::obstructed(
                        &format!("from {}, which lags", link.server.name),
                        obstacle,
                    ));
                }
                _ => {}
            }
        };
        Box::pin(link.close(TERMINATE)).await;
        self.forget_server();
        result
    }

    /// Decides what the end of its backend means for the session.
    async fn survive(&mut self, link: Link) -> Result<(), End> {
        let (server, gone) = (link.server.clone(), link.gone());
        drop(link);
        if self.tracker.exchange.has_terminated {
            return Err(End::Left);
        }
        // `pg_terminate_backend` sends the same error as a shutdown.
        if tokio::select! { biased; () = gone => false, is_running = server.is_running() => is_running }
        {
            let last_words = std::mem::take(&mut self.responses.kept);
            self.responses.outgoing.queue().extend(last_words);
            return Err(End::Left);
        }
        self.forget_server();
        let name = &server.name;
        let place = format!("from {name}");
        match (
            self.tracker.lose_server(),
            self.tracker.exchange.state.obstacle(),
        ) {
            (Loss::Harmless(begin), None) => {
                self.requests.kept.splice(..0, begin);
                Ok(())
            }
            (Loss::Harmless(_), Some(obstacle)) => Err(End::obstructed(&place, obstacle)),
            (Loss::Transaction, _) => Err(End::immovable(
                &place,
                "transaction",
                "its transaction was open, and was rolled back",
            )),
            (loss, _) => Err(End::Closed {
                reason: if self.identity.is_replication {
                    Obstacle::Replication.id()
                } else {
                    "unknown_outcome"
                },
                code: (loss != Loss::Unspeakable).then_some("08007"),
                message: format!("{name} was lost during a request, whose outcome is unknown"),
            }),
        }
    }

    /// Drops what was read from the former server, and what was meant for it.
    fn forget_server(&mut self) {
        self.responses.kept = Vec::new();
        self.responses.has_ended = false;
        self.requests.outgoing = Outgoing::default();
    }

    fn lost_statement(&mut self, server: &str) -> End {
        let message = format!(
            "a prepared statement did not survive the move to {server}: its tables or types have changed, or it is too large"
        );
        let code = match self.tracker.lose_server() {
            Loss::Harmless(_) | Loss::Transaction => Some("57P01"),
            Loss::UnknownOutcome => Some("08007"),
            Loss::Unspeakable => None,
        };
        End::Closed {
            reason: Obstacle::Statement.id(),
            code,
            message,
        }
    }

    fn knows_routines(&self) -> bool {
        self.routines_version.is_some()
    }

    fn cancel_held(&mut self) {
        let length = cancel::refuse_held(&self.requests.kept, self.responses.outgoing.queue());
        self.requests.discard(length);
        self.tracker.exchange.is_blocked = false;
    }

    fn hold_deadline(&mut self, now: Instant) -> Instant {
        *self.held_since.get_or_insert(now) + self.router.routes.hold_timeout()
    }

    fn end_hold(&mut self, now: Instant) {
        if let Some(since) = self.held_since.take() {
            self.router.sessions.held_ms.fetch_add(
                now.saturating_duration_since(since).as_millis() as u64,
                Relaxed,
            );
        }
    }

    fn hold_timeout(&self, last_error: Option<String>) -> End {
        let seconds = self.router.routes.hold_timeout().as_secs_f64();
        let why = last_error.unwrap_or_else(|| self.router.routes.why_no_target(self.port));
        let message =
            format!("no server took the request within {seconds} s (router.hold_timeout): {why}");
        End::Closed {
            reason: "hold_timeout",
            code: Some("57P03"),
            message,
        }
    }

    async fn close(&mut self, end: End) {
        if let End::Closed {
            reason,
            code,
            message,
        } = end
        {
            *self
                .router
                .sessions
                .closed
                .lock()
                .entry(reason)
                .or_default() += 1;
            let user = String::from_utf8_lossy(&self.identity.user);
            tracing::info!(
                "closed the session of {user:?} from {}: {}",
                self.identity.address,
                message.escape_debug()
            );
            if let Some(code) = code {
                wire::put_error(self.responses.outgoing.queue(), "FATAL", code, &message);
            }
        }
        self.entry.set_phase(registry::Phase::Detached);
        link::part(
            &mut self.client,
            &mut self.responses.outgoing,
            self.router.routes.hold_timeout(),
        )
        .await;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.router.sessions.remove(&self.entry);
    }
}
