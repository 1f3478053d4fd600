//! The servers that sessions may use, and what sessions must do on each.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use primacy_config::RouterConfig;
use tokio::sync::watch;

pub(crate) use primacy_model::routing::Port;

use crate::lineage::Lineage;
use crate::members::{Directory, Outage};
pub(crate) use crate::server::Server;
use crate::topology::Topology;

/// Time for which a router must reach nothing before it refuses logins at once. It outlasts the router's start, and a lost packet.
const CUT_OFF_DELAY: Duration = Duration::from_secs(5);

/// What the sessions of one port must do on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Forward all requests.
    Relay,
    /// Forward no new transaction: the server is silent, may be deposed, or is not promoted yet.
    Hold,
    /// Hold, and probe each session: the server is about to stop.
    Drain { round: u64 },
    /// Move at the next boundary. A session that cannot move, or stays in a transaction, is closed if `lags` is set.
    Leave { lags: bool },
    /// Move at the next boundary, and ask the server nothing: it is silent. A session that cannot move is held.
    Escape,
    /// Write nothing more: the server has stopped or was deposed. This order is final.
    Gone,
    /// Close at the next boundary: the router is stopping, or a restore replaces the data.
    Close,
}

impl Order {
    /// Returns whether it is useless to wait for a response of the server.
    pub(crate) fn is_unresponsive(self) -> bool {
        matches!(self, Self::Escape | Self::Gone)
    }
}

/// A server for a session.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) server: Arc<Server>,
    /// The session gets `default_transaction_read_only=on`. It does so on a replica too, which may be promoted.
    pub(crate) read_only: bool,
}

impl Target {
    pub(crate) fn new(server: Arc<Server>, port: Port) -> Self {
        let read_only = port == Port::Read;
        Target { server, read_only }
    }
}

/// What the router knows about the cluster.
pub(crate) struct State {
    pub(crate) topology: Topology,
    pub(crate) lineage: Lineage,
    pub(crate) directory: Directory,
    pub(crate) servers: BTreeMap<String, Arc<Server>>,
    pub(crate) primary: Option<String>,
    has_had_primary: bool,
    /// The last time at which the router had a server, or could expect one.
    in_touch_at: Instant,
    /// The router's stop has waited long enough for open transactions.
    is_abandoning: bool,
}

impl State {
    /// Returns whether the primary port has no server that gets requests.
    pub(crate) fn is_holding(&self) -> bool {
        let primary = self
            .primary
            .as_ref()
            .and_then(|name| self.servers.get(name));
        primary.is_none_or(|server| server.order(Port::Primary) != Order::Relay)
    }
}

pub(crate) struct Routes {
    state: Mutex<State>,
    /// Signals each update. Sessions do not wait for it, because updates are frequent.
    updates: watch::Sender<()>,
    targets: [watch::Sender<Vec<Arc<Server>>>; 2],
    is_stopping: watch::Sender<bool>,
    is_cut_off: watch::Sender<bool>,
    pub(crate) outage: Mutex<Outage>,
    hold_timeout: Duration,
    /// The address to which the primary port is bound.
    listen: SocketAddr,
}

impl Routes {
    pub(crate) fn new(config: &RouterConfig, listen: SocketAddr) -> Self {
        Routes {
            state: Mutex::new(State {
                topology: Topology::new(config.max_lag),
                lineage: Lineage::default(),
                directory: Directory::new(config.scope.clone()),
                servers: BTreeMap::new(),
                primary: None,
                has_had_primary: false,
                in_touch_at: Instant::now(),
                is_abandoning: false,
            }),
            updates: watch::Sender::default(),
            targets: Default::default(),
            is_stopping: watch::Sender::new(false),
            is_cut_off: watch::Sender::new(false),
            outage: Mutex::default(),
            hold_timeout: config.hold_timeout,
            listen,
        }
    }

    /// Waits for a server whose order is `Relay`, or `Hold` because it is being promoted. The caller limits the wait.
    pub(crate) async fn target(&self, port: Port) -> Target {
        let mut targets = self.targets[port as usize].subscribe();
        loop {
            // The references to a server count its sessions, including those that are still logging in.
            let least_used = targets
                .borrow_and_update()
                .iter()
                .min_by_key(|it| Arc::strong_count(it))
                .cloned();
            if let Some(server) = least_used {
                return Target::new(server, port);
            }
            // The sender lives as long as `self`.
            let _ = targets.changed().await;
        }
    }

    /// Chooses the server for the next try after a failed login. A full replica would stay the least used one, so each gets its turn.
    pub(crate) async fn target_after(&self, port: Port, failed: &Weak<Server>) -> Target {
        let next = {
            let targets = self.targets[port as usize].borrow();
            let position = targets
                .iter()
                .position(|it| Arc::as_ptr(it) == failed.as_ptr());
            position.map(|it| Arc::clone(&targets[(it + 1) % targets.len()]))
        };
        match next {
            Some(server) => Target::new(server, port),
            None => self.target(port).await,
        }
    }

    /// Waits for a server that takes requests.
    pub(crate) async fn ready_target(&self, port: Port) -> Arc<Server> {
        loop {
            let server = self.target(port).await.server;
            if server
                .orders(port)
                .wait_for(|order| *order != Order::Hold)
                .await
                .is_ok_and(|order| *order == Order::Relay)
            {
                return server;
            }
            // The targets change just after the orders.
            tokio::task::yield_now().await;
        }
    }

    pub(crate) fn primary_name(&self) -> Option<String> {
        self.state.lock().primary.clone()
    }

    pub(crate) fn is_primary(&self, server: &Server) -> bool {
        self.state.lock().primary.as_ref() == Some(&server.name)
    }

    /// Waits until the servers that new sessions of a port may use no longer include this one.
    pub(crate) async fn dropped_target(&self, port: Port, server: &Arc<Server>) {
        let mut targets = self.targets[port as usize].subscribe();
        let is_dropped = |all: &Vec<Arc<Server>>| !all.iter().any(|it| Arc::ptr_eq(it, server));
        // The sender lives as long as `self`.
        let _ = targets.wait_for(is_dropped).await;
    }

    /// Waits until the router has no server, and no prospect of one.
    pub(crate) async fn cut_off(&self) {
        // The sender lives as long as `self`.
        let _ = self.is_cut_off.subscribe().wait_for(|it| *it).await;
    }

    /// Returns why a client should use another router. A failover is no reason, because every router would have it.
    pub(crate) fn why_unready(&self) -> Option<String> {
        let outage = self.outage.lock().unready.clone();
        let state = self.state.lock();
        let primary = state.primary.as_ref().and_then(|name| {
            state
                .servers
                .get(name)
                .zip(state.directory.members.get(name))
        });
        let why = match primary {
            _ if self.is_stopping() => return Some("stopping".to_owned()),
            _ if !state.has_had_primary => "it has not reached a primary yet",
            _ if *self.is_cut_off.borrow() => "it reaches no member",
            _ if state.directory.is_uninformed(CUT_OFF_DELAY) => {
                "it can use no agent, and would not follow a failover"
            }
            Some((server, member))
                if server.order(Port::Primary) == Order::Relay
                    && !(member.postgresql.is_up && server.admission.admits()) =>
            {
                "it cannot admit clients to the primary"
            }
            _ => return outage,
        };
        Some(outage.map_or_else(|| why.to_owned(), |cause| format!("{why}: {cause}")))
    }

    /// Describes the lines of the primary's `pg_hba.conf` whose clients cannot use this router.
    pub(crate) fn blocked_rules(&self) -> Vec<String> {
        let state = self.state.lock();
        let primary = state.primary.as_ref().and_then(|it| state.servers.get(it));
        primary.map_or_else(Vec::new, |it| it.admission.blocked_rules())
    }

    pub(crate) async fn ready(&self) {
        let mut updates = self.updates.subscribe();
        while self.why_unready().is_some() {
            // The sender lives as long as `self`.
            let _ = updates.changed().await;
        }
    }

    /// Makes the sessions that outlast a stop give up their servers, so that their clients get an error.
    pub(crate) fn abandon(&self) {
        self.update(|state, _| state.is_abandoning = true);
    }

    /// Returns the number of servers that new sessions of a port may use.
    pub(crate) fn target_count(&self, port: Port) -> usize {
        self.targets[port as usize].borrow().len()
    }

    /// Explains to a client why there is no target, naming the members that cannot be reached. The client may not be authenticated, so
    /// only the log has the errors.
    pub(crate) fn why_no_target(&self, port: Port) -> String {
        let state = self.state.lock();
        let mut reason = match (&state.primary, port) {
            _ if self.is_stopping() => return "the router is stopping".to_owned(),
            (Some(name), _) => {
                format!("the primary {name} is silent, is stopping, or is being replaced")
            }
            (None, Port::Primary) => "the router knows no primary".to_owned(),
            (None, Port::Read) => "the router knows no primary and no usable replica".to_owned(),
        };
        let unreachable = state.directory.unreachable();
        if !unreachable.is_empty() {
            reason += &format!("; it cannot use {} (see its log)", unreachable.join(", "));
        }
        reason
    }

    /// Orders all sessions to close, and returns the time that they have for it.
    pub(crate) fn stop(&self) -> Duration {
        self.is_stopping.send_replace(true);
        self.update(|state, _| state.directory.drain_timeout)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    /// Waits until the router is stopping. A session without a server gets no [`Order::Close`].
    pub(crate) async fn stopping(&self) {
        // The sender lives as long as `self`.
        let _ = self.is_stopping.subscribe().wait_for(|it| *it).await;
    }

    /// Returns `router.hold_timeout`.
    pub(crate) fn hold_timeout(&self) -> Duration {
        self.hold_timeout
    }

    /// Returns the addresses of the other routers of the cluster.
    pub(crate) fn other_routers(&self) -> Vec<SocketAddr> {
        let own = self.address();
        let mut routers = self.state.lock().directory.routers();
        routers.retain(|address| *address != own && !address.ip().is_unspecified());
        routers
    }

    /// Returns the address at which other hosts reach the primary port.
    pub(crate) fn address(&self) -> SocketAddr {
        if !self.listen.ip().is_unspecified() {
            return self.listen;
        }
        let state = self.state.lock();
        let seen = state.servers.values().filter_map(|it| it.local_address());
        let ip = seen.min_by_key(IpAddr::is_loopback);
        SocketAddr::new(ip.unwrap_or(self.listen.ip()), self.listen.port())
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state.lock())
    }

    pub(crate) async fn wait_until(&self, condition: impl Fn(&State) -> bool) {
        let mut updates = self.updates.subscribe();
        while !self.read(&condition) {
            // The sender lives as long as `self`.
            let _ = updates.changed().await;
        }
    }

    /// Applies an event, and publishes the resulting orders and targets.
    pub(crate) fn update<T>(&self, apply: impl FnOnce(&mut State, Instant) -> T) -> T {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let now = Instant::now();
        let result = apply(state, now);
        let plan = state.topology.decide(now);
        if let Some((name, server)) =
            (plan.primary.as_ref()).and_then(|name| state.servers.get_key_value(name))
        {
            state.lineage.follow(name);
            server.commits.set_generation(state.lineage.generation());
        }
        // Writes to an old primary must end before any session can use the new one.
        for (_, gone) in state
            .servers
            .extract_if(.., |name, _| !plan.orders.contains_key(name))
        {
            gone.publish([Order::Gone; 2], None);
        }
        for (name, server) in &state.servers {
            *server.report.lock() = state.directory.report(name);
            let orders = match self.is_stopping() {
                true if state.is_abandoning => [Order::Gone; 2],
                true => [Order::Close; 2],
                false if server.report.lock().is_discarded => [Order::Close; 2],
                false => plan.orders[name],
            };
            server.publish(orders, state.topology.drain(name));
        }
        for (sender, names) in self.targets.iter().zip(&plan.targets) {
            let servers = names.iter().filter_map(|name| state.servers.get(name));
            let servers = servers.filter(|it| it.order(Port::Primary) != Order::Close);
            sender.send_if_modified(|targets| {
                let differs = !targets
                    .iter()
                    .map(Arc::as_ptr)
                    .eq(servers.clone().map(Arc::as_ptr));
                if differs {
                    *targets = servers.cloned().collect();
                }
                differs
            });
        }
        state.has_had_primary |= plan.primary.is_some();
        let can_expect_one = state.directory.reaches_an_agent()
            && (state.has_had_primary || !state.servers.is_empty());
        if can_expect_one || plan.targets.iter().any(|names| !names.is_empty()) {
            state.in_touch_at = now;
        }
        let is_cut_off = now >= state.in_touch_at + CUT_OFF_DELAY;
        self.is_cut_off
            .send_if_modified(|was| std::mem::replace(was, is_cut_off) != is_cut_off);
        let old = std::mem::replace(&mut state.primary, plan.primary.clone());
        drop(guard);
        self.updates.send_replace(());
        match (old, plan.primary) {
            (old, Some(new)) if old.as_ref() != Some(&new) => {
                tracing::info!("the primary is {new}")
            }
            (Some(old), None) => {
                tracing::info!("the primary {old} is gone: sessions wait for the next one")
            }
            _ => {}
        }
        result
    }
}
