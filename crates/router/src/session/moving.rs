//! Gives a session without a server a new one. That happens at its next request, so idle sessions do not compete with active ones.

use std::future::poll_fn;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::{Duration, Instant};

use super::link::{Broken, Conversation, Link};
use super::obstacle::Obstacle;
use super::pipe::{Pipe, READ_BYTES};
use super::registry::Phase;
use super::script::Script;
use super::state::Parameters;
use super::{End, Session, TERMINATE};
use crate::Router;
use crate::login::{Identity, LoginError};
use crate::routes::{Order, Port};
use crate::socket::Socket;

/// Time before the second login on a server that is not ready. It doubles up to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

impl Session {
    /// Waits for the client's next request, and returns a server session with the same state.
    pub(super) async fn attach(&mut self) -> Result<Link, End> {
        let lost_at = Instant::now();
        let (router, entry) = (self.router.clone(), self.entry.clone());
        let mut last_error = None;
        loop {
            if self.requests.kept.is_empty() {
                self.end_hold(Instant::now());
                entry.set_phase(Phase::Detached);
            }
            tokio::select! {
                result = attend(&mut self.client, &mut self.requests, &mut self.responses, true) => result?,
                () = router.routes.stopping() => return Err(End::stopping()),
            }
            let cancel = entry.cancel.notified();
            entry.set_phase(Phase::Held);
            let deadline = self.hold_deadline(Instant::now()).into();
            let (mut link, parameters) = tokio::select! {
                result = Box::pin(log_in(&router, &self.identity, self.port, &mut last_error)) => result?,
                Err(end) = attend(&mut self.client, &mut self.requests, &mut self.responses, false) => return Err(end),
                () = cancel => {
                    self.cancel_held();
                    continue;
                }
                () = router.routes.stopping() => return Err(End::stopping()),
                () = tokio::time::sleep_until(deadline) => return Err(self.hold_timeout(last_error)),
            };
            match tokio::time::timeout_at(
                deadline,
                Box::pin(self.restore(&mut link, parameters, lost_at)),
            )
            .await
            {
                Ok(Ok(Ok(()))) => {
                    router.sessions.moves.fetch_add(1, Relaxed);
                    return Ok(link);
                }
                Ok(Ok(Err(end))) => {
                    link.close(TERMINATE).await;
                    return Err(end);
                }
                Ok(Err(_)) => {
                    self.forget_server();
                    last_error = Some(format!("{} ended the connection", link.server.name));
                    tokio::time::sleep(FIRST_RETRY_DELAY).await;
                }
                Err(_) => {
                    return Err(self.hold_timeout(Some(format!(
                        "{} did not restore the session",
                        link.server.name
                    ))));
                }
            }
        }
    }

    async fn restore(
        &mut self,
        link: &mut Link,
        parameters: Parameters,
        lost_at: Instant,
    ) -> Result<Result<(), End>, Broken> {
        let place = format!("to {}", link.server.name);
        let failed = |error: String| Ok(Err(End::immovable(&place, "restore", error)));
        let state = &mut self.tracker.exchange.state;
        let mut conversation = Conversation {
            link,
            responses: &mut self.responses,
            parameters,
        };
        // The session may have called a routine that is newer than the router's list.
        if state.is_active {
            if let Err(error) = self.database.verify(lost_at, &mut conversation).await? {
                return failed(error);
            }
            state.adopt(self.database.routines());
            if let Some(obstacle) = state.obstacle() {
                return Ok(Err(End::obstructed(&place, obstacle)));
            }
        }
        let mut script = Script::new();
        state.snapshot.restore(&mut script);
        state.statements.prepare(&mut script);
        state.snapshot.restore_timeout(&mut script);
        let replies = conversation.ask(script).await?;
        let [settings, statements @ .., timeout] = &replies[..] else {
            return Err(Broken::Damaged);
        };
        if let Some(error) = settings.error.clone().or(timeout.error.clone()) {
            return failed(error);
        }
        if state.statements.check(statements) {
            let mut script = Script::new();
            state.statements.prepare(&mut script);
            if state.statements.check(&conversation.ask(script).await?) {
                return Ok(Err(End::obstructed(&place, Obstacle::Statement)));
            }
        }
        state.is_active = false;
        let mut changes = Vec::new();
        state
            .parameters
            .update(conversation.parameters, &mut changes);
        self.responses.outgoing.queue().extend(changes);
        Ok(Ok(()))
    }
}

/// Serves a client without a server. Fails when the client has left. With `until_request`, returns when a request has begun to arrive.
async fn attend(
    client: &mut Socket,
    requests: &mut Pipe,
    responses: &mut Pipe,
    until_request: bool,
) -> Result<(), End> {
    poll_fn(|cx| {
        let _ = responses.outgoing.poll_flush(cx, client);
        while requests.kept.len() < READ_BYTES && requests.receive(cx, client) {}
        if requests.kept.starts_with(&TERMINATE[..1])
            || requests.has_ended && !requests.kept.ends_with(TERMINATE)
        {
            Poll::Ready(Err(End::Left))
        } else if until_request && !requests.kept.is_empty() {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    })
    .await
}

/// Logs in, possibly while the server is still being promoted, and waits until it takes requests.
async fn log_in(
    router: &Router,
    identity: &Identity,
    port: Port,
    last_error: &mut Option<String>,
) -> Result<(Link, Parameters), End> {
    let mut delay = FIRST_RETRY_DELAY;
    loop {
        let target = router.routes.target(port).await;
        let mut orders = target.server.orders(port);
        let is_useless = |order: &Order| matches!(order, Order::Gone | Order::Leave { .. });
        let login = tokio::select! {
            login = identity.log_in(router, &target) => login,
            () = async { drop(orders.wait_for(is_useless).await) } => Err(LoginError::Retry("it is no longer available".into())),
        };
        let name = &target.server.name;
        match login {
            Ok(backend) => {
                let (link, parameters) = Link::new(target.server.clone(), backend, port);
                let order = orders
                    .wait_for(|order| *order == Order::Relay || is_useless(order))
                    .await
                    .map(|order| *order);
                if matches!(order, Ok(Order::Relay)) {
                    return Ok((link, parameters));
                }
                link.close(TERMINATE).await;
            }
            Err(LoginError::Refused(error)) => {
                return Err(End::immovable(&format!("to {name}"), "login", error));
            }
            Err(LoginError::Retry(error)) => *last_error = Some(format!("{name}: {error}")),
        }
        tokio::time::sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(delay * 2);
    }
}
