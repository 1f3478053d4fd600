//! Relays one client's session, and moves it to another server.
//!
//! A session continues with exactly its state, or is closed with an error. No request is written to a server twice, except for a lone
//! `BEGIN`, `ROLLBACK`, or `COMMIT` that got no response. The last two then end an empty block.
//!
//! The tracker and everything that it uses do no I/O.

mod cancel;
mod commits;
mod crowding;
mod cursor;
mod data;
mod databases;
mod effect;
mod frame;
mod interrupting;
mod kind;
mod lexer;
mod link;
mod listing;
mod losing;
mod moving;
mod obstacle;
mod parameters;
mod passing;
mod pipe;
mod preparing;
mod probe;
mod programs;
mod registry;
mod relay;
mod releasing;
mod returning;
mod routines;
mod script;
mod signals;
mod snapshot;
mod state;
mod statements;
#[cfg(test)]
mod tests;
mod tracker;
mod transaction;
mod unlogged;
mod vocabulary;
mod words;
mod writing;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::Instant;

use tokio::net::TcpStream;

use self::link::{Broken, Conversation, Link};
use self::obstacle::Obstacle;
use self::pipe::{Outgoing, Pipe};
pub(crate) use self::registry::Sessions;
use self::registry::{Entry, Phase};
use self::relay::Stop;
pub(crate) use self::releasing::Sweeps;
pub(crate) use self::returning::{Limits, Ticket};
use self::script::{Reply, Script};
use self::tracker::{Errand, Tracker};
use self::transaction::Course;
use crate::Router;
use crate::lineage::Durability;
use crate::login::{self, Backend, Identity, Opening};
use crate::members::Commit;
use crate::routes::{Order, Port, Server};
use crate::socket::Socket;
use crate::wire::{self, Status, response};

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
            mut client,
            key,
            is_passed,
        } => {
            Box::pin(cancel::deliver(&router, &key, is_passed)).await;
            // libpq reports a failure unless TLS is shut down.
            Box::pin(link::part(
                &mut client,
                &mut Outgoing::default(),
                router.routes.hold_timeout(),
            ))
            .await;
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

    fn unknown(message: String) -> Self {
        Self::Closed {
            reason: "unknown_outcome",
            code: Some("08007"),
            message,
        }
    }

    fn restored() -> Self {
        Self::Closed {
            reason: "backup_restored",
            code: Some("57P01"),
            message: "the cluster returns to an earlier state from a backup".into(),
        }
    }

    fn stopping() -> Self {
        Self::Closed {
            reason: "router_stopped",
            code: Some("57P01"),
            message: "the router is shutting down".into(),
        }
    }
}

/// Why a session cannot stay on its server.
enum Halt {
    Lost,
    /// The server has fallen silent during the router's own exchange, and the session can move without the replies.
    Silent,
    End(End),
}

impl From<Broken> for Halt {
    fn from(_: Broken) -> Self {
        Self::Lost
    }
}

struct Session {
    router: Arc<Router>,
    port: Port,
    identity: Identity,
    /// The value of `session_authorization` after the login.
    first_user: Option<Vec<u8>>,
    began_as_psql: bool,
    client: Socket,
    requests: Pipe,
    responses: Pipe,
    tracker: Tracker,
    /// The version of the database's routines that the tracker uses. It is absent until the first request may begin.
    routines_version: Option<u64>,
    /// The number of comparisons of the routines at which the older words of the vocabulary are no longer needed.
    words_expire_at: u64,
    /// The transaction whose commit is in flight.
    commit: Option<Commit>,
    /// The locks that the session's program had lost before the login.
    lost_locks: usize,
    /// The last restore before the login. The session must not continue in the data of a later one.
    restored_at: i64,
    /// The `synchronous_commit` of the login, if it overrides the server's.
    default_durability: Option<Durability>,
    /// The number of the transaction that may stay on a lagging replica, because it reads one snapshot.
    snapshot_transaction: Option<u64>,
    /// When the session got its order, or its last permission to pass a drain.
    ordered_at: Instant,
    /// The number of the transaction that may pass a drain.
    pass: Option<u64>,
    probed: Option<Instant>,
    /// The number of transactions at the last probe, if that has failed.
    failed_probe: Option<u64>,
    idle_since: Instant,
    held_since: Option<Instant>,
    entry: Arc<Entry>,
    /// The values from which `entry` was last updated.
    transactions: u64,
    obstacle: Option<Obstacle>,
    holds_lock: bool,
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
        let entry = router
            .sessions
            .add(port, &identity, backend.key.get(..4).unwrap_or(&[0; 4]));
        let mut responses = Pipe::default();
        let greeting = responses.outgoing.queue();
        greeting.extend(backend.greeting.concat());
        wire::put(greeting, response::BACKEND_KEY_DATA, &[&entry.key]);
        Status::Idle.put(greeting);
        let restored_at = server.report.lock().restored_at;
        let (link, parameters) = Link::new(server, backend, port);
        let first_user = parameters.get(b"session_authorization").map(<[u8]>::to_vec);
        let began_as_psql = parameters.is_psql();
        let mut tracker = Tracker::default();
        tracker.exchange.state.parameters = parameters;
        tracker.exchange.policy.confirms_commits = router.config.confirm_commits;
        tracker.exchange.policy.replaces_transactions = router.config.replaces_transactions;
        if identity.is_replication {
            tracker.exchange.give_up(Obstacle::Replication);
        }
        let session = Self {
            default_durability: identity.durability(),
            snapshot_transaction: None,
            router,
            port,
            identity,
            first_user,
            began_as_psql,
            client,
            requests: Pipe::default(),
            responses,
            tracker,
            routines_version: None,
            words_expire_at: 0,
            commit: None,
            restored_at,
            lost_locks: entry.program.lost_locks(),
            ordered_at: Instant::now(),
            pass: None,
            probed: None,
            failed_probe: None,
            idle_since: Instant::now(),
            held_since: None,
            entry,
            transactions: 0,
            obstacle: None,
            holds_lock: false,
        };
        (session, link)
    }

    async fn run(&mut self, mut link: Link) -> End {
        loop {
            self.entry
                .set_backend(link.server.clone(), std::mem::take(&mut link.key));
            let former = Arc::downgrade(&link.server);
            let result = self.follow_orders(link).await;
            *self.entry.backend.lock() = None;
            if let Err(end) = result {
                return end;
            }
            link = match Box::pin(self.attach(&former)).await {
                Ok(link) => link,
                Err(end) => return end,
            };
        }
    }

    /// Relays until the session ends, or has left its server and can move.
    async fn follow_orders(&mut self, mut link: Link) -> Result<(), End> {
        let (mut settled, mut previous, mut is_planned) = (None, None, false);
        let result = loop {
            let order = *link.orders.borrow_and_update();
            if previous.replace(order) != Some(order) {
                (settled, self.pass, self.ordered_at) = (None, None, Instant::now());
                is_planned =
                    matches!(order, Order::Drain { .. }) || is_planned && order != Order::Relay;
                self.entry.may_pass.store(false, Release);
            }
            self.entry.set_drained(match settled {
                Some(Order::Drain { round }) => Some(round),
                _ => None,
            });
            let step = match self.relay(&mut link, order, settled.is_some()).await {
                Stop::NewOrder => continue,
                Stop::Cancel => Box::pin(self.cancel_held()).await.map_err(Halt::End),
                Stop::Pass => {
                    if self.entry.may_pass.load(Acquire) && matches!(order, Order::Drain { .. }) {
                        (settled, self.pass) = (None, Some(self.transactions));
                        self.ordered_at = Instant::now();
                        // The drain must count the session as busy without a gap.
                        self.entry.set_drained(None);
                        self.note_busy();
                    }
                    self.entry.may_pass.store(false, Release);
                    continue;
                }
                Stop::Visit(visit) => match Box::pin(self.receive(&mut link, &visit)).await {
                    Ok(true) => {
                        // The sweep waits for the end of the backend.
                        Box::pin(link.close(TERMINATE)).await;
                        self.forget_server();
                        return Ok(());
                    }
                    other => other.map(drop),
                },
                Stop::ClientLeft => {
                    Box::pin(self.cancel_read(&link.server)).await;
                    Box::pin(link.close(b"")).await;
                    return Err(End::Left);
                }
                Stop::ServerEnded => Err(Halt::Lost),
                Stop::Errand(errand) => Box::pin(self.run_errand(&mut link, errand)).await,
                Stop::Objection(objection) => Box::pin(self.correct(&link.server, objection)).await,
                Stop::Evicted => break Err(Box::pin(self.evict(&link.server)).await),
                Stop::Outdated => Box::pin(self.leave_lagging_replica(&mut link)).await,
                Stop::HoldTimeout => break Err(self.hold_timeout(None)),
                Stop::Boundary if order == Order::Close => {
                    break Err(if self.router.routes.is_stopping() {
                        End::stopping()
                    } else {
                        End::restored()
                    });
                }
                Stop::Boundary => {
                    settled = Some(order).filter(|order| *order != Order::Relay);
                    match Box::pin(self.settle(&mut link, order, Instant::now())).await {
                        Ok(true) => break Ok(()),
                        other => other.map(drop),
                    }
                }
            };
            match step {
                Ok(()) => {}
                Err(Halt::Lost) => return Box::pin(self.survive(link, is_planned)).await,
                Err(Halt::Silent) => break Ok(()),
                Err(Halt::End(end)) => break Err(end),
            }
        };
        if result.is_err() {
            self.entry.program.lose_lock(&self.entry.key);
        }
        Box::pin(link.close(TERMINATE)).await;
        self.forget_server();
        result
    }

    /// Does what an order demands at a boundary, and returns whether the session leaves its server.
    async fn settle(
        &mut self,
        link: &mut Link,
        order: Order,
        since: Instant,
    ) -> Result<bool, Halt> {
        let can_move = self.tracker.exchange.state.obstacle().is_none();
        if order == Order::Escape {
            return Ok(can_move);
        }
        let mut orders = link.orders.clone();
        let escape = async { drop(orders.wait_for(|order| *order == Order::Escape).await) };
        let timeout = self.router.routes.hold_timeout();
        let result = tokio::select! {
            biased;
            // The server can fall silent before the router notices. A session whose state is known then needs no reply.
            () = escape, if can_move => None,
            result = tokio::time::timeout(timeout, self.examine(link, order != Order::Relay, since)) => Some(result),
        };
        let Some(result) = result else {
            // Newer routines may have shown an obstacle, and the connection is in the middle of an exchange.
            return match self.tracker.exchange.state.obstacle() {
                Some(obstacle) => Err(Halt::End(
                    self.obstructed(&format!("from {}", link.server.name), obstacle),
                )),
                None => Err(Halt::Silent),
            };
        };
        match result {
            Ok(Ok(())) => self.publish(link, Instant::now()),
            Ok(Err(Broken::Lost)) => return Err(Halt::Lost),
            Ok(Err(Broken::Damaged)) | Err(_) => {
                let message = format!(
                    "the router could not read the state of the session on {}",
                    link.server.name
                );
                return Err(Halt::End(End::Closed {
                    reason: "probe",
                    code: Some("57P01"),
                    message,
                }));
            }
        };
        match (order, self.tracker.exchange.state.obstacle()) {
            (Order::Leave { .. }, None) => Ok(true),
            (Order::Leave { lags: true }, Some(obstacle)) => Err(Halt::End(
                self.obstructed(&format!("from {}, which lags", link.server.name), obstacle),
            )),
            _ => Ok(false),
        }
    }

    async fn run_errand(&mut self, link: &mut Link, errand: Errand) -> Result<(), Halt> {
        self.note_busy();
        match errand {
            Errand::CatchUp => self.catch_up(link).await,
            Errand::Prepare(name) => self.prepare(link, &name).await,
            Errand::Translate => self.translate().await,
            Errand::Identify => self.identify(link).await,
            Errand::Refuse => {
                let message = "the transaction was rolled back with its server, and the router cannot answer this request in it";
                Err(self.abandon("transaction", message.into()))
            }
        }
    }

    /// Publishes that a request is open, although it has not been forwarded yet.
    fn note_busy(&self) {
        let now = self.router.sessions.millis(Instant::now());
        if self.entry.age(now).is_none() {
            self.entry.busy_since.store(now, Relaxed);
        }
        self.entry.set_phase(Phase::Busy);
    }

    /// Runs a script on behalf of the client's next request, and returns its last reply. Like that request, it has no time limit.
    async fn insert(&mut self, link: &mut Link, script: Script) -> Result<Reply, Halt> {
        let known = &mut self.tracker.exchange.state.parameters;
        let mut conversation = Conversation {
            link,
            responses: &mut self.responses,
            parameters: known.clone(),
        };
        let reply = conversation.run(script).await?.pop().unwrap_or_default();
        let parameters = conversation.parameters;
        known.update(parameters, self.responses.outgoing.queue());
        Ok(reply)
    }

    fn obstructed(&self, place: &str, obstacle: Obstacle) -> End {
        End::immovable(
            place,
            obstacle.id(),
            self.tracker.exchange.state.explain(obstacle),
        )
    }

    /// Drops what was read from the former server, and what was meant for it.
    fn forget_server(&mut self) {
        self.responses.kept = Vec::new();
        self.responses.has_ended = false;
        self.requests.outgoing = Outgoing::default();
    }

    fn knows_routines(&self) -> bool {
        self.routines_version.is_some()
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
            self.router
                .sessions
                .note_closed(&self.entry, reason, &message);
            let user = String::from_utf8_lossy(&self.identity.user);
            let process = self
                .entry
                .process_ids
                .lock()
                .last()
                .copied()
                .unwrap_or_default();
            tracing::info!(
                "closed the session of {user:?} from {} (last process {process}): {}",
                self.identity.address,
                message.escape_debug()
            );
            if let Some(code) = code {
                // Any other code would invite the client to repeat a transaction that has committed.
                let code = if self.tracker.exchange.course == Course::Committed {
                    "08007"
                } else {
                    code
                };
                wire::put_error(self.responses.outgoing.queue(), "FATAL", code, &message);
            }
        }
        self.router.sessions.remove(&self.entry);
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
