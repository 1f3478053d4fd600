//! Sends requests to other members over shared, persistent connections.
//!
//! There is one connection per member and [`Lane`], so that a heartbeat never waits behind a snapshot or a read. Each connection
//! multiplexes many requests.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::faults::Faults;
use crate::frame::{Receiver, Sender};
use crate::handshake::{HandshakeError, Identity, Link};
use crate::message::{Question, Reply, Request, Response};
use crate::reports::ProblemLog;

/// Maximum requests waiting to be written. A full queue reveals a peer that does not read.
const QUEUE: usize = 64;

/// Maximum silence after a request before the connection is replaced. TCP alone takes minutes to detect a silent failure.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay before reconnecting to an unreachable member.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Delay before reconnecting after a rejection, which an operator must resolve.
const REJECTED_RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// A class of traffic with its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lane {
    /// Votes, heartbeats and entries.
    Raft,
    /// Snapshots.
    Bulk,
    /// Requests to the store, and probes.
    Calls,
}

/// Why there is no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum AskError {
    /// The request was not sent.
    #[error("{0}")]
    NotSent(String),
    /// The request was not sent, because the handshake was rejected or the peer's release is too old.
    #[error("{0}")]
    Denied(String),
    /// The request was sent, and its outcome is unknown.
    #[error("{0}")]
    Lost(String),
}

/// The connections to the other members.
pub(crate) struct Peers {
    pub(crate) identity: Arc<Identity>,
    slots: Mutex<HashMap<(String, Lane), Slot>>,
    problems: Arc<ProblemLog>,
    stop: CancellationToken,
    faults: Arc<Faults>,
}

type Dialled = Option<Result<Arc<Connection>, (HandshakeError, Instant)>>;
type Slot = watch::Receiver<Dialled>;

impl Peers {
    pub(crate) fn new(
        identity: Arc<Identity>,
        stop: CancellationToken,
        faults: Arc<Faults>,
    ) -> Self {
        Peers {
            identity,
            slots: Mutex::default(),
            problems: Arc::default(),
            stop,
            faults,
        }
    }

    /// Sends a request and waits for the reply. Cancel safe, but a cancelled request may have been sent.
    pub(crate) async fn ask(
        &self,
        addr: &str,
        lane: Lane,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, AskError> {
        let connection = timeout_at(deadline, self.connection(addr, lane))
            .await
            .unwrap_or_else(|_| Err(AskError::NotSent(format!("{addr} does not answer"))))?;
        if request.level() > connection.level {
            return Err(AskError::Denied(format!(
                "{addr} runs an older release, which does not support this request: upgrade Primacy there"
            )));
        }
        let origin = (self.identity.origin()).filter(|_| !matches!(request, Request::Probe));
        connection.ask(addr, origin, request, deadline).await
    }

    /// Opens a dedicated connection for a watch.
    pub(crate) async fn dial(&self, addr: &str) -> Result<Link, AskError> {
        self.identity
            .dial(addr)
            .await
            .map_err(|error| ask_error(addr, error))
    }

    /// Returns the lane's connection. Connecting continues if the caller gives up, so that short deadlines cannot prevent it forever.
    async fn connection(&self, addr: &str, lane: Lane) -> Result<Arc<Connection>, AskError> {
        let mut slot = self.slot(addr, lane);
        let dialled = slot
            .wait_for(Option::is_some)
            .await
            .map(|dialled| dialled.clone());
        match dialled {
            Ok(Some(Ok(connection))) => Ok(connection),
            Ok(Some(Err((error, _)))) => Err(ask_error(addr, error)),
            Ok(None) | Err(_) => Err(AskError::NotSent("this member is stopping".into())),
        }
    }

    fn slot(&self, addr: &str, lane: Lane) -> Slot {
        let mut slots = self.slots.lock();
        let key = (addr.to_owned(), lane);
        if let Some(slot) = slots.get(&key) {
            let usable = match &*slot.borrow() {
                None => slot.has_changed().is_ok(),
                Some(Ok(connection)) => !connection.over.is_cancelled(),
                Some(Err((_, retry))) => Instant::now() < *retry,
            };
            if usable {
                return slot.clone();
            }
        }
        let slot = self.start_dialling(addr.to_owned());
        slots.insert(key, slot.clone());
        slot
    }

    fn start_dialling(&self, addr: String) -> Slot {
        let (done, slot) = watch::channel(None);
        let (identity, problems, faults) = (
            self.identity.clone(),
            self.problems.clone(),
            self.faults.clone(),
        );
        let stop = self.stop.clone();
        tokio::spawn(async move {
            let dialling = identity.dial(&addr);
            let Some(dialled) = stop.run_until_cancelled(dialling).await else {
                return;
            };
            let _ = done.send(Some(match dialled {
                Ok(link) => {
                    problems.resolve(&addr, || format!("raft: connected with {addr}"));
                    Ok(Connection::start(link, stop.child_token(), faults))
                }
                Err(error) => {
                    problems.report(&addr, format!("raft: no connection with {addr}: {error}"));
                    let pause = match error {
                        HandshakeError::Lost(_) => RECONNECT_DELAY,
                        HandshakeError::Refused(_) => REJECTED_RECONNECT_DELAY,
                    };
                    Err((error, Instant::now() + pause))
                }
            }));
        });
        slot
    }
}

fn ask_error(addr: &str, error: HandshakeError) -> AskError {
    match error {
        HandshakeError::Lost(reason) => AskError::NotSent(format!("{addr}: {reason}")),
        HandshakeError::Refused(reason) => AskError::Denied(format!("{addr}: {reason}")),
    }
}

/// A connection and its requests in flight.
struct Connection {
    queue: mpsc::Sender<Vec<u8>>,
    pending: Arc<Mutex<Pending>>,
    next_id: AtomicU64,
    over: CancellationToken,
    faults: Arc<Faults>,
    /// The peer's feature level; see [`crate::level`].
    level: u32,
}

#[derive(Default)]
struct Pending {
    replies: HashMap<u64, oneshot::Sender<Reply>>,
    /// The time of the first request since the last response.
    silent_since: Option<Instant>,
    over: bool,
}

impl Connection {
    fn start(link: Link, over: CancellationToken, faults: Arc<Faults>) -> Arc<Connection> {
        let (queue, outgoing) = mpsc::channel(QUEUE);
        let pending = Arc::new(Mutex::new(Pending::default()));
        let Link {
            receiver,
            sender,
            level,
            ..
        } = link;
        tokio::spawn({
            let (over, pending, faults) = (over.clone(), pending.clone(), faults.clone());
            async move {
                tokio::select! {
                    () = over.cancelled() => {}
                    () = write(sender, outgoing) => {}
                    () = read(receiver, &pending, &faults) => {}
                }
                over.cancel();
                let mut pending = pending.lock();
                pending.over = true;
                pending.replies.clear();
            }
        });
        Arc::new(Connection {
            queue,
            pending,
            next_id: AtomicU64::new(0),
            over,
            faults,
            level,
        })
    }

    async fn ask(
        &self,
        addr: &str,
        origin: Option<String>,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, AskError> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let budget_ms = deadline
            .saturating_duration_since(Instant::now())
            .as_millis() as u64;
        let question = serde_json::to_vec(&Question {
            id,
            budget_ms,
            origin,
            request,
        })
        .map_err(|error| AskError::NotSent(error.to_string()))?;
        let Ok(Ok(place)) = timeout_at(deadline, self.queue.reserve()).await else {
            return Err(AskError::NotSent(format!(
                "{addr}: the connection is lost or not read from"
            )));
        };
        let (reply, answered) = oneshot::channel();
        {
            let mut pending = self.pending.lock();
            if pending.over {
                return Err(AskError::NotSent(format!("{addr}: the connection is lost")));
            }
            pending.silent_since.get_or_insert_with(Instant::now);
            pending.replies.insert(id, reply);
        }
        let _guard = PendingGuard {
            id,
            pending: &self.pending,
        };
        if !self.faults.mute() {
            place.send(question);
        }
        match timeout_at(deadline, answered).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(_)) => Err(AskError::Lost(format!("{addr}: the connection was lost"))),
            Err(_) => Err(AskError::Lost(format!("{addr} did not answer in time"))),
        }
    }
}

/// Removes a pending request when dropped.
struct PendingGuard<'a> {
    id: u64,
    pending: &'a Mutex<Pending>,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending.lock().replies.remove(&self.id);
    }
}

/// Writes until the other end is gone or does not read.
async fn write(mut sender: Sender, mut outgoing: mpsc::Receiver<Vec<u8>>) {
    while let Some(frame) = outgoing.recv().await {
        if !matches!(
            timeout(STALL_TIMEOUT, sender.send_bytes(&frame)).await,
            Ok(Ok(()))
        ) {
            return;
        }
    }
}

/// Dispatches replies until the connection closes or stalls.
async fn read(mut receiver: Receiver, pending: &Mutex<Pending>, faults: &Faults) {
    loop {
        let mut frame = pin!(receiver.receive::<Response>());
        let response = loop {
            tokio::select! {
                response = &mut frame => break response,
                () = sleep(STALL_TIMEOUT) => {
                    if pending.lock().silent_since.is_some_and(|since| since.elapsed() > STALL_TIMEOUT) {
                        return;
                    }
                }
            }
        };
        let Ok(Response { id, reply }) = response else {
            return;
        };
        if faults.deaf() {
            continue;
        }
        let mut pending = pending.lock();
        pending.silent_since = None;
        if let Some(asker) = pending.replies.remove(&id) {
            // The caller may have given up meanwhile.
            let _ = asker.send(reply);
        }
    }
}
