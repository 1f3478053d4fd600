//! Gives a session without a server a new one.

use std::future::poll_fn;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use super::link::{Conversation, Link};
use super::obstacle::Obstacle;
use super::parameters::Parameters;
use super::pipe::{Pipe, READ_BYTES};
use super::registry::{Entry, Phase};
use super::script::Script;
use super::statements::Statement;
use super::transaction::Course;
use super::{End, Halt, Session, TERMINATE};
use crate::Router;
use crate::login::{Identity, LoginError};
use crate::routes::{Order, Port, Server, Target};
use crate::socket::Socket;
use crate::wire::Status;

/// Time before the second login on a server that is not ready. It doubles up to [`MAX_RETRY_DELAY`].
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum time for which an idle session tries to log in. It then waits for its next request.
const IDLE_LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// PostgreSQL 14 and later report this setting. After a promotion, they correct it with the first response.
const IN_HOT_STANDBY: &[u8] = b"in_hot_standby";

impl Session {
    /// Returns a server session with the same state.
    pub(super) async fn attach(&mut self, former: &Weak<Server>) -> Result<Link, End> {
        debug_assert!(
            self.tracker.is_at_boundary() || self.tracker.exchange.course != Course::Usual,
            "a move within a transaction"
        );
        let lost_at = Instant::now();
        let (router, entry) = (self.router.clone(), self.entry.clone());
        entry
            .ignores_cancels
            .store(self.tracker.exchange.course != Course::Usual, Relaxed);
        let mut place = Some(router.sessions.returns.reserve(self.port));
        let mut last_error = None;
        loop {
            let mut _turn = None;
            if !self.has_request() {
                self.end_hold(Instant::now());
                let recall = entry.cancel.notified();
                entry.set_phase(Phase::Detached);
                tokio::select! {
                    () = recall => {}
                    result = attend(&mut self.client, &mut self.requests, &mut self.responses, &entry, true) => result?,
                    turn = router.sessions.returns.turn(&router.routes, self.port), if place.is_some() => _turn = turn,
                    () = router.routes.stopping() => return Err(End::stopping()),
                }
            }
            let cancel = entry.cancel.notified();
            let is_idle = !self.has_request();
            let _precedence = (!is_idle).then(|| router.sessions.returns.go_first(self.port));
            let deadline = match is_idle {
                true => Instant::now() + IDLE_LOGIN_TIMEOUT,
                false => {
                    entry.set_phase(Phase::Held);
                    self.hold_deadline(Instant::now())
                }
            };
            let login = tokio::select! {
                result = Box::pin(log_in(&router, &self.identity, former, &mut last_error)) => Some(result?),
                Err(end) = attend(&mut self.client, &mut self.requests, &mut self.responses, &entry, false) => return Err(end),
                () = cancel, if self.tracker.exchange.course == Course::Usual => {
                    self.cancel_held().await?;
                    continue;
                }
                () = router.routes.stopping() => return Err(End::stopping()),
                () = tokio::time::sleep_until(deadline.into()) => None,
            };
            if let Some((mut link, parameters)) = login {
                let name = link.server.name.clone();
                let unresponsive = link.unresponsive();
                let restored = tokio::select! {
                    result = tokio::time::timeout_at(deadline.into(), Box::pin(self.restore(&mut link, parameters, lost_at))) => result,
                    () = unresponsive => Ok(Err(Halt::Silent)),
                };
                match restored {
                    Ok(Ok(())) => {
                        router.sessions.moves.fetch_add(1, Relaxed);
                        return Ok(link);
                    }
                    Ok(Err(Halt::End(end))) => {
                        link.close(TERMINATE).await;
                        return Err(end);
                    }
                    Ok(Err(Halt::Lost)) => {
                        last_error = Some(format!("{name} ended the connection"))
                    }
                    Ok(Err(Halt::Silent)) | Err(_) => {
                        last_error = Some(format!("{name} did not restore the session"))
                    }
                }
                self.forget_server();
                tokio::time::sleep(FIRST_RETRY_DELAY).await;
            }
            if Instant::now() >= deadline {
                if !is_idle {
                    return Err(self.hold_timeout(last_error));
                }
                place = None;
            }
        }
    }

    fn has_request(&self) -> bool {
        !self.requests.kept.is_empty() || !self.tracker.is_answered()
    }

    async fn restore(
        &mut self,
        link: &mut Link,
        parameters: Parameters,
        lost_at: Instant,
    ) -> Result<(), Halt> {
        let place = format!("to {}", link.server.name);
        let failed = |error: String| Halt::End(End::immovable(&place, "restore", error));
        if link.server.report.lock().restored_at > self.restored_at {
            return Err(Halt::End(End::restored()));
        }
        if self.entry.program.lost_locks() > self.lost_locks {
            return Err(Halt::End(self.obstructed(&place, Obstacle::SiblingLock)));
        }
        let state = &mut self.tracker.exchange.state;
        let mut conversation = Conversation {
            link,
            responses: &mut self.responses,
            parameters,
        };
        // The session may have called a routine that is newer than the router's list.
        if state.is_active {
            self.entry
                .database
                .verify(lost_at, &mut conversation)
                .await?
                .map_err(failed)?;
            state.adopt(self.entry.database.routines());
            if let Some(obstacle) = state.obstacle() {
                return Err(Halt::End(self.obstructed(&place, obstacle)));
            }
        }
        let mut script = Script::new();
        if conversation.link.has_login_trigger {
            state.snapshot.undo_login_trigger(&mut script);
        }
        state.snapshot.restore(&mut script);
        state.statements.reserve(&mut script);
        state.snapshot.restore_timeout(&mut script);
        let replies = conversation.ask(script).await?;
        let [settings, prepares @ .., last] = &replies[..] else {
            return Err(Halt::Lost);
        };
        if let Some(error) = settings.error_message().or(last.error_message()) {
            return Err(failed(error));
        }
        let names = state.snapshot.take_failed_prepares(prepares);
        if !names.is_empty() {
            names
                .into_iter()
                .for_each(|name| state.statements.insert(name, Statement::default()));
            let mut script = Script::new();
            state.statements.reserve(&mut script);
            script.sync();
            conversation.ask(script).await?;
        }
        (state.is_active, state.awaits_id) = (false, false);
        let parameters = conversation.parameters;
        // A client looks for the primary only when it connects, so it would never find the other site.
        let was_writable = state.parameters.get(IN_HOT_STANDBY) == Some(b"off")
            || self.entry.mark.lock().is_some();
        if self.port == Port::Primary && was_writable && link.server.timeline() == 0 {
            let why = "the cluster has become a standby cluster, and accepts no writes";
            return Err(Halt::End(End::immovable(&place, "demoted", why)));
        }
        state
            .parameters
            .update(parameters, self.responses.outgoing.queue());
        self.require_data(link, lost_at).await?;
        self.replace_transaction(link).await
    }

    /// Opens a block in the place of the client's transaction. In a failed one, PostgreSQL itself keeps the rest of a lost transaction
    /// from running in autocommit.
    async fn replace_transaction(&mut self, link: &mut Link) -> Result<(), Halt> {
        const REASON: &str = "this transaction was lost with its server";
        let (error, status) = match &self.tracker.exchange.course {
            Course::Lost(error) => (Some(error.clone()), Status::Failed),
            Course::Committed => (None, Status::InBlock),
            _ => return Ok(()),
        };
        let mut script = Script::new();
        script.begin();
        if error.is_some() {
            script.fail(REASON);
        }
        script.sync();
        if self.insert(link, script).await?.status != status {
            return Err(Halt::Lost);
        }
        self.tracker.exchange.state.transaction_lock = None;
        if let Some(error) = error
            && self
                .tracker
                .exchange
                .fail_open_requests(&error, self.responses.outgoing.queue())
        {
            let mut script = Script::inserted();
            script.fail(REASON);
            self.insert(link, script.flush()).await?;
        }
        Ok(())
    }
}

/// Serves a client without a server. Fails when the client has left. With `until_request`, returns when a request has begun to arrive.
async fn attend(
    client: &mut Socket,
    requests: &mut Pipe,
    responses: &mut Pipe,
    entry: &Entry,
    until_request: bool,
) -> Result<(), End> {
    poll_fn(|cx| {
        let _ = responses.outgoing.poll_flush(cx, client);
        while requests.kept.len() < READ_BYTES && requests.receive(cx, client) {}
        if requests.kept.starts_with(&TERMINATE[..1])
            || requests.has_ended && !requests.kept.ends_with(TERMINATE)
        {
            return Poll::Ready(Err(End::Left));
        }
        if requests.kept.is_empty() {
            return Poll::Pending;
        }
        entry.set_phase(Phase::Held);
        if until_request {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    })
    .await
}

/// Logs in, possibly while the server is still being promoted, and waits until it takes requests or is being drained.
async fn log_in(
    router: &Router,
    identity: &Identity,
    former: &Weak<Server>,
    last_error: &mut Option<String>,
) -> Result<(Link, Parameters), End> {
    let (port, mut delay, mut failed) = (identity.port, FIRST_RETRY_DELAY, Weak::new());
    loop {
        // An open transaction may be waiting for a released session, whose request can pass a hold only with a backend.
        let passing = async {
            let server = former.upgrade()?;
            server
                .wait_for_drain(|drain| drain.is_some_and(|it| it.passes))
                .await;
            Some(server)
        };
        let target = tokio::select! {
            biased;
            target = router.routes.target_after(port, &failed) => target,
            Some(server) = passing => Target::new(server, port),
        };
        let mut orders = target.server.orders(port);
        let is_useless =
            |order: &Order| order.is_unresponsive() || matches!(order, Order::Leave { .. });
        let login = tokio::select! {
            login = identity.log_in(router, &target) => login,
            () = async { drop(orders.wait_for(is_useless).await) } => Err(LoginError::Retry("it is no longer available".into())),
        };
        let name = &target.server.name;
        match login {
            Ok(backend) => {
                let (link, parameters) = Link::new(target.server.clone(), backend, port);
                let is_usable = |order: &Order| matches!(order, Order::Relay | Order::Drain { .. });
                let order = orders
                    .wait_for(|order| is_usable(order) || is_useless(order))
                    .await
                    .map(|order| *order);
                if order.as_ref().is_ok_and(is_usable) {
                    return Ok((link, parameters));
                }
                link.close(TERMINATE).await;
            }
            Err(LoginError::Refused(error)) => {
                return Err(End::immovable(&format!("to {name}"), "login", error));
            }
            Err(LoginError::Changed(error)) => {
                return Err(End::immovable(&format!("to {name}"), "defaults", error));
            }
            Err(LoginError::Retry(error)) => *last_error = Some(format!("{name}: {error}")),
        }
        failed = Arc::downgrade(&target.server);
        tokio::time::sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(delay * 2);
    }
}
