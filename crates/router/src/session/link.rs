//! A session's connection to a server, and the router's own exchanges on it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use super::frame;
use super::parameters::Parameters;
use super::pipe::{Outgoing, Pipe};
use super::script::{Replies, Reply, Script};
use crate::login::Backend;
use crate::routes::{Order, Port, Server};
use crate::socket::Socket;
use crate::wire::{Status, response};

/// Maximum time to wait for the peer to close a connection. Closing it first could reset it, and destroy the last message.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Link {
    pub(super) server: Arc<Server>,
    /// Dropping it resets a writer's connection, so that nothing reaches a deposed primary later.
    pub(super) socket: Socket,
    pub(super) orders: watch::Receiver<Order>,
    pub(super) key: Vec<u8>,
    pub(super) has_login_trigger: bool,
}

impl Link {
    /// Also returns the parameters that the server has reported.
    pub(super) fn new(server: Arc<Server>, backend: Backend, port: Port) -> (Self, Parameters) {
        let mut parameters = Parameters::default();
        for message in &backend.greeting {
            if let Some((response::PARAMETER_STATUS, body, _)) = frame::split(message) {
                parameters.record(body);
            }
        }
        let orders = server.orders(port);
        (
            Self {
                server,
                socket: backend.socket,
                orders,
                key: backend.key,
                has_login_trigger: backend.has_login_trigger,
            },
            parameters,
        )
    }

    /// Waits until the order is [`Order::Gone`].
    pub(super) fn gone(&self) -> impl Future<Output = ()> + use<> {
        let mut orders = self.orders.clone();
        async move { drop(orders.wait_for(|order| *order == Order::Gone).await) }
    }

    /// Waits until the server is gone, or has been silent for so long that sessions leave it.
    pub(super) fn unresponsive(&self) -> impl Future<Output = ()> + use<> {
        let mut orders = self.orders.clone();
        async move { drop(orders.wait_for(|order| order.is_unresponsive()).await) }
    }

    /// Sends `last`, and ends the session on the server.
    pub(super) async fn close(mut self, last: &[u8]) {
        let unresponsive = self.unresponsive();
        tokio::select! {
            biased;
            () = unresponsive => {}
            _ = tokio::time::timeout(CLOSE_TIMEOUT, async {
                self.socket.write_all(last).await?;
                self.socket.shutdown().await?;
                self.socket.read(&mut [0]).await
            }) => {}
        }
    }
}

/// Sends the client what remains for it, and closes the connection.
pub(super) async fn part(client: &mut Socket, outgoing: &mut Outgoing, timeout: Duration) {
    if tokio::time::timeout(timeout, poll_fn(|cx| outgoing.poll_flush(cx, client)))
        .await
        .is_ok()
    {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, async {
            client.shutdown().await?;
            tokio::io::copy(client, &mut tokio::io::sink()).await
        })
        .await;
    }
}

/// Why the router's own exchange did not end at a boundary.
#[derive(Debug)]
pub(super) enum Broken {
    Lost,
    /// The session is no longer as the client left it.
    Damaged,
}

/// The router's use of a session while the server owes the client nothing.
pub(super) struct Conversation<'a> {
    pub(super) link: &'a mut Link,
    /// It passes notifications on to the client, and keeps the message with which the backend ends.
    pub(super) responses: &'a mut Pipe,
    /// What the server has reported. The client gets only the net changes.
    pub(super) parameters: Parameters,
}

impl Conversation<'_> {
    /// Runs a script that must end at a boundary.
    pub(super) async fn ask(&mut self, script: Script) -> Result<Vec<Reply>, Broken> {
        let replies = self.run(script).await?;
        match replies
            .last()
            .is_some_and(|last| last.status == Status::Idle)
        {
            true => Ok(replies),
            false => Err(Broken::Damaged),
        }
    }

    pub(super) async fn run(&mut self, script: Script) -> Result<Vec<Reply>, Broken> {
        let mut replies = Replies::new(&script);
        let mut outgoing = Outgoing::default();
        *outgoing.queue() = script.bytes;
        let gone = self.link.gone();
        tokio::select! {
            biased;
            () = gone => return Err(Broken::Lost),
            result = poll_fn(|cx| self.poll_replies(cx, &mut outgoing, &mut replies)) => result?,
        }
        Ok(replies.finish())
    }

    /// Reads while it writes: the server stops reading when its replies are not read.
    fn poll_replies(
        &mut self,
        cx: &mut Context<'_>,
        outgoing: &mut Outgoing,
        replies: &mut Replies,
    ) -> Poll<Result<(), Broken>> {
        let _ = outgoing.poll_flush(cx, &mut self.link.socket);
        while self.responses.receive(cx, &mut self.link.socket) {
            self.link.server.note_contact();
            let mut rest = &self.responses.kept[..];
            while !replies.is_complete()
                && let Some((tag, body, after)) = frame::split(rest)
                && !(after.is_empty() && frame::ends_backend(tag, body))
            {
                if tag == response::PARAMETER_STATUS {
                    self.parameters.record(body);
                } else if !replies.take(tag, body) {
                    self.responses
                        .outgoing
                        .queue()
                        .extend(&rest[..rest.len() - after.len()]);
                }
                rest = after;
            }
            self.responses
                .discard(self.responses.kept.len() - rest.len());
            if replies.is_complete() {
                return Poll::Ready(Ok(()));
            }
        }
        match self.responses.has_ended {
            true => Poll::Ready(Err(Broken::Lost)),
            false => Poll::Pending,
        }
    }
}
