//! The servers that sessions may use, and what sessions must do on each.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use primacy_config::RouterConfig;
use tokio::sync::watch;

pub(crate) use primacy_model::routing::Port;

use crate::members::{Connector, Directory, Facts};
use crate::topology::Topology;

/// Delay before a login tests whether a server runs. A crashed backend closes its socket just before the postmaster notices the crash.
const LOGIN_CHECK_DELAY: Duration = Duration::from_millis(10);

/// What the sessions of one port must do on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Forward all requests.
    Relay,
    /// Forward no new transaction: the server is silent, may be deposed, or is not promoted yet.
    Hold,
    /// Hold, and probe each session: the server is about to stop.
    Drain { round: u64 },
    /// Move at the next boundary. A session that cannot move stays, unless `lags` is set.
    Leave { lags: bool },
    /// Write nothing more: the server has stopped or was deposed. This order is final.
    Gone,
    /// Close at the next boundary: the router is stopping.
    Close,
}

/// One run of a member's PostgreSQL. After [`Order::Gone`], the same member gets a new value.
pub(crate) struct Server {
    /// The member's name.
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) version_num: u32,
    /// The login's cache of this server's `pg_hba.conf`, and its pending lookups.
    pub(crate) admission: crate::login::Admission,
    local_address: Option<IpAddr>,
    orders: [watch::Sender<Order>; 2],
    has_contact: AtomicBool,
    is_hba_readable: AtomicBool,
    control: Mutex<Option<Arc<tokio_postgres::Client>>>,
    connector: Arc<Connector>,
    /// The start and the result of the last login that tested whether the server runs.
    last_check: tokio::sync::Mutex<Option<(Instant, bool)>>,
}

impl Server {
    pub(crate) fn new(name: &str, facts: &Facts, connector: Arc<Connector>) -> Self {
        Server {
            name: name.to_owned(),
            host: facts.host.clone(),
            port: facts.port,
            version_num: facts.version_num,
            admission: crate::login::Admission::default(),
            local_address: facts.local_address,
            orders: [Order::Hold; 2].map(watch::Sender::new),
            has_contact: AtomicBool::new(false),
            is_hba_readable: AtomicBool::new(false),
            control: Mutex::new(None),
            connector,
            last_check: tokio::sync::Mutex::new(None),
        }
    }

    pub(crate) fn orders(&self, port: Port) -> watch::Receiver<Order> {
        self.orders[port as usize].subscribe()
    }

    pub(crate) fn order(&self, port: Port) -> Order {
        *self.orders[port as usize].borrow()
    }

    pub(crate) fn has_sessions(&self) -> bool {
        self.orders.iter().any(|it| it.receiver_count() > 0)
    }

    /// Records that the server sent bytes. Sessions call it for each read, so it takes no lock and reads no clock.
    pub(crate) fn note_contact(&self) {
        // A store on each call would move the cache line between the threads.
        if !self.has_contact.load(Ordering::Relaxed) {
            self.has_contact.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether the server has sent bytes since the last call.
    pub(crate) fn take_contact(&self) -> bool {
        self.has_contact.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the server still runs and accepts logins. A session asks after its backend has ended, and gets `false` if the server is shutting down.
    ///
    /// The control connection cannot show this, because a shutdown signals one backend after the other. The postmaster refuses logins
    /// before it signals the first one. Concurrent callers share a login.
    pub(crate) async fn is_running(&self) -> bool {
        let earliest = Instant::now() + LOGIN_CHECK_DELAY;
        let check = async {
            let mut last = self.last_check.lock().await;
            if let Some((_, is_running)) = last.filter(|(start, _)| *start >= earliest) {
                return is_running;
            }
            tokio::time::sleep(LOGIN_CHECK_DELAY).await;
            let start = Instant::now();
            let is_running = Box::pin(self.connector.is_running(&self.host, self.port)).await;
            *last = Some((start, is_running));
            is_running
        };
        let mut orders = self.orders(Port::Primary);
        tokio::select! {
            biased;
            _ = orders.wait_for(|order| *order == Order::Gone) => false,
            is_running = check => is_running,
        }
    }

    /// Returns the control connection, in database `postgres`, or `None` while it is being opened again.
    pub(crate) fn control(&self) -> Option<Arc<tokio_postgres::Client>> {
        self.control.lock().clone()
    }

    pub(crate) fn set_control(&self, client: Option<Arc<tokio_postgres::Client>>) {
        *self.control.lock() = client;
    }

    /// Returns the router's address as this server sees it.
    pub(crate) fn local_address(&self) -> Option<IpAddr> {
        self.local_address
    }

    /// Returns whether the member's agent found no quoted keyword in `pg_hba.conf`.
    pub(crate) fn is_hba_readable(&self) -> bool {
        self.is_hba_readable.load(Ordering::Relaxed)
    }

    /// Wakes the sessions only if their order changes.
    fn publish(&self, orders: [Order; 2]) {
        for (sender, new) in self.orders.iter().zip(orders) {
            sender.send_if_modified(|order| std::mem::replace(order, new) != new);
        }
    }
}

/// A server for a session.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) server: Arc<Server>,
    /// The session gets `default_transaction_read_only=on`. It does so on a replica too, which may be promoted.
    pub(crate) read_only: bool,
}

/// What the router knows about the cluster.
pub(crate) struct State {
    pub(crate) topology: Topology,
    pub(crate) directory: Directory,
    pub(crate) servers: BTreeMap<String, Arc<Server>>,
    pub(crate) primary: Option<String>,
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
    hold_timeout: Duration,
    /// The address to which the primary port is bound.
    listen: SocketAddr,
}

impl Routes {
    pub(crate) fn new(config: &RouterConfig, listen: SocketAddr) -> Self {
        Routes {
            state: Mutex::new(State {
                topology: Topology::new(config.max_lag),
                directory: Directory::new(config.scope.clone()),
                servers: BTreeMap::new(),
                primary: None,
            }),
            updates: watch::Sender::default(),
            targets: Default::default(),
            is_stopping: watch::Sender::new(false),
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
                let read_only = port == Port::Read;
                return Target { server, read_only };
            }
            // The sender lives as long as `self`.
            let _ = targets.changed().await;
        }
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
        let seen = state.servers.values().filter_map(|it| it.local_address);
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
        // Writes to an old primary must end before any session can use the new one.
        for (_, gone) in state
            .servers
            .extract_if(.., |name, _| !plan.orders.contains_key(name))
        {
            gone.publish([Order::Gone; 2]);
        }
        for (name, server) in &state.servers {
            let is_hba_readable = state.directory.is_hba_readable(name);
            server
                .is_hba_readable
                .store(is_hba_readable, Ordering::Relaxed);
            server.publish(match self.is_stopping() {
                true => [Order::Close; 2],
                false => plan.orders[name],
            });
        }
        for (sender, names) in self.targets.iter().zip(&plan.targets) {
            let servers = names.iter().filter_map(|name| state.servers.get(name));
            let servers = servers.filter(|_| !self.is_stopping());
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
