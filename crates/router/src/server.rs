//! One run of a member's PostgreSQL, as all sessions share it.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use primacy_model::routing::{DrainNotice, HbaHistory};
use tokio::sync::watch;

use crate::login_check::LoginCheck;
use crate::members::{Commits, Connector, Facts, Sighting, Trials, Writes};
use crate::routes::{Order, Port};

/// What the member's agent has last reported about the server.
#[derive(Clone, Default)]
pub(crate) struct Report {
    /// `pg_hba.conf` has no quoted keyword.
    pub(crate) is_hba_readable: bool,
    pub(crate) hba_history: HbaHistory,
    /// Every later primary has what this server has confirmed.
    pub(crate) proves_outcomes: bool,
    /// The time of the restore from which its data comes, or 0.
    pub(crate) restored_at: i64,
    /// A restore is replacing its data.
    pub(crate) is_discarded: bool,
    /// The sessions on the primary ports of the other routers.
    pub(crate) other_sessions: usize,
}

/// One run of a member's PostgreSQL. After [`Order::Gone`], the same member gets a new value.
pub(crate) struct Server {
    /// The member's name.
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) version_num: u32,
    /// The names of the settings of preloaded libraries.
    pub(crate) extension_settings: Vec<String>,
    /// The login's cache of this server's `pg_hba.conf`, and its pending lookups.
    pub(crate) admission: crate::login::Admission,
    pub(crate) trials: Trials,
    pub(crate) writes: Writes,
    pub(crate) commits: Commits,
    /// The router's role, unless it is a superuser.
    pub(crate) own_role: Option<Vec<u8>>,
    local_address: Option<IpAddr>,
    orders: [watch::Sender<Order>; 2],
    /// The drain in effect. Its first phase changes no order of the primary.
    drain: watch::Sender<Option<DrainNotice>>,
    has_contact: AtomicBool,
    pub(crate) report: Mutex<Report>,
    /// It is 0 during recovery.
    timeline: AtomicU32,
    /// The last observation on the present control connection in which the server was streaming.
    pub(crate) sighting: Mutex<Option<Sighting>>,
    /// The start of the last barrier that has succeeded. The lock is held during one.
    pub(crate) last_barrier: tokio::sync::Mutex<Option<Instant>>,
    /// The control connection, with the time since which it is open.
    control: Mutex<Option<(Arc<tokio_postgres::Client>, Instant)>>,
    pub(crate) connector: Arc<Connector>,
    login_check: LoginCheck,
}

impl Server {
    pub(crate) fn new(name: &str, facts: &Facts, connector: Arc<Connector>) -> Self {
        Server {
            name: name.to_owned(),
            host: facts.host.clone(),
            port: facts.port,
            version_num: facts.version_num,
            extension_settings: facts.extension_settings.clone(),
            admission: crate::login::Admission::default(),
            trials: Trials::default(),
            writes: Writes::default(),
            commits: Commits::default(),
            own_role: facts.own_role.clone(),
            local_address: facts.local_address,
            orders: [Order::Hold; 2].map(watch::Sender::new),
            drain: watch::Sender::default(),
            has_contact: AtomicBool::new(false),
            report: Mutex::default(),
            timeline: AtomicU32::default(),
            sighting: Mutex::default(),
            last_barrier: Default::default(),
            control: Mutex::new(None),
            connector,
            login_check: LoginCheck::default(),
        }
    }

    pub(crate) fn orders(&self, port: Port) -> watch::Receiver<Order> {
        self.orders[port as usize].subscribe()
    }

    pub(crate) fn order(&self, port: Port) -> Order {
        *self.orders[port as usize].borrow()
    }

    pub(crate) fn drain(&self) -> Option<DrainNotice> {
        *self.drain.borrow()
    }

    pub(crate) async fn wait_for_drain(&self, condition: impl FnMut(&Option<DrainNotice>) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.drain.subscribe().wait_for(condition).await;
    }

    /// Returns whether single requests pass the present hold.
    pub(crate) fn lets_requests_pass(&self) -> bool {
        self.drain().is_some_and(|it| it.passes)
    }

    pub(crate) fn has_sessions(&self) -> bool {
        self.orders.iter().any(|it| it.receiver_count() > 0)
    }

    pub(crate) fn has_sessions_of(&self, port: Port) -> bool {
        self.orders[port as usize].receiver_count() > 0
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
    /// before it signals the first one.
    pub(crate) async fn is_running(&self) -> bool {
        let log_in = || Box::pin(self.connector.is_running(&self.host, self.port));
        tokio::select! {
            biased;
            () = self.gone() => false,
            is_running = self.login_check.run(log_in) => is_running,
        }
    }

    /// Returns the control connection, in database `postgres`, or `None` while it is being opened again.
    pub(crate) fn control(&self) -> Option<Arc<tokio_postgres::Client>> {
        self.control_since(Instant::now())
    }

    /// Returns the control connection if it was already open at `time`.
    pub(crate) fn control_since(&self, time: Instant) -> Option<Arc<tokio_postgres::Client>> {
        self.control
            .lock()
            .clone()
            .filter(|(_, opened)| *opened <= time)
            .map(|(client, _)| client)
    }

    pub(crate) fn set_control(&self, client: Option<Arc<tokio_postgres::Client>>) {
        *self.control.lock() = client.zip(Some(Instant::now()));
        *self.sighting.lock() = None;
    }

    /// Returns the router's address as this server sees it.
    pub(crate) fn local_address(&self) -> Option<IpAddr> {
        self.local_address
    }

    /// Returns whether the member's agent found no quoted keyword in `pg_hba.conf`.
    pub(crate) fn is_hba_readable(&self) -> bool {
        self.report.lock().is_hba_readable
    }

    pub(crate) fn proves_outcomes(&self) -> bool {
        self.report.lock().proves_outcomes
    }

    pub(crate) fn timeline(&self) -> u32 {
        self.timeline.load(Ordering::Relaxed)
    }

    pub(crate) fn set_timeline(&self, timeline: Option<u32>) {
        self.timeline
            .store(timeline.unwrap_or(0), Ordering::Relaxed);
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.order(Port::Primary) == Order::Gone
    }

    pub(crate) async fn gone(&self) {
        let _ = self
            .orders(Port::Primary)
            .wait_for(|order| *order == Order::Gone)
            .await;
    }

    /// Wakes the sessions only if their order changes.
    pub(crate) fn publish(&self, orders: [Order; 2], drain: Option<DrainNotice>) {
        for (sender, new) in self.orders.iter().zip(orders) {
            sender.send_if_modified(|order| std::mem::replace(order, new) != new);
        }
        self.drain
            .send_if_modified(|it| std::mem::replace(it, drain) != drain);
    }
}
