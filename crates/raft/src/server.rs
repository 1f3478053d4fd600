//! Serves connections from members and clients.

use std::sync::Arc;
use std::time::Duration;

use primacy_dcs::WatchEvent;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, interval, sleep, timeout};

use crate::core::{Core, unavailable};
use crate::frame::{Receiver, Sender};
use crate::handshake::{HandshakeError, Identity, Link};
use crate::machine::{Event, Item};
use crate::message::{Question, Reply, Request, Response};
use crate::reports::ProblemLog;

/// Connections at a time: three lanes for each of a handful of members, and many clients.
const MAX_CONNECTIONS: usize = 512;

/// Maximum concurrent requests per connection.
const MAX_IN_FLIGHT: usize = 256;

/// Replies of one connection that wait to be written.
const QUEUE: usize = 64;

/// Maximum time without a request before a connection is closed. The peer reconnects when needed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum time to write a frame. It allows for the largest frame on a slow link.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time between keepalives on a watch.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time for a request, regardless of the sender's budget.
const MAX_BUDGET: Duration = Duration::from_secs(300);

/// Serves until the member stops.
pub(crate) async fn serve(core: Arc<Core>, identity: Arc<Identity>, listener: TcpListener) {
    let mut places = primacy_net::Places::new("the embedded store", MAX_CONNECTIONS);
    let problems = Arc::new(ProblemLog::default());
    loop {
        let accepted = tokio::select! {
            () = core.stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file descriptors, most likely: others may be closed meanwhile.
                problems.report(
                    "accept",
                    format!("raft: cannot accept connections: {error}"),
                );
                sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some(place) = core.stop.run_until_cancelled(places.admit(peer)).await else {
            return;
        };
        let (core, identity, problems) = (core.clone(), identity.clone(), problems.clone());
        core.tasks.clone().spawn(async move {
            let stop = core.stop.clone();
            stop.run_until_cancelled(async {
                let Some(met) = place.hold(meet(&identity, stream)).await else {
                    return;
                };
                place.set_busy();
                match met {
                    Ok(link) => {
                        problems.resolve(&peer.ip().to_string(), || {
                            format!("raft: accepted a connection from {peer}")
                        });
                        serve_connection(core, link).await;
                    }
                    Err(HandshakeError::Lost(_)) => {}
                    Err(HandshakeError::Refused(reason)) => {
                        let what =
                            format!("raft: refused a connection from {}: {reason}", peer.ip());
                        problems.report(&peer.ip().to_string(), what);
                    }
                }
            })
            .await;
        });
    }
}

async fn meet(identity: &Identity, stream: TcpStream) -> Result<Link, HandshakeError> {
    identity.welcome(stream).await
}

/// Serves the requests of one connection.
async fn serve_connection(core: Arc<Core>, link: Link) {
    let Link {
        mut receiver,
        sender,
        member,
        ..
    } = link;
    let member: Option<Arc<str>> = member.map(Arc::from);
    let (replies, outgoing) = mpsc::channel::<Response>(QUEUE);
    let faults = core.faults.clone();
    let places = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
    let mut sender = Some(sender);
    let mut outgoing = Some(outgoing);
    loop {
        let Ok(Ok(question)) = timeout(IDLE_TIMEOUT, receiver.receive::<Question<Request>>()).await
        else {
            return;
        };
        if faults.deaf() {
            continue;
        }
        let Question {
            id,
            budget_ms,
            origin,
            request,
        } = question;
        let refusal = core.wrong_store(origin.as_deref());
        if refusal.is_none()
            && let Request::Watch { prefix } = request
        {
            // A connection is for one watch, or for everything else.
            if let Some(sender) = sender.take() {
                serve_watch(core, id, prefix, receiver, sender).await;
            }
            return;
        }
        if let (Some(sender), Some(outgoing)) = (sender.take(), outgoing.take()) {
            core.tasks.spawn(
                core.stop
                    .clone()
                    .run_until_cancelled_owned(write(sender, outgoing)),
            );
        }
        let Ok(place) = places.clone().acquire_owned().await else {
            return;
        };
        let (core, member, replies, faults) = (
            core.clone(),
            member.clone(),
            replies.clone(),
            faults.clone(),
        );
        core.tasks.clone().spawn(async move {
            let budget = Duration::from_millis(budget_ms).min(MAX_BUDGET);
            let deadline = Instant::now() + budget;
            let answering = async {
                match refusal {
                    Some(reason) => unavailable(reason),
                    None => core.answer(member.as_deref(), request, deadline).await,
                }
            };
            // After this time the sender has stopped waiting.
            let answered = core
                .stop
                .run_until_cancelled(timeout(budget + KEEPALIVE_INTERVAL, answering))
                .await;
            if let Some(Ok(reply)) = answered
                && !faults.mute()
            {
                // The sender may have disconnected.
                let _ = replies.send(Response { id, reply }).await;
            }
            drop(place);
        });
    }
}

async fn write(mut sender: Sender, mut outgoing: mpsc::Receiver<Response>) {
    while let Some(response) = outgoing.recv().await {
        if !matches!(
            timeout(WRITE_TIMEOUT, sender.send(&response)).await,
            Ok(Ok(()))
        ) {
            return;
        }
    }
}

/// Sends changes to a client until it disconnects.
async fn serve_watch(
    core: Arc<Core>,
    id: u64,
    prefix: String,
    mut receiver: Receiver,
    mut sender: Sender,
) {
    let mut events = core.watch(&prefix);
    let mut alive = interval(KEEPALIVE_INTERVAL);
    let hung_up = async { while receiver.receive::<Question<Request>>().await.is_ok() {} };
    let feeding = async {
        loop {
            let reply = tokio::select! {
                event = events.recv() => match event {
                    Some(WatchEvent::Put(entry)) => Reply::Changed(Event::Put(
                        entry.key,
                        Item {
                            value: crate::command::Blob(entry.value),
                            version: entry.version.0,
                            lease: entry.lease.map(|session| session.0),
                        },
                    )),
                    Some(WatchEvent::Delete { key }) => Reply::Changed(Event::Delete(key)),
                    // This store does not count its revisions.
                    Some(WatchEvent::Reached(_)) => continue,
                    Some(WatchEvent::Resync) => Reply::Resync,
                    None => return,
                },
                _ = alive.tick() => match core.obstacle() {
                    Some(reason) => unavailable(reason),
                    None => Reply::Alive,
                },
            };
            if core.faults.mute() {
                continue;
            }
            if !matches!(
                timeout(WRITE_TIMEOUT, sender.send(&Response { id, reply })).await,
                Ok(Ok(()))
            ) {
                return;
            }
        }
    };
    tokio::select! {
        () = hung_up => {}
        () = feeding => {}
    }
}
