//! Decides whether a primary runs that the router's clients cannot use.
//!
//! A router without a primary cannot distinguish a failover from a fault of its own network, so it asks the agents. A router that opens
//! no new connection may still have sessions that write, so it is unready sooner than it reports that writes have stopped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use primacy_model::Evidence;

use super::trials::{Fault, REPORT_DELAY};
use crate::Router;
use crate::routes::{Order, Port, Server, State};

/// Time for which sessions are held before the router asks whether there is a primary. Most pauses are shorter.
const LACK_DELAY: Duration = Duration::from_secs(1);

/// Time for which an agent's report of a primary counts. Agents respond once a second.
const PRIMARY_MAX_AGE: Duration = Duration::from_secs(2);

/// What the router reports about its clients.
#[derive(Clone, Default)]
pub(crate) struct Outage {
    pub(super) lacks_primary: bool,
    /// Why new clients should use another router.
    pub(crate) unready: Option<String>,
    /// Why no client reaches the primary.
    pub(super) stopped: Option<String>,
    pub(super) writes: Evidence,
}

/// The starts of the conditions that count only if they last.
#[derive(Default)]
pub(super) struct Watch {
    lacking_since: Option<Instant>,
    obstructed_since: Option<Instant>,
}

impl Watch {
    /// Updates the router's [`Outage`], and logs its changes. Call it several times per second.
    pub(super) fn update(&mut self, router: &Router) {
        let outage = self.judge(router);
        let before = std::mem::replace(&mut *router.routes.outage.lock(), outage.clone());
        match (&before.unready, &outage.unready) {
            (None, Some(why)) => tracing::error!("the router is not ready: {why}"),
            (Some(_), None) if !router.routes.read(State::is_holding) => {
                tracing::info!("clients can connect to the primary again");
            }
            _ => {}
        }
        match (&before.writes, &outage.writes) {
            (Evidence::Refuted(_), Evidence::Confirmed) => {
                tracing::info!("transactions commit again");
            }
            (Evidence::Confirmed | Evidence::Unknown, Evidence::Refuted(why)) => {
                tracing::error!("{why}");
            }
            _ => {}
        }
    }

    fn judge(&mut self, router: &Router) -> Outage {
        let routes = &router.routes;
        let server: Option<Arc<Server>> =
            routes.read(|state| state.servers.get(state.primary.as_ref()?).cloned());
        let order = server.as_ref().map(|it| it.order(Port::Primary));
        let writes = (server.as_ref()).map_or(Evidence::Unknown, |it| it.writes.evidence());
        let is_held = matches!(order, None | Some(Order::Hold)) && !routes.is_stopping();
        let lacks_primary = has_lasted(&mut self.lacking_since, is_held, LACK_DELAY);
        // A planned stop is no outage, and a short hold does not end one.
        let server =
            server.filter(|_| !lacks_primary && matches!(order, Some(Order::Relay | Order::Hold)));
        let obstacle = routes.read(|state| match &server {
            Some(server) => why_no_admission(state, server),
            None if lacks_primary => why_not_followed(state),
            None => None,
        });
        let is_obstructed =
            has_lasted(&mut self.obstructed_since, obstacle.is_some(), REPORT_DELAY);
        let mut unready = obstacle.filter(|_| is_obstructed);
        let stopped = match &server {
            None => unready.clone(),
            Some(server) => {
                let cause = |error| format!("new connections to {} fail: {error}", server.name);
                let mut refusal = None;
                match server.trials.fault() {
                    Some(Fault::Unreachable(error)) => unready = unready.or(Some(cause(error))),
                    // With `max_connections`, every router would be unready, and a load balancer could close the sessions that work.
                    Some(Fault::Refused(error)) => refusal = Some(cause(error)),
                    None => {}
                }
                let (clients_fail, is_unused) = (server.trials.clients_fail(), || {
                    !router.sessions.has_writer_on(server)
                });
                let stopped = match &unready {
                    Some(why) => (clients_fail || is_unused()).then(|| why.clone()),
                    None => refusal.filter(|_| clients_fail && is_unused()),
                };
                stopped.filter(|_| writes != Evidence::Confirmed)
            }
        };
        Outage {
            lacks_primary,
            unready,
            stopped,
            writes,
        }
    }
}

/// Records whether a condition holds, and returns whether it has for `delay`.
fn has_lasted(since: &mut Option<Instant>, holds: bool, delay: Duration) -> bool {
    *since = holds.then(|| since.unwrap_or_else(Instant::now));
    since.is_some_and(|it| it.elapsed() >= delay)
}

/// Returns why the router cannot check and admit clients on its primary.
fn why_no_admission(state: &State, server: &Server) -> Option<String> {
    let name = &server.name;
    match &state.directory.members.get(name)?.postgresql.error {
        Some(error) => Some(format!("the router cannot use the primary {name}: {error}")),
        None if server.admission.admits() => None,
        None => server.admission.problem(),
    }
}

/// Returns why the router does not use the primary that an agent has just seen.
fn why_not_followed(state: &State) -> Option<String> {
    let seen = state.directory.seen_primary.as_ref();
    let (name, _) = seen.filter(|(_, at)| at.elapsed() < PRIMARY_MAX_AGE)?;
    let member = state.directory.members.get(name)?;
    let error = (member.postgresql.error.as_deref()).or(member.agent.error.as_deref());
    Some(format!(
        "the router cannot use the primary {name}: {}",
        error.unwrap_or("it does not respond, or another member claims its place")
    ))
}
